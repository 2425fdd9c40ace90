"""Only positive evidence makes the statistics say that a queue is empty."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from deploy.servers import ServerError
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Mutation, version_at
from kvcore.testing.waiting import cancel, eventually
from kvcore_queue_rabbitmq import counts, silence
from kvcore_queue_rabbitmq.connection import QueueCounts
from kvcore_queue_rabbitmq.publisher import pack
from kvcore_queue_rabbitmq.unacked import UnackedCount
from tests.plugins.queue_rabbitmq.queue_operations import connected_queue, drain, mutations, next_delivery
from tests.support.slow_link import SlowLink


def report_zeros(monkeypatch, queue, name):
    """Let one queue report what it does if its leader is too slow, although that leader still commits."""
    connection = queue.session.consumer_connection
    inspect = connection.inspect

    async def inspect_without_leader(other):
        return QueueCounts(0, 0) if other == name else await inspect(other)

    monkeypatch.setattr(connection, "inspect", inspect_without_leader)


async def read_known_stats(queue):
    async def read():
        try:
            stats = await queue.stats()
        except UnavailableError:
            return None
        return stats if stats.unacked is not None else None

    return await eventually(read, what="the counts")


def has_other_leader(cluster, name, former):
    try:
        return cluster.queue_leader(name) is not former
    except ServerError:
        return False


async def test_real_zeros_leave_nothing_in_the_queue(queue, settings):
    """Several processes can prove them at the same time."""
    async with connected_queue(settings) as other:
        await asyncio.gather(*(read_known_stats(process) for process in (queue, other, queue)))
    stats = await read_known_stats(queue)
    assert stats.waiting == stats.unacked == stats.consumers == {"writes": 0, "refreshes": 0}
    assert stats.dead_letters == 0


async def test_zeros_hide_no_waiting_write(queue, settings, monkeypatch):
    """The write stays in the queue."""
    writes = mutations(1)
    await queue.publish("writes", writes)
    with monkeypatch.context() as patch:
        report_zeros(patch, queue, settings.queue("writes"))
        with pytest.raises(UnavailableError, match="counts"):
            await queue.stats()
    assert [message.mutation for message in await drain(queue, 1)] == writes


async def test_zeros_hide_no_write_that_a_worker_holds(queue, settings, monkeypatch):
    """Nothing waits, so an empty `basic.get` would not reveal the write."""
    await queue.publish("writes", mutations(1))
    async with queue.consume("writes", 1) as deliveries:
        await next_delivery(deliveries)
        report_zeros(monkeypatch, queue, settings.queue("writes"))
        with pytest.raises(UnavailableError, match="counts"):
            await queue.stats()


async def test_zeros_hide_no_dead_letter(queue, settings, monkeypatch):
    """An operator who sees none may delete the queues."""
    await queue.session.publisher.dead_letter([("letter", pack(mutations(1)), "for a test")])
    report_zeros(monkeypatch, queue, settings.dead_letter_queue)
    with pytest.raises(UnavailableError, match="counts"):
        await queue.stats()


@pytest.mark.slow
async def test_a_new_worker_is_not_counted_in_place_of_a_silent_one(queue, settings, monkeypatch):
    """It subscribes after the queue has counted its consumers. A consumer of "refreshes" replies too."""
    async with (
        connected_queue(settings) as silent,
        silent.consume("writes", 1),
        queue.consume("refreshes", 1),
        AsyncExitStack() as stack,
    ):
        await read_known_stats(queue)
        silent._consumers.clear()
        ask = queue.session.unacked_counter.ask

        async def subscribe_and_ask(*receivers):
            monkeypatch.undo()
            await stack.enter_async_context(queue.consume("writes", 1))
            return await ask(*receivers)

        monkeypatch.setattr(queue.session.unacked_counter, "ask", subscribe_and_ask)
        stats = await queue.stats()
    assert stats.oldest_unacked_ms == 0


@pytest.mark.slow
async def test_a_queue_without_a_leader_reports_no_counts(queue, settings, cluster):
    """RabbitMQ itself reports 0 messages."""
    await queue.publish("writes", mutations(1))
    leader = await asyncio.to_thread(cluster.queue_leader, settings.queue("writes"))
    survivor, other = (node for node in cluster.nodes if node is not leader)

    async with connected_queue(replace(settings, hosts=(survivor.address,))) as on_survivor:
        leader.pause()
        other.pause()
        assert await on_survivor.session.consumer_connection.inspect(settings.queue("writes")) == (0, 0)
        with pytest.raises(UnavailableError):
            await on_survivor.stats()
    await asyncio.to_thread(cluster.restore)


@pytest.mark.slow
async def test_a_worker_on_a_dead_broker_is_given_up_after_its_write_has_returned(
    queue, settings, cluster, monkeypatch
):
    """RabbitMQ goes on counting that worker."""
    monkeypatch.setattr(silence, "TIMEOUT_S", 20)  # enough for the timeouts of this cluster
    await queue.publish("writes", mutations(1))
    leader = await asyncio.to_thread(cluster.queue_leader, settings.queue("writes"))
    victim = next(node for node in cluster.nodes if node is not leader)

    async with (
        connected_queue(replace(settings, hosts=(victim.address,))) as on_victim,
        connected_queue(replace(settings, hosts=(leader.address,))) as on_survivor,
    ):
        async with on_victim.consume("writes", 1) as deliveries:
            await next_delivery(deliveries)
            victim.kill()

        stats = await read_known_stats(on_survivor)
        assert (stats.waiting["writes"], stats.consumers["writes"]) == (1, 0)
        assert (await on_survivor.session.consumer_connection.inspect(settings.queue("writes"))).consumers == 1
    await asyncio.to_thread(cluster.restore)


@pytest.mark.slow
async def test_a_worker_on_a_slow_link_is_not_given_up(queue, settings, monkeypatch):
    """The messages that RabbitMQ has sent to it take longer than the time after which a silent worker is lost."""
    have_arrived = asyncio.Event()
    async with connected_queue(settings) as worker, worker.consume("writes", 1) as consumer:
        await read_known_stats(queue)
        monkeypatch.setattr(consumer, "receive_sent", have_arrived.wait)
        monkeypatch.setattr(silence, "TIMEOUT_S", 4)

        assert [(await queue.stats()).oldest_unacked_ms for _ in range(6)] == [0] * 6  # each waits a second
        have_arrived.set()
        assert (await read_known_stats(queue)).consumers["writes"] == 1


@pytest.mark.slow
async def test_the_loss_of_a_leader_ends_no_connection_to_another_broker(queue, settings, cluster):
    """The statistics look into the empty queue of dead letters every few seconds."""
    name = settings.dead_letter_queue
    leader = await asyncio.to_thread(cluster.queue_leader, name)
    survivor = next(node for node in cluster.nodes if node is not leader)

    async with connected_queue(replace(settings, hosts=(survivor.address,))) as on_survivor:
        connection = on_survivor.session.consumer_connection
        assert await connection.peek(name) is None
        leader.kill()
        await eventually(lambda: asyncio.to_thread(has_other_leader, cluster, name, leader), what="a new leader")

        assert await connection.peek(name) is None
    await asyncio.to_thread(cluster.restore)


@pytest.mark.slow
async def test_no_restart_of_another_process_prolongs_the_wait_for_a_silent_worker(queue, settings, monkeypatch):
    """Workers and nodes keep coming and going, each under a new name."""
    monkeypatch.setattr(silence, "TIMEOUT_S", 4)
    async with connected_queue(settings) as worker, worker.consume("writes", 1):
        await read_known_stats(queue)
        worker._consumers.clear()

        async def is_given_up():
            async with connected_queue(settings) as other, other.consume("writes", 1), other.consume("refreshes", 1):
                await other.session.unacked_counter.subscribed.wait()
                return (await queue.write_stats()).unacked is not None

        assert not await is_given_up()
        await eventually(is_given_up, what="the end of the wait")


@pytest.mark.slow
async def test_a_worker_that_was_given_up_counts_again_when_it_replies(queue, settings, monkeypatch):
    """The requests come so often that none waits for it any more."""
    monkeypatch.setattr(silence, "TIMEOUT_S", 2)
    await queue.publish("writes", mutations(1))
    async with connected_queue(settings) as worker, worker.consume("writes", 1) as consumer:
        await next_delivery(consumer)
        await read_known_stats(queue)
        worker._consumers.clear()

        async def shows(unacked):
            return (await queue.write_stats()).unacked == {"writes": unacked}

        await eventually(lambda: shows(0), what="that the worker is given up")
        worker._consumers.add(consumer)
        await eventually(lambda: shows(1), timeout_s=20, what="the worker's write")


@pytest.mark.slow
async def test_ignores_a_silent_worker_on_request_but_no_other(queue, settings):
    """The worker that replies holds the later write."""
    earlier, later = (Mutation("key", Entry(version_at(time_ms))) for time_ms in (1000, 2000))
    async with connected_queue(settings) as silent, silent.consume("writes", 1) as deliveries:
        await queue.publish("writes", [earlier])
        await next_delivery(deliveries)
        async with queue.consume("writes", 1) as own_deliveries:
            await queue.publish("writes", [later])
            await next_delivery(own_deliveries)
            await read_known_stats(queue)
            silent._consumers.clear()

            of_repliers = await queue.write_stats(ignore_silent=True)
            assert of_repliers.unacked == of_repliers.consumers == {"writes": 1}
            assert of_repliers.oldest_unacked_ms == 2000
            assert (await queue.write_stats()).oldest_unacked_ms == 0


async def test_the_statistics_of_writes_use_no_other_queue(queue, settings, monkeypatch):
    """A look at a queue whose leader is out of reach would close the connection."""
    async with queue.consume("writes", 1):
        await read_known_stats(queue)
        connection, publisher = queue.session.consumer_connection, queue.session.publisher
        for owner, name in ((connection, "inspect"), (connection, "peek"), (publisher, "ping")):
            monkeypatch.setattr(owner, name, AsyncMock(wraps=getattr(owner, name)))
        monkeypatch.setattr(type(publisher), "has_recent_confirm", False)

        assert (await queue.write_stats()).consumers == {"writes": 1}
        spies = (connection.inspect, connection.peek, publisher.ping)
        assert {call.args[0] for spy in spies for call in spy.call_args_list} == {settings.queue("writes")}


@pytest.mark.slow
async def test_idle_workers_never_fail_the_statistics(queue, settings):
    """They keep subscribing again, and one of the ten is 100 ms away."""
    with SlowLink(settings.hosts[0]).running() as distant_host:
        async with AsyncExitStack() as stack:
            for hosts in [*[settings.hosts] * 9, (distant_host,)]:
                worker = await stack.enter_async_context(connected_queue(replace(settings, hosts=hosts)))
                deliveries = await stack.enter_async_context(worker.consume("writes", 1))
                stack.push_async_callback(cancel, asyncio.create_task(anext(deliveries)), timeout_s=10)
            await read_known_stats(queue)

            for _ in range(60):
                assert (await queue.write_stats()).consumers["writes"] >= 8  # unless they are just subscribing


def test_a_reply_is_judged_only_when_it_arrives(monkeypatch):
    """The first worker has subscribed 50 ms before the count, and the second replies 100 ms after it."""
    now_s = 0.001
    monkeypatch.setattr(counts, "time", SimpleNamespace(monotonic=lambda: now_s))
    roll_call = counts._RollCall({"writes": 2}, counted_at=0)
    roll_call.add([UnackedCount("writes", 0, None, "near", subscribed_s=0.051)])

    now_s = 0.1
    with pytest.raises(counts._NewWorkerError):
        roll_call.add([UnackedCount("writes", 0, None, "new", subscribed_s=0.09)])
    roll_call.add([UnackedCount("writes", 0, None, "far", subscribed_s=3)])
    assert not roll_call.silent
