"""The queue on a healthy cluster."""

import asyncio
import random
import socket
import time
from typing import Any
from unittest.mock import AsyncMock

import aio_pika
import aiormq
import msgspec
import pytest
from aio_pika.abc import AbstractChannel
from aio_pika.exceptions import DeliveryError
from aiormq.abc import DeliveredMessage
from msgspec.structs import replace
from pamqp.commands import Basic

from deploy.servers import RabbitCluster
from kvcore.backends.queue import Channel
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation, version_at
from kvcore.testing.waiting import eventually
from kvcore_queue_rabbitmq import RabbitSettings
from kvcore_queue_rabbitmq import settings as settings_module
from kvcore_queue_rabbitmq.connection import REPLY_TO, RabbitConnection
from kvcore_queue_rabbitmq.doctor import diagnose
from kvcore_queue_rabbitmq.publisher import pack
from kvcore_queue_rabbitmq.queue import RabbitQueue, open_rabbitmq
from tests.plugins.queue_rabbitmq.queue_operations import (
    APPLIED,
    REJECTED,
    accepts_write,
    connected_queue,
    drain,
    mutations,
    next_delivery,
)


async def wait_for_refusal(queue: RabbitQueue, reason: str) -> None:
    """Wait until writes fail with an error that contains the reason. Until then they must fail too."""

    async def error_has_reason() -> bool:
        with pytest.raises(UnavailableError) as caught:
            await queue.publish("writes", mutations(1))
        assert caught.value.outcome == "not-applied"
        return reason in str(caught.value)

    await eventually(error_has_reason, what=f"an error about {reason}")


async def test_a_message_is_acknowledged_when_all_its_parts_are_settled(queue: RabbitQueue) -> None:
    """A call publishes one message. If a part of it is not settled, the whole message is delivered again."""
    await queue.publish("writes", mutations(5))
    assert (await queue.stats()).waiting["writes"] == 1
    async with queue.consume("writes", 2) as deliveries:
        for _ in range(2):
            await (await next_delivery(deliveries)).settle([APPLIED] * 2)
        await next_delivery(deliveries)
    received = await drain(queue, 5, limit=2)
    assert [message.mutation for message in received] == mutations(5)
    assert all(message.redelivered for message in received)
    assert (await queue.stats()).waiting["writes"] == 0


@pytest.mark.parametrize(("count", "waits"), [(15, True), (16, False)])
async def test_only_a_small_delivery_delays_the_next_one(
    queue: RabbitQueue, monkeypatch: pytest.MonkeyPatch, count: int, waits: bool
) -> None:
    """Writes that trickle in then share their commits, and a backlog drains at full speed."""
    interval_s = 0.3 if waits else 600
    monkeypatch.setattr("kvcore_queue_rabbitmq.consumer._SMALL_DELIVERY_INTERVAL_S", interval_s)
    async with queue.consume("writes", 100) as deliveries:
        started_at = time.monotonic()
        for _ in range(2):
            await queue.publish("writes", mutations(count))
            await (await next_delivery(deliveries)).settle([APPLIED] * count)
        assert (time.monotonic() - started_at > interval_s - 0.01) is waits


async def test_a_message_has_the_properties_of_earlier_releases(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """With another priority, the messages of one release could overtake those of another during an upgrade."""
    await queue.publish("writes", mutations(1))

    driver = await channel.get_underlay_channel()  # aio-pika would show a missing priority as 0
    message = await driver.basic_get(settings.queue("writes"), no_ack=True)

    properties = message.header.properties
    assert properties.priority == 0
    assert properties.delivery_mode == aio_pika.DeliveryMode.PERSISTENT
    assert properties.content_type == "application/vnd.kvcore.pack"
    assert properties.timestamp is not None


async def test_consumes_writes_whose_sender_is_gone(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """The reply address of a message ends with the process that sent it."""
    await (await channel.get_queue(REPLY_TO, ensure=False)).consume(AsyncMock(), no_ack=True)
    message = aio_pika.Message(b"\x01" + msgspec.msgpack.encode(mutations(3)), message_id="old", reply_to=REPLY_TO)
    await channel.default_exchange.publish(message, settings.queue("writes"))
    await channel.close()
    assert [received.mutation for received in await drain(queue, 3, limit=2)] == mutations(3)
    assert (await queue.stats()).waiting["writes"] == 0


@pytest.mark.parametrize(
    ("inspect_result", "outcome"),
    [
        ((1_000_000, 0), "not-applied"),
        ((999_999, 0), "unknown"),
        ((0, 0), "unknown"),
        (UnavailableError("lost", outcome="not-applied"), "unknown"),
    ],
)
async def test_a_nack_is_final_only_if_the_queue_is_full(
    queue: RabbitQueue, monkeypatch: pytest.MonkeyPatch, inspect_result: object, outcome: str
) -> None:
    """If the queue is shorter than `max_length`, or its length cannot be read, it may have kept the message."""
    monkeypatch.setattr(aiormq.Channel, "basic_publish", AsyncMock(side_effect=DeliveryError(None, Basic.Nack())))
    monkeypatch.setattr(RabbitConnection, "inspect", AsyncMock(side_effect=[inspect_result]))
    with pytest.raises(UnavailableError) as caught:
        await queue.publish("writes", mutations(1))
    assert caught.value.outcome == outcome
    assert isinstance(caught.value, OverloadedError) == (outcome == "not-applied")


@pytest.mark.parametrize("action", ["move_to_end", "discard"])
async def test_the_outcome_of_a_partial_removal_is_unknown(
    queue: RabbitQueue, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    """A failure is "not-applied" before the first dead letter was moved or discarded, and "unknown" after it."""
    await queue.session.publisher.dead_letter([(name, pack(mutations(1)), "for a test") for name in "ab"])
    get, failures = aio_pika.Queue.get, iter([True, False, True])

    async def flaky_get(*arguments: Any, **options: Any) -> Any:
        if next(failures):
            raise ConnectionResetError
        return await get(*arguments, **options)

    monkeypatch.setattr(aio_pika.Queue, "get", flaky_get)
    for outcome in ("not-applied", "unknown"):
        with pytest.raises(UnavailableError) as caught:
            await getattr(queue, action)({"a": "new", "b": "new"})
        assert caught.value.outcome == outcome


async def test_an_unexpected_error_while_subscribing_is_reported(
    queue: RabbitQueue, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The error is logged, the consumer fails, and the next one works."""
    await queue.publish("writes", mutations(1))
    with monkeypatch.context() as patch:
        patch.setattr(RabbitConnection, "inspect", AsyncMock(side_effect=[ZeroDivisionError, (1, 0)]))
        with pytest.raises(UnavailableError):
            await drain(queue, 1)
    assert "ZeroDivisionError" in caplog.text
    assert await drain(queue, 1)


@pytest.mark.parametrize("lost", [pytest.param("queue", marks=pytest.mark.slow), "exchange"])
async def test_held_writes_are_counted_again_after_a_silent_loss(
    settings: RabbitSettings, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    """While its cluster restarts, RabbitMQ can delete the temporary queues of connections that stay open."""
    monkeypatch.setattr("kvcore_queue_rabbitmq.unacked._SILENCE_S", 0.2)

    async with connected_queue(settings) as node, connected_queue(settings) as worker, worker.consume("writes", 1):

        async def is_counted() -> bool:
            return (await node.stats()).unacked is not None

        await eventually(is_counted, what="the first count")

        control = worker.session.publisher.connection.control  # only its owner may delete an exclusive queue
        if lost == "queue":
            await control.queue_delete(worker.session.unacked_counter._requests_name)
        else:
            await control.exchange_delete(f"{settings.prefix}.workers")

        await eventually(is_counted, what="the count after the loss")


async def test_the_exchange_of_the_workers_stays_when_the_last_process_leaves(settings, channel):
    """Some versions of RabbitMQ damage their virtual host if it deletes itself while the next process joins."""
    async with connected_queue(settings) as queue:
        counter = queue.session.unacked_counter
        await counter.subscribed.wait()
        await queue.session.publisher.connection.control.queue_delete(counter._requests_name)

        await channel.get_exchange(f"{settings.prefix}.workers")  # raises if it is gone


async def test_a_process_that_sets_no_anchor_can_join_the_exchange(settings, channel):
    """Processes of 0.8.0 declare it like this, and must get the requests during a rolling upgrade."""
    async with connected_queue(settings) as queue:
        await queue.session.unacked_counter.subscribed.wait()
        exchange = await channel.declare_exchange(f"{settings.prefix}.workers", "fanout", auto_delete=True)
        requests = await channel.declare_queue(exclusive=True)
        await requests.bind(exchange)

        await queue.session.unacked_counter.ask(lambda _: True, lambda _: None)
        await eventually(lambda: requests.get(fail=False), what="the request")


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_process_can_leave_while_the_next_one_joins(settings):
    """Without the anchor, RabbitMQ 4.3.6 ends each connection with INTERNAL_ERROR after about 15 rounds."""
    chance = random.Random(1)

    async def join(delay_s, has_joined, may_leave):
        async with connected_queue(settings) as queue:
            has_joined.set()
            await asyncio.wait_for(queue.session.unacked_counter.subscribed.wait(), 10)
            await may_leave.wait()
            await asyncio.sleep(delay_s)  # the moment under test

    may_leave = asyncio.Event()
    previous = asyncio.create_task(join(0, asyncio.Event(), may_leave))
    for _ in range(200):
        next_may_leave = asyncio.Event()
        current = asyncio.create_task(join(chance.uniform(0, 0.01), may_leave, next_may_leave))
        await previous
        previous, may_leave = current, next_may_leave
    may_leave.set()
    await previous


async def test_a_binding_that_routes_nothing_is_replaced(settings, monkeypatch):
    """After the loss of a majority, RabbitMQ can keep such a binding, and so ignore each repetition of it."""
    monkeypatch.setattr("kvcore_queue_rabbitmq.unacked._SILENCE_S", 0.2)
    bind = aio_pika.Queue.bind

    async def ignore_the_first_binding(requests, exchange, routing_key=None):
        if routing_key not in (None, requests.name):
            await bind(requests, exchange, routing_key)

    monkeypatch.setattr(aio_pika.Queue, "bind", ignore_the_first_binding)
    async with connected_queue(settings) as worker, worker.consume("writes", 1):

        async def is_counted():
            return (await worker.write_stats()).unacked is not None

        await eventually(is_counted, timeout_s=20, what="the count")


async def test_knows_the_oldest_unacked_write(settings: RabbitSettings) -> None:
    """The conformance suite allows `oldest_unacked_ms` to be None, but this queue must report the time."""
    async with connected_queue(settings) as queue, queue.consume("writes", 1) as deliveries:
        await queue.publish("writes", [Mutation("key", Entry(version_at(2000)))])
        await next_delivery(deliveries)

        async def is_known() -> bool:
            return (await queue.stats()).oldest_unacked_ms == 2000

        await eventually(is_known, what="the time of the unacked write")


async def test_knows_the_time_of_a_write_that_a_busy_worker_has_not_taken(settings: RabbitSettings) -> None:
    """With the time of receipt instead, a node that waits for the workers would take the write for a later one."""
    async with connected_queue(settings) as queue, queue.consume("writes", 1):
        await queue.publish("writes", [Mutation("key", Entry(version_at(2000)))])

        async def is_held() -> bool:
            return (await queue.stats()).unacked == {"writes": 1, "refreshes": 0}

        await eventually(is_held, what="the receipt of the write")
        assert (await queue.stats()).oldest_unacked_ms == 2000


async def test_held_writes_are_unknown_until_the_counter_has_started(
    settings: RabbitSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The exchange can vanish before the binding. If that read as "no writes are held", the purge would pass them."""
    bind, has_failed, may_bind = aio_pika.Queue.bind, asyncio.Event(), asyncio.Event()

    async def bind_too_late(self: aio_pika.Queue, exchange: Any, *arguments: Any, **options: Any) -> Any:
        if has_failed.is_set():
            await may_bind.wait()
        else:
            has_failed.set()
            await exchange.delete()
        return await bind(self, exchange, *arguments, **options)

    monkeypatch.setattr(aio_pika.Queue, "bind", bind_too_late)
    async with connected_queue(settings) as queue, queue.consume("writes", 1) as deliveries:
        await queue.publish("writes", mutations(1))
        await next_delivery(deliveries)
        await has_failed.wait()
        assert (await queue.stats()).oldest_unacked_ms == 0
        may_bind.set()

        async def is_counted() -> bool:
            return (await queue.stats()).unacked == {"writes": 1, "refreshes": 0}

        await eventually(is_counted, what="the count after a second attempt")


async def test_a_failed_start_of_the_counter_leaves_no_channel_open(
    settings: RabbitSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The counter retries for as long as it is connected, and a connection has a limited number of channels."""
    channels = []

    async def fail(self: aio_pika.Queue, *_: Any, **__: Any) -> None:
        channels.append(self.channel)
        raise TimeoutError

    async def is_closed() -> bool:
        return len(channels) > 1 and channels[0].is_closed

    monkeypatch.setattr(aio_pika.Queue, "bind", fail)
    async with connected_queue(settings):
        await eventually(is_closed, what="the close of the first attempt's channel")


async def test_messages_are_settled_in_any_order(queue: RabbitQueue) -> None:
    """If only the second message is settled, only the first one is delivered again."""
    await queue.publish("writes", mutations(4)[:2])
    await queue.publish("writes", mutations(4)[2:])
    async with queue.consume("writes", 2) as deliveries:
        await next_delivery(deliveries)
        await (await next_delivery(deliveries)).settle([APPLIED] * 2)
    assert [message.mutation for message in await drain(queue, 2)] == mutations(2)
    assert (await queue.stats()).waiting["writes"] == 0


async def test_a_delivery_can_be_settled_once(queue: RabbitQueue) -> None:
    """Settling it again, or after the consumer was closed, fails and changes nothing."""
    await queue.publish("writes", mutations(1))
    async with queue.consume("writes", 1) as deliveries:
        delivery = await next_delivery(deliveries)
        await delivery.settle([APPLIED])
        with pytest.raises(UnavailableError):
            await delivery.settle([REJECTED])
        await queue.publish("writes", mutations(1))
        late = await next_delivery(deliveries)
    with pytest.raises(UnavailableError):
        await late.settle([REJECTED])
    assert await queue.dead_letters(9) == []
    await drain(queue, 1)


async def test_an_unreadable_message_becomes_a_dead_letter(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """It can be listed, moved and discarded. Other messages are still delivered, and empty ones skipped."""
    newer = aio_pika.Message(b"\x7fwords", message_id="of-tomorrow", content_type="application/vnd.kvcore.pack")
    for message in newer, aio_pika.Message(pack([])):
        await channel.default_exchange.publish(message, settings.queue("writes"))
    await queue.publish("writes", mutations(1))
    assert [message.mutation for message in await drain(queue, 1)] == mutations(1)
    (letter,) = await queue.dead_letters(9)
    assert letter.id == "of-tomorrow"
    assert letter.mutation.entry.value == b"\x7fwords"
    await queue.move_to_end({letter.id: letter.reason})
    assert await queue.dead_letters(9) == [letter]
    assert await queue.discard([letter.id]) == 1
    assert (await queue.stats()).waiting["writes"] == 0


async def test_a_list_of_dead_letters_ends_after_many_bytes(
    queue: RabbitQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others stay in the queue, and can be removed by their ids."""
    body = pack(mutations(1))
    await queue.session.publisher.dead_letter([(str(n), body, "for a test") for n in range(5)])
    monkeypatch.setattr("kvcore_queue_rabbitmq.dead_letters._MAX_LISTED_BYTES", 3 * len(body))
    assert len(await queue.dead_letters(9)) == 3
    assert len(await queue.find_dead_letters(list("01234"))) == 3
    assert await queue.discard(["1", "4"]) == 2
    assert {letter.id for letter in await queue.dead_letters(9)} == {"0", "2", "3"}


async def test_foreign_messages_get_different_ids(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """Unreadable and rejected messages of other publishers are all listed, even if their own ids are equal."""
    for _ in range(2):
        for body in (b"foreign", pack(mutations(1))):
            await channel.default_exchange.publish(aio_pika.Message(body, message_id="1"), settings.queue("writes"))
        async with queue.consume("writes", 1) as deliveries:
            await (await next_delivery(deliveries)).settle([REJECTED])
    assert len(await queue.dead_letters(9)) == 4


async def test_a_message_that_crashes_every_worker_becomes_dead_letters(
    settings: RabbitSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At the delivery limit, each of its mutations becomes a dead letter that can be removed alone."""
    monkeypatch.setattr(settings_module, "_DELIVERY_LIMIT", 1)
    async with connected_queue(settings) as queue:
        await queue.publish("writes", mutations(3))
        for _ in range(2):
            async with queue.consume("writes", 3) as deliveries:
                await next_delivery(deliveries)

        async def is_dead_lettered() -> bool:
            return (await queue.stats()).dead_letters == 1

        await eventually(is_dead_lettered, what="the dead letter")
        letters = await queue.dead_letters(9)
        assert [letter.mutation for letter in letters] == mutations(3)
        assert await queue.find_dead_letters([letters[1].id]) == [letters[1]]
        assert await queue.discard([letters[1].id]) == 1
        remaining = {letter.id: letter.reason for letter in await queue.dead_letters(9)}
        assert remaining == {letters[n].id: letters[n].reason for n in (0, 2)}
        assert await queue.discard(list(remaining)) == 2
        assert await queue.dead_letters(9) == []


async def test_a_mutation_that_is_rejected_twice_is_one_dead_letter(queue: RabbitQueue) -> None:
    """If its message is delivered again, it is still listed once. A long reason is shortened."""
    await queue.publish("writes", mutations(2))
    for _ in range(2):
        async with queue.consume("writes", 1) as deliveries:
            await (await next_delivery(deliveries)).settle([ApplyResult(ApplyStatus.REJECTED, reason="é" * 1_000_000)])
    assert (await queue.stats()).dead_letters == 2
    (letter,) = await queue.dead_letters(9)
    assert letter.mutation == mutations(1)[0]
    assert letter.reason == "é" * 4096


async def test_a_full_queue_refuses_writes(settings: RabbitSettings) -> None:
    """At `max_length`, writes fail and are not kept. When the queue is drained, it accepts writes again."""
    async with connected_queue(msgspec.structs.replace(settings, max_length=5)) as queue:
        accepted_count = 0
        while await accepts_write(queue):
            accepted_count += 1
        assert accepted_count >= 5
        with pytest.raises(OverloadedError):
            await queue.probe(mutations(1)[0])
        assert len(await drain(queue, accepted_count)) == accepted_count
        await eventually(lambda: accepts_write(queue), what="room in the queue")


@pytest.mark.slow
async def test_a_queue_with_an_alarm_is_unavailable_and_lets_workers_drain(
    queue: RabbitQueue, settings: RabbitSettings, cluster: RabbitCluster
) -> None:
    """During a memory alarm writes fail at once, workers still receive messages, and the doctor reports the alarm."""
    await queue.publish("writes", mutations(2))

    async def set_memory(limit: str) -> None:
        await asyncio.to_thread(cluster.ctl, "set_vm_memory_high_watermark", "absolute", limit)

    async def refusal() -> UnavailableError | None:
        try:
            await queue.publish("writes", mutations(1))
        except UnavailableError as error:
            return error
        return None

    await set_memory("1000")
    try:
        # RabbitMQ reports the alarm after the first message, and may still accept that message later.
        errors = [await eventually(refusal, what="the refusal"), await refusal()]
        assert [error and error.outcome for error in errors] == ["unknown", "not-applied"]
        assert not any(isinstance(error, OverloadedError) for error in errors)  # nodes then write to the store
        with pytest.raises(UnavailableError, match="alarm"):
            await queue.ping()
        findings = (await diagnose(settings)).findings
        assert [finding for finding in findings if finding.level == "error" and "alarm" in finding.remedy]
        assert len(await drain(queue, 2)) >= 2
    finally:
        await set_memory("1GB")
    await eventually(lambda: accepts_write(queue), what="the end of the alarm")


async def test_a_deleted_queue_is_declared_again(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """A write to a deleted queue fails and is not kept. Soon after, the queue exists again."""
    await channel.queue_delete(settings.queue("writes"))
    with pytest.raises(UnavailableError) as caught:
        await queue.publish("writes", mutations(1))
    assert caught.value.outcome == "not-applied"
    await eventually(lambda: accepts_write(queue), what="the new queue")
    assert "was deleted" in queue.warnings()[0]
    assert await drain(queue, 1)


@pytest.mark.slow
async def test_the_consumer_of_a_deleted_queue_gets_an_error(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """The consumer finds no queue when it subscribes again, or the connection ends first."""
    async with queue.consume("writes", 1) as deliveries:
        await channel.queue_delete(settings.queue("writes"))
        with pytest.raises(UnavailableError):
            await next_delivery(deliveries)


@pytest.mark.slow
async def test_a_queue_with_other_arguments_is_refused(queue: RabbitQueue, settings: RabbitSettings) -> None:
    """Each error names the argument that differs, and nothing is published."""
    async with open_rabbitmq(msgspec.structs.replace(settings, max_length=7)) as other:
        await wait_for_refusal(other, "x-max-length")


@pytest.mark.slow
async def test_a_consumer_whose_channel_is_closed_gets_an_error(queue: RabbitQueue) -> None:
    """RabbitMQ closes the channel of a worker that holds messages for too long, and delivers them again."""
    await queue.publish("writes", mutations(3))
    async with queue.consume("writes", 9) as deliveries:
        delivery = await next_delivery(deliveries)
        await deliveries._channel.basic_ack(99)  # type: ignore[attr-defined]  # an error for which the server closes the channel
        with pytest.raises(UnavailableError):
            await next_delivery(deliveries)
        with pytest.raises(UnavailableError):
            await delivery.settle([APPLIED] * 3)
    assert all(message.redelivered for message in await drain(queue, 3))


@pytest.mark.slow
async def test_an_idle_consumer_subscribes_again(settings: RabbitSettings) -> None:
    """It then receives messages that its lost subscription missed, and messages that were sent but never arrived."""
    async with connected_queue(settings, idle_s=0.2) as queue, queue.consume("writes", 1) as deliveries:

        async def lose(message: DeliveredMessage) -> None:
            lost.set()

        lost = asyncio.Event()
        for is_forgotten in (True, False):
            channel = deliveries._channel  # type: ignore[attr-defined]  # the plugin never does this
            (tag,) = channel.consumers
            if is_forgotten:
                await channel.basic_cancel(tag)
                await queue.publish("writes", mutations(1))
            else:
                channel.consumers[tag] = lose
                await queue.publish("writes", mutations(1))
                await lost.wait()
            await (await next_delivery(deliveries)).settle([APPLIED])


@pytest.mark.slow
async def test_subscribing_again_keeps_unacked_messages(settings: RabbitSettings) -> None:
    """A delivery can still be settled when its consumer has subscribed again."""
    async with connected_queue(settings, idle_s=0.05) as queue:
        async with queue.consume("writes", 2) as deliveries:
            await queue.publish("writes", mutations(1))
            delivery = await next_delivery(deliveries)
            consumers = deliveries._channel.consumers  # type: ignore[attr-defined]  # the only way to see a subscription
            (tag,) = consumers
            delivery_task = asyncio.create_task(next_delivery(deliveries))

            async def subscribed_again() -> bool:
                return bool(consumers) and tag not in consumers

            await eventually(subscribed_again, what="the new subscription")
            await delivery.settle([APPLIED])
            await queue.publish("writes", mutations(1))
            await (await delivery_task).settle([APPLIED])
        assert (await queue.stats()).waiting["writes"] == 0


async def test_messages_that_other_processes_hold_are_counted(queue: RabbitQueue, settings: RabbitSettings) -> None:
    """RabbitMQ does not count them. The number is unknown until all consumers reply, never wrong."""

    async def unacked_counts() -> dict[Channel, int] | None:
        return (await queue.stats()).unacked

    async with connected_queue(settings) as worker, worker.consume("writes", 10) as deliveries:
        await queue.publish("writes", mutations(1))
        delivery = await next_delivery(deliveries)
        assert await eventually(unacked_counts, what="the number") == {"writes": 1, "refreshes": 0}
        await delivery.settle([APPLIED])
        assert await eventually(unacked_counts, what="the number") == {"writes": 0, "refreshes": 0}


@pytest.mark.slow
async def test_a_write_on_its_way_to_a_worker_is_never_reported_as_stored(queue, settings):
    """The worker gets the request for its count, but has not read the message yet."""

    async def has_left_the_queue():
        stats = await queue.stats()
        return None if stats.waiting["writes"] else stats

    async with connected_queue(replace(settings, heartbeat_s=30)) as worker, worker.consume("writes", 10):
        await worker.session.unacked_counter.subscribed.wait()
        await queue.session.unacked_counter.subscribed.wait()
        transport = worker.session.consumer_connection._writer.transport
        transport.pause_reading()
        await queue.publish("writes", mutations(1))
        stats = await eventually(has_left_the_queue, what="the delivery")
        transport.resume_reading()
    assert stats.oldest_unacked_ms == 0


async def test_a_ping_does_not_wait_in_a_queue_without_workers(queue):
    """A node would take it for a write that the store lacks."""
    queue.session.publisher.confirmed_at = 0
    await queue.ping()
    assert (await queue.stats()).waiting["writes"] == 0


@pytest.mark.slow
async def test_a_suspended_process_keeps_its_connection(
    settings: RabbitSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reply still counts if it arrived while the process was suspended for longer than the heartbeat."""
    set_qos, reply_received = aio_pika.Channel.set_qos, asyncio.Event()

    async def suspend_and_set_qos(*arguments: Any, **options: Any) -> None:
        asyncio.get_running_loop().call_soon(time.sleep, 1.2)
        await set_qos(*arguments, **options)
        reply_received.set()

    monkeypatch.setattr(aio_pika.Channel, "set_qos", suspend_and_set_qos)
    async with connected_queue(msgspec.structs.replace(settings, heartbeat_s=1.0)) as queue:
        session = queue.session
        await reply_received.wait()
        assert queue.session is session


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1:99999", "a..b:5672", "silent"])
async def test_opens_although_no_host_replies(host: str) -> None:
    """With an invalid address, or a host that never replies, calls fail and name the host."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        host = f"127.0.0.1:{silent.getsockname()[1]}" if host == "silent" else host
        async with open_rabbitmq(RabbitSettings(hosts=(host,), connect_timeout_s=1.0)) as queue:
            await wait_for_refusal(queue, host)


async def test_a_connection_that_ends_after_a_refusal_names_it(
    queue: RabbitQueue, caplog: pytest.LogCaptureFixture
) -> None:
    """The server refuses a call by closing its channel. Until the next connection, all calls repeat what is logged."""
    with pytest.raises(UnavailableError):
        await queue.session.publisher.connection.inspect("missing")

    async def is_logged() -> bool:
        return "the connection was lost: NOT_FOUND" in caplog.text

    await eventually(is_logged, what="the reason is logged")
