"""Policies of the server lose neither writes nor dead letters."""

import asyncio
import json
import shlex
from collections.abc import Awaitable, Callable, Iterator

import aio_pika
import pytest
from aio_pika.abc import AbstractChannel

from deploy.servers import RabbitCluster
from kvcore.testing.waiting import eventually
from kvcore_queue_rabbitmq import RabbitSettings, policies
from kvcore_queue_rabbitmq.doctor import diagnose
from kvcore_queue_rabbitmq.publisher import REASON_HEADER, pack
from kvcore_queue_rabbitmq.queue import RabbitQueue
from tests.plugins.queue_rabbitmq.queue_operations import accepts_write, connected_queue, drain, mutations

pytestmark = pytest.mark.slow

SetPolicy = Callable[[dict[str, object]], Awaitable[str]]


@pytest.fixture
def set_policy(rabbitmq_cluster: RabbitCluster, settings: RabbitSettings) -> Iterator[SetPolicy]:
    """Yield a function that sets a policy for all queues of this test."""
    name = settings.prefix
    yield lambda policy: asyncio.to_thread(rabbitmq_cluster.ctl, "set_policy", name, f"^{name}", json.dumps(policy))
    rabbitmq_cluster.ctl("clear_policy", name)


@pytest.mark.parametrize(
    "policy",
    [
        {
            "message-ttl": 500,
            "dead-letter-exchange": "x",
            "dead-letter-routing-key": "x",
            "dead-letter-strategy": "at-most-once",
        },
        {"overflow": "drop-head", "max-length": 2},
        {"overflow": "drop-head", "max-length-bytes": 150},
    ],
    ids=str,
)
async def test_removed_messages_come_back(
    queue: RabbitQueue, settings: RabbitSettings, set_policy: SetPolicy, policy: dict[str, object]
) -> None:
    """Writes and dead letters outlast the policy, new writes are refused, and the node and the doctor name it."""
    await set_policy(policy)
    await queue.session.publisher.dead_letter([("letter", pack(mutations(1)), "for a test")])
    await asyncio.gather(*(queue.publish("writes", [mutation]) for mutation in mutations(8)))
    await asyncio.sleep(2)  # long enough to expire from both queues
    assert not await accepts_write(queue)
    assert next(iter(policy)) in queue.warnings()[0]
    assert {finding.level for finding in (await diagnose(settings)).findings if finding.subject == "policies"} == {
        "error"
    }
    assert {message.mutation for message in await drain(queue, 8)} == set(mutations(8))
    (letter,) = await eventually(lambda: queue.dead_letters(9), what="the dead letter")
    assert letter.id == "letter"
    assert letter.reason == "for a test"


async def test_dead_letters_outlast_a_delivery_limit(queue: RabbitQueue, set_policy: SetPolicy) -> None:
    """Each listing counts as a delivery."""
    await set_policy({"delivery-limit": 1})
    await queue.session.publisher.dead_letter([("letter", pack(mutations(1)), "for a test")])
    for _ in range(6):
        assert len(await eventually(lambda: queue.dead_letters(9), timeout_s=20, what="the dead letter")) == 1


async def test_queues_without_workers_do_not_expire(
    settings: RabbitSettings, set_policy: SetPolicy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any process keeps them in use."""
    monkeypatch.setattr(policies, "_RENEW_INTERVAL_S", 0.5)
    await set_policy({"expires": 3000})
    async with connected_queue(settings) as queue:
        await queue.publish("writes", mutations(1))
        await queue.session.publisher.dead_letter([("letter", pack(mutations(1)), "for a test")])
        await asyncio.sleep(11)  # RabbitMQ looks for unused queues every 5 s
        assert await drain(queue, 1)
        await eventually(lambda: queue.dead_letters(9), what="the dead letter")


async def test_a_lower_max_length_refuses_writes(
    queue: RabbitQueue, settings: RabbitSettings, set_policy: SetPolicy, rabbitmq_cluster: RabbitCluster
) -> None:
    """The doctor prints a command that shows the policy."""
    await set_policy({"max-length": 2})
    while await accepts_write(queue):
        pass
    (error,) = [finding for finding in (await diagnose(settings)).findings if finding.level == "error"]
    assert "max-length" in await asyncio.to_thread(rabbitmq_cluster.ctl, *shlex.split(error.remedy.split("`")[3])[1:])


async def test_keeps_the_messages_of_earlier_releases(settings: RabbitSettings, channel: AbstractChannel) -> None:
    """They had no queue `letters`, and kept dead letters in `dead`."""
    message = aio_pika.Message(
        pack(mutations(1)), message_id="old", content_type="application/vnd.kvcore.pack", headers={REASON_HEADER: "why"}
    )
    for name in (settings.removed_queue, settings.queue("writes")):
        await channel.declare_queue(name, durable=True, arguments=dict(settings.queues()[name]))
        await channel.default_exchange.publish(message, name)
    async with connected_queue(settings) as queue:
        (letter,) = await eventually(lambda: queue.dead_letters(9), timeout_s=20, what="the dead letter")
        assert letter.id == "old"
        assert letter.reason == "why"
        assert queue.warnings() == []
        assert await drain(queue, 1)
