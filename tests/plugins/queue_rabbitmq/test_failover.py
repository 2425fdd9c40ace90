"""Nodes that crash, hang and return under load. No confirmed write may be lost."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest

from deploy.servers import RabbitCluster, ServerProcess
from kvcore.backends.queue import Message
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Mutation
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually
from kvcore_queue_rabbitmq import RabbitSettings
from kvcore_queue_rabbitmq.doctor import diagnose
from kvcore_queue_rabbitmq.queue import RabbitQueue, open_rabbitmq
from tests.plugins.queue_rabbitmq.queue_operations import APPLIED, connected_queue, drain, mutations, next_delivery

pytestmark = pytest.mark.slow

DEADLINE_S = 2.0
"""Callers give up after this time, as the core does."""


class Load:
    """A writer that publishes and probes in turn, a worker, and the keys that were confirmed and applied."""

    def __init__(self, queue: RabbitQueue) -> None:
        self.queue = queue
        self.confirmed: set[str] = set()
        self.applied: set[str] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Write and work until leaving. Then wait until every confirmed write is applied."""
        tasks = [asyncio.create_task(step) for step in (self._write(), self._work())]
        try:
            await self.wait_for_confirms()
            yield
            await self.wait_for_confirms()

            async def all_applied() -> bool:
                return self.confirmed <= self.applied

            await eventually(all_applied, what="the confirmed writes")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def wait_for_confirms(self) -> None:
        """Wait until writes that begin now are confirmed."""
        count = len(self.confirmed) + 4

        async def has_more_confirms() -> bool:
            return len(self.confirmed) >= count

        await eventually(has_more_confirms, what="more writes")

    async def _write(self) -> None:
        for number in itertools.count():
            mutation = Mutation(f"key {number}", Entry(version(number), b"value"))
            try:
                async with asyncio.timeout(DEADLINE_S):
                    await (self.queue.probe(mutation) if number % 2 else self.queue.publish("writes", [mutation]))
                self.confirmed.add(mutation.key)
            except UnavailableError, TimeoutError:
                await asyncio.sleep(0.02)

    async def _work(self) -> None:
        while True:
            try:
                async with self.queue.consume("writes", 50) as deliveries:
                    async for delivery in deliveries:
                        self.applied |= {message.mutation.key for message in delivery.messages}
                        await delivery.settle([APPLIED] * len(delivery.messages))
            except UnavailableError:
                await asyncio.sleep(0.05)


def connected_node(queue: RabbitQueue, cluster: RabbitCluster) -> ServerProcess:
    """Return the node that the queue is connected to."""
    return next(node for node in cluster.nodes if queue.session.consumer_connection.server.endswith(node.address))


@pytest.mark.parametrize("which", ["connected", "leader"])
@pytest.mark.parametrize("failure", ["kill", "pause"])
async def test_losing_a_node_loses_no_confirmed_write(
    queue: RabbitQueue, settings: RabbitSettings, cluster: RabbitCluster, which: str, failure: str
) -> None:
    """Writes continue through the other nodes, and no confirmed write is lost."""
    load = Load(queue)
    async with load.running():
        leader = await asyncio.to_thread(cluster.queue_leader, f"{settings.prefix}.writes")
        getattr(connected_node(queue, cluster) if which == "connected" else leader, failure)()
        await load.wait_for_confirms()
        await asyncio.to_thread(cluster.restore)
    assert (await queue.stats()).dead_letters == 0


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_write_that_a_dead_node_had_delivered_soon_reaches_another_worker(
    queue: RabbitQueue, settings: RabbitSettings, cluster: RabbitCluster, role: str
) -> None:
    """The node stays dead, so RabbitMQ 4.3 would by default hold the write for a minute."""
    (write,) = mutations(1)
    await queue.publish("writes", [write])

    leader = await asyncio.to_thread(cluster.queue_leader, settings.queue("writes"))
    follower, survivor = (node for node in cluster.nodes if node is not leader)
    victim = leader if role == "leader" else follower

    async with (
        connected_queue(msgspec.structs.replace(settings, hosts=(victim.address,))) as on_victim,
        connected_queue(msgspec.structs.replace(settings, hosts=(survivor.address,))) as on_survivor,
    ):
        async with on_victim.consume("writes", 1) as deliveries:
            await next_delivery(deliveries)  # the worker holds the write, and does not settle it
            victim.kill()

        async def receive() -> list[Message]:
            try:
                return await drain(on_survivor, 1)
            except UnavailableError:  # the queue has no leader yet
                return []

        async with asyncio.timeout(30):
            (message,) = await eventually(receive, what="the write")

    assert message.mutation == write


async def test_killing_the_cluster_loses_no_confirmed_write(queue: RabbitQueue, cluster: RabbitCluster) -> None:
    """Without any node, calls fail. When the cluster is back, every confirmed write is there."""
    # RabbitMQ cannot recover a queue that was created a moment before all nodes died. So save its tables first.
    await asyncio.to_thread(cluster.ctl, "eval", "[rpc:multicall(dets, sync, [Table]) || Table <- dets:all()].")
    async with Load(queue).running():
        for node in cluster.nodes:
            node.kill()

        async def is_refused() -> bool:
            try:
                await queue.ping()
            except UnavailableError as error:
                return error.outcome == "not-applied"
            return False

        await eventually(is_refused, what="the refusal")
        await asyncio.to_thread(cluster.restore)


async def test_a_lost_confirm_is_an_unknown_outcome(queue: RabbitQueue, cluster: RabbitCluster) -> None:
    """If the connection is lost before the confirm, calls fail, and the write may have been kept."""
    node = connected_node(queue, cluster)
    node.pause()
    calls = [
        asyncio.create_task(call) for call in (queue.publish("writes", mutations(1)), queue.probe(mutations(1)[0]))
    ]
    await asyncio.sleep(0)
    node.kill()
    for result in await asyncio.gather(*calls, return_exceptions=True):
        assert isinstance(result, UnavailableError)
        assert result.outcome == "unknown"


@pytest.mark.parametrize("failure", ["kill", "pause"])
async def test_a_missing_majority_is_noticed(
    queue: RabbitQueue, settings: RabbitSettings, cluster: RabbitCluster, failure: str
) -> None:
    """With one node of three, pings and writes fail, and the doctor says why."""
    await queue.ping()
    survivor = connected_node(queue, cluster)
    for node in cluster.nodes:
        if node is not survivor:
            getattr(node, failure)()
    queue.session.publisher.confirmed_at = 0  # the last confirm was before
    for call in (queue.ping(), queue.publish("writes", mutations(1))):
        with pytest.raises((UnavailableError, TimeoutError)):
            async with asyncio.timeout(DEADLINE_S):
                await call
    findings = (await diagnose(msgspec.structs.replace(settings, hosts=(survivor.address,)))).findings
    assert [finding for finding in findings if finding.level == "error" and "quorum_status" in finding.remedy]


async def test_a_missing_majority_is_noticed_during_a_backlog(
    queue: RabbitQueue, settings: RabbitSettings, cluster: RabbitCluster
) -> None:
    """The leader alone still counts the waiting writes. Pings must not add to those writes either."""
    writes = settings.queue("writes")
    await asyncio.gather(*(queue.publish("writes", mutations(1)) for _ in range(100)))
    leader = await asyncio.to_thread(cluster.queue_leader, writes)

    async with open_rabbitmq(msgspec.structs.replace(settings, hosts=(leader.address,))) as on_leader:
        await on_leader.ping()
        assert (await on_leader.stats()).waiting["writes"] == 100

        for node in cluster.nodes:
            if node is not leader:
                node.kill()
        on_leader.session.publisher.confirmed_at = 0  # the last confirm was before
        with pytest.raises((UnavailableError, TimeoutError)):
            async with asyncio.timeout(DEADLINE_S):
                await on_leader.ping()


async def test_opens_without_a_server_and_closes_while_it_hangs(
    settings: RabbitSettings, cluster: RabbitCluster
) -> None:
    """The queue opens without RabbitMQ and connects later. If all nodes hang, it still closes and leaves no task."""
    before = asyncio.all_tasks()
    for node in cluster.nodes:
        node.kill()
    async with open_rabbitmq(settings) as queue:
        with pytest.raises(UnavailableError):
            await queue.ping()
        assert queue.pool().open == 0
        await asyncio.to_thread(cluster.restore)

        async def is_connected() -> bool:
            try:
                return bool(await queue.ping()) and queue.pool().open == 2
            except UnavailableError:
                return False

        await eventually(is_connected, what="the connections")
        assert queue.pool().retries > 0
        async with queue.consume("writes", 1):
            for node in cluster.nodes:
                node.pause()

    async def all_tasks_ended() -> bool:
        return asyncio.all_tasks() <= before

    await eventually(all_tasks_ended, what="the end of all tasks")
