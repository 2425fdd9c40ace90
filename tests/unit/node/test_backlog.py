"""A request sees every write that was acknowledged before it began, or gets 503."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import AsyncMock

import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.key_range import KeyRange
from kvcore.backends.operations import ABSENT, Get, Patch, Write
from kvcore.backends.queue import QueueStats
from kvcore.config.settings import CacheSettings, HistorySettings
from kvcore.errors import UnavailableError, unwrap
from kvcore.model import Entry, Mutation
from kvcore.node.cache.no_cache import NoCache
from kvcore.node.prefixes.folders import FolderRequest
from kvcore.node.writes.drain import QueueDrain
from kvcore.testing.samples import version
from kvcore_cache_memory.cache import MemoryCache, MemoryCacheSettings
from tests.support.fake_cluster import FakeCluster, make_settings, write_status
from tests.support.fakes import FakeCache


async def read_from_store(service):
    return (await service.get("a/1", from_store=True)).entry.value


async def list_keys(service):
    return b"1" * (await service.batch.scan("a/", limit=10)).items[0].size_bytes


async def list_folder(service):
    page = await service.batch.scan_folder(FolderRequest(prefix="a/", delimiters=["/"], limit=10, max_bytes=1000))
    return b"1" * page.items[0].size_bytes


async def read_history(service):
    return b"1" * (await service.batch.versions.list("a/1"))[0].size_bytes


async def read_in_a_transaction(service):
    return (await service.batch.transact([Get("a/1")]))[0].value


async def increment(service):
    return unwrap((await service.batch.patch([Patch("a/1", increment=0)]))[0]).value


async def delete_and_undo(service):
    deletion = await service.batch.delete_prefix("a/", limit=10)
    await service.batch.undo(deletion.deletion_id)
    return await read_from_store(service)


each_request = pytest.mark.parametrize(
    "request_value",
    [read_from_store, list_keys, list_folder, read_history, read_in_a_transaction, increment, delete_and_undo],
)


class EvictingCache(FakeCache):
    """It cannot pin accepted writes."""

    capabilities = FakeCache.capabilities - {Capability.PINNING}


async def accept_a_write(service):
    """Store the value 1, and let the queue accept the value 111."""
    await service.put("a/1", b"1", ack="stored")
    assert await write_status(service.put("a/1", b"111")) == "accepted"


def lose_the_write(cluster, loss):
    if loss == "unreachable":
        cluster.fail(cache="before")
    elif loss == "hanging":
        cluster.fail(cache="hang")
    else:
        cluster.cache.slots.clear()


@asynccontextmanager
async def running_backlog(service):
    task = asyncio.create_task(service.batch.backlog.run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@each_request
async def test_sees_an_accepted_write_without_workers_or_queue(request_value):
    """Another node has accepted the write, and the cache was cleared since."""
    cluster = FakeCluster()
    await accept_a_write(cluster.node())
    await cluster.cache.clear()
    cluster.fail(queue="before")

    assert await request_value(cluster.service) == b"111"
    assert cluster.cache.pins == {}


@each_request
@pytest.mark.parametrize("loss", ["unreachable", "hanging", "evicted"])
async def test_waits_for_the_workers_if_the_cache_cannot_say_what_is_queued(request_value, loss):
    """Without a worker the request fails, and names the workers. With a worker it sees the write."""
    cluster = FakeCluster()
    service = cluster.service
    await accept_a_write(service)
    lose_the_write(cluster, loss)

    with pytest.raises(UnavailableError, match="the workers have not stored") as caught:
        await request_value(service)
    assert caught.value.outcome == "not-applied"

    async with cluster.run_worker():
        assert await request_value(service) == b"111"


@each_request
async def test_a_cache_that_cannot_pin_only_makes_writes_slower(request_value):
    """The node stores each write, so the request needs neither the cache's entry nor the queue."""
    cluster = FakeCluster()
    service = cluster.node(cache=(cache := EvictingCache()))
    async with running_backlog(service):
        await service.batch.backlog.started.wait()
        await service.put("a/1", b"1")
        assert await write_status(service.put("a/1", b"111", ack="accepted")) == "stored"
        cache.slots.clear()
        cluster.fail(queue="before")
        assert await request_value(service) == b"111"


async def test_waits_for_a_write_whose_version_is_ahead_of_the_wall_clock():
    """The node has seen a version of a node whose clock is fast."""
    cluster = FakeCluster()
    await cluster.node(ahead_ms=5000).put("a/1", b"1", ack="stored")
    await cluster.service.put("a/1", b"111")
    cluster.fail(cache="before")

    async with cluster.queue.consume("writes", 10) as deliveries:
        await anext(deliveries)
        with pytest.raises(UnavailableError, match="the workers have not stored"):
            await increment(cluster.service)


async def test_waits_for_a_held_write_of_a_node_whose_clock_is_fast():
    """This node has seen no version of that node, so its own clock says that the write came after the request."""
    cluster = FakeCluster()
    await accept_a_write(cluster.node(ahead_ms=5000))
    cluster.cache.slots.clear()

    async with cluster.queue.consume("writes", 10) as deliveries:
        await anext(deliveries)
        with pytest.raises(UnavailableError, match="the workers have not stored"):
            await increment(cluster.service)


async def test_a_gap_does_not_hide_the_pins_that_the_cache_has(monkeypatch):
    """The wait for the workers can overlook a write of a fast clock, but the write came after the loss."""
    cluster = FakeCluster()
    await accept_a_write(cluster.node(ahead_ms=5000))
    cluster.cache.gap = "an earlier loss"
    monkeypatch.setattr(QueueDrain, "wait", lambda _: asyncio.sleep(0))
    assert await increment(cluster.service) == b"111"


async def test_waits_for_a_write_that_returns_to_the_queue_after_the_probe():
    """One worker settles the probe. The other worker dies, so its write waits again."""
    cluster = FakeCluster()
    await accept_a_write(cluster.service)
    await cluster.service.put("other", b"1")
    cluster.cache.slots.clear()

    async with cluster.queue.consume("writes", 1) as dying, cluster.queue.consume("writes", 10) as other:
        await anext(dying)
        request = asyncio.create_task(increment(cluster.service))
        await asyncio.sleep(0.01)
        delivery = await anext(other)
        await delivery.settle(await cluster.store.apply([message.mutation for message in delivery.messages]))

    with pytest.raises(UnavailableError, match="the workers have not stored"):
        await request


@pytest.mark.parametrize("ack", ["accepted", "stored"])
async def test_a_rejected_write_hides_no_earlier_write(ack):
    """If the rejected write has replaced the pin, only a worker still has the earlier write."""
    cluster = FakeCluster()
    cluster.store.rejected_values.add(b"bad")
    await accept_a_write(cluster.service)
    await cluster.service.batch.write([Write("a/1", b"bad")], ack=ack)

    for _ in range(2 * (ack == "accepted")):
        with pytest.raises(UnavailableError, match="the workers have not stored"):
            await increment(cluster.service)
    async with cluster.run_worker() if ack == "accepted" else nullcontext():
        assert await increment(cluster.service) == b"111"


async def test_a_later_page_of_a_deletion_sees_a_write_from_between_the_pages():
    """As without a queue, the deletion covers a key that it has not passed yet."""
    cluster = FakeCluster()
    service = cluster.service.batch
    await service.write([Write("a/1", b"1"), Write("a/2", b"1")])
    first = await service.delete_prefix("a/", limit=1, undo=False)
    await cluster.service.put("a/3", b"1")
    assert (await service.delete_prefix("a/", after=first.after, limit=10, undo=False)).keys == ["a/2", "a/3"]


async def test_plain_reads_and_writes_never_wait_for_the_workers():
    """A cache that has a gap serves them at once."""
    cluster = FakeCluster()
    await accept_a_write(cluster.service)
    cluster.cache.gap = "new"

    started_at = asyncio.get_running_loop().time()
    assert await write_status(cluster.service.put("a/2", b"2")) == "accepted"
    assert (await cluster.service.get("a/2")).cache == "hit"
    assert asyncio.get_running_loop().time() == started_at


async def test_waits_for_a_worker_that_holds_a_write_while_another_is_idle():
    """Nothing waits in the queue, and the second worker would settle a probe at once."""
    cluster = FakeCluster()
    await accept_a_write(cluster.service)
    cluster.cache.slots.clear()

    async with cluster.queue.consume("writes", 10) as deliveries:
        await anext(deliveries)
        async with cluster.run_worker():
            with pytest.raises(UnavailableError, match="the workers have not stored"):
                await increment(cluster.service)


async def test_the_error_names_a_worker_that_does_not_reply():
    """The queue looks empty then, so nothing else would explain the wait."""
    cluster = FakeCluster()
    cluster.cache.gap = "new"
    stats = QueueStats(waiting={"writes": 0}, consumers={"writes": 1}, oldest_unacked_ms=0)
    cluster.queue.stats = AsyncMock(return_value=stats)
    with pytest.raises(UnavailableError, match="a worker does not reply"):
        await increment(cluster.node())


async def test_a_backlog_that_never_ends_delays_a_request_only_by_its_lag():
    """The queue is never empty, but the worker gets past the earlier writes."""
    cluster = FakeCluster()
    await accept_a_write(cluster.service)
    cluster.cache.slots.clear()

    async def work_behind_a_writer():
        async with cluster.queue.consume("writes", 1) as deliveries:
            async for delivery in deliveries:
                await asyncio.sleep(0.02)
                await cluster.service.put("other", b"1")
                await cluster.service.put("other", b"2")
                await delivery.settle(await cluster.store.apply([message.mutation for message in delivery.messages]))

    worker = asyncio.create_task(work_behind_a_writer())
    assert await increment(cluster.service) == b"111"
    assert cluster.queue.waiting["writes"]
    worker.cancel()


async def test_closes_a_gap_only_when_the_workers_have_caught_up():
    """Afterwards, requests need neither the workers nor the queue."""
    cluster = FakeCluster()
    await accept_a_write(cluster.service)
    cluster.cache.slots.clear()

    async with running_backlog(cluster.service):
        await asyncio.sleep(30)
        assert cluster.cache.gap
        async with cluster.run_worker():
            await asyncio.sleep(1)

    cluster.fail(queue="before")
    assert await increment(cluster.service) == b"111"


async def test_a_write_that_the_cache_loses_after_it_was_found_is_not_missed():
    """The node gets the entry together with its key, so it does not ask the cache twice."""
    cluster = FakeCluster()
    await accept_a_write(cluster.service)
    pinned = cluster.cache.pinned

    async def find_and_lose(ranges):
        pages = await pinned(ranges)
        cluster.cache.slots.clear()
        return pages

    cluster.cache.pinned = find_and_lose
    assert await increment(cluster.node()) == b"111"


async def test_a_read_from_the_store_costs_one_call_to_the_cache():
    """A cached entry that is not pinned needs no comparison with the store."""
    cluster = FakeCluster()
    await cluster.service.put("a/1", b"1", ack="stored")
    for backend in (cluster.cache, cluster.store):
        backend.faults.calls.clear()

    await read_from_store(cluster.service)
    assert cluster.cache.faults.calls + cluster.store.faults.calls == {"pinned": 1, "get": 1}


async def test_a_node_without_a_queue_does_not_commit_over_a_pin_that_it_cannot_read(monkeypatch):
    """The reservation has shown the pin, and then the cache fails."""
    cluster = FakeCluster()
    cluster.store.capabilities |= {Capability.SHARED}
    await accept_a_write(cluster.service)
    monkeypatch.setattr(cluster.cache, "pinned", AsyncMock(side_effect=UnavailableError("the cache is down")))

    with pytest.raises(UnavailableError, match="the cache is down") as caught:
        await increment(cluster.node_without_queue())
    assert caught.value.outcome == "not-applied"


async def test_a_node_without_a_queue_asks_for_pins_only_if_its_reservation_may_have_met_one():
    """Another node has a queue."""
    cluster = FakeCluster()
    with_queue = cluster.service
    cluster.with_queue = False
    service = cluster.node()

    assert await increment(service) == b"0"
    assert cluster.cache.faults.calls["pinned"] == 0
    await accept_a_write(with_queue)
    assert await increment(service) == b"111"


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("delimiters", [(), ("/",)])
async def test_a_page_stores_a_bounded_part_of_a_long_backlog(reverse, delimiters):
    """The pages together have each key or folder once, also if a page has only deletes."""
    cluster = FakeCluster()
    cache = MemoryCache(MemoryCacheSettings())
    await cache.close_gap("new")
    service = cluster.node(cache=cache).batch
    keys = [f"{number // 700}/{number:04}" for number in range(4200)]
    await service.write([Write(key, b"1") for key in keys[::2]], ack="stored")
    await service.write([Write(key, None if "1" <= key < "4" else b"2") for key in keys])

    listed, rest = [], KeyRange(reverse=reverse)
    while rest is not None:
        stored_before = len(cluster.store.history)
        if delimiters:
            request = FolderRequest(prefix="", delimiters=delimiters, key_range=rest, limit=1, max_bytes=1000)
            page = await service.scan_folder(request)
            listed, rest = [*listed, *page.folders], page.rest
        else:
            page = await service.scan("", key_range=rest, limit=1000)
            listed, rest = [*listed, *(item.key for item in page.items)], page.after and rest.after(page.after)
        assert len(cluster.store.history) - stored_before <= (2000 if delimiters else 1000)

    expected = ["0/", "4/", "5/"] if delimiters else [key for key in keys if not "1" <= key < "4"]
    assert listed == sorted(expected, reverse=reverse)


async def test_an_import_with_versions_finds_a_newer_accepted_write():
    """It reports the key as newer, as it does without a queue."""
    cluster = FakeCluster()
    await cluster.service.put("a/1", b"new")
    assert (await cluster.service.restore("a/1", Entry(version(1), b"old"))).status == "newer"


async def test_a_pin_that_no_worker_will_end_goes_once_the_workers_have_caught_up():
    """While the workers are stopped, the backlog is left to them."""
    cluster = FakeCluster()
    await cluster.service.put("a/1", b"1")
    async with running_backlog(cluster.service):
        await asyncio.sleep(60)
        assert list(cluster.cache.pins) == ["a/1"]

        cluster.queue.waiting["writes"].clear()  # as if an operator had purged the queue
        await asyncio.sleep(15)
    assert cluster.cache.pins == {}
    assert cluster.store.entries["a/1"].value == b"1"


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_dead_letter_does_not_stay_pinned(is_late):
    """Its worker ends the pin. If its node was paused, and has added the pin afterwards, the sweep ends it."""
    cluster = FakeCluster()
    cluster.store.rejected_values.add(b"bad")
    await cluster.service.put("a/1", b"bad")
    slots, pins = dict(cluster.cache.slots), dict(cluster.cache.pins)
    async with cluster.run_worker():
        await cluster.wait_until_drained()

    if is_late:
        cluster.cache.slots, cluster.cache.pins = slots, pins
        async with running_backlog(cluster.service):
            await asyncio.sleep(15)
    assert (cluster.cache.pins, len(cluster.queue.rejected)) == ({}, 1)


async def test_a_write_that_neither_cache_nor_store_shows_is_not_acknowledged():
    """The queue has it, so its outcome is unknown."""
    cluster = FakeCluster()
    cluster.fail(cache="before", store="before")
    assert await write_status(cluster.service.put("a/1", b"1")) == "unknown"


async def test_overlapping_writes_of_a_new_key_are_accepted_while_the_store_is_down():
    """The second write takes the lease of the first."""
    cluster = FakeCluster()
    nodes = [cluster.node() for _ in range(3)]
    cluster.fail(store="before")
    assert await asyncio.gather(*(write_status(node.put("a/1", b"1")) for node in nodes)) == ["accepted"] * 3


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_blind_write_with_a_history_does_not_wait_for_the_workers(is_lost):
    """It records the write that a node without that history has queued, if the cache still has it."""
    cluster = FakeCluster()
    await cluster.service.put("a/1", b"1")
    await asyncio.sleep(0.01)  # virtual time: without the cache, only the clocks order the two writes
    if is_lost:
        cluster.cache.slots.clear()
    cluster.settings = make_settings(history=HistorySettings(prefixes=("a/",)))
    service = cluster.node()

    started_at = asyncio.get_running_loop().time()
    assert await write_status(service.put("a/1", b"22")) == "stored"
    assert asyncio.get_running_loop().time() == started_at

    async with cluster.run_worker():
        assert len(await service.batch.versions.list("a/1")) == (1 if is_lost else 2)


class TestWithoutACache:
    """Such a node queues no write, but earlier processes may have."""

    @pytest.fixture
    async def cluster(self):
        return FakeCluster(settings=make_settings(cache=CacheSettings(backend="none")))

    async def test_stores_each_write(self, cluster):
        """If the store refuses it, no other node could see the write, so it is not acknowledged."""
        service = cluster.node(cache=NoCache())
        assert await write_status(service.put("a/1", b"1", ack="accepted")) == "stored"

        cluster.fail(store="before")
        assert await write_status(service.put("a/1", b"111", ack="accepted")) == "not-applied"
        assert not cluster.queue.waiting["writes"]

    async def test_needs_the_queue_only_until_it_has_seen_it_drained(self, cluster):
        """A queue that does not respond may have writes."""
        cluster.fail(queue="before")
        service = cluster.node(cache=NoCache())
        async with running_backlog(service):
            assert await write_status(service.put("a/1", b"1", condition=ABSENT)) == "not-applied"
            cluster.heal()
            await asyncio.sleep(1)
            cluster.fail(queue="before")
            assert await write_status(service.put("a/1", b"1", condition=ABSENT)) == "stored"

    async def test_waits_for_the_writes_of_an_earlier_process(self, cluster):
        """That process had a cache, or was of a release that queued writes without one."""
        await cluster.queue.publish("writes", [Mutation("a/1", Entry(version(1), b"111"))])
        service = cluster.node(cache=NoCache())
        with pytest.raises(UnavailableError, match="the workers have not stored"):
            await increment(service)
        async with cluster.run_worker():
            assert await increment(service) == b"111"

    async def test_plain_reads_go_on_if_the_queue_fails_before_it_is_drained(self, cluster):
        """Nothing else would end their wait."""
        await cluster.queue.publish("writes", [Mutation("a/1", Entry(version(1), b"111"))])
        service = cluster.node(cache=NoCache())
        await service.put("b", b"1")
        async with running_backlog(service):
            await asyncio.sleep(1)
            cluster.fail(queue="before")
            await asyncio.sleep(20)
            assert (await service.get("b")).entry.value == b"1"

    async def test_a_plain_read_sees_the_writes_of_an_earlier_process(self, cluster):
        """No cache shows them, so it waits for the workers too."""
        await cluster.queue.publish("writes", [Mutation("a/1", Entry(version(1), b"111"))])
        service = cluster.node(cache=NoCache())
        async with running_backlog(service):
            await asyncio.sleep(1)
            with pytest.raises(UnavailableError, match="the workers have not stored"):
                await service.get("a/1")
            async with cluster.run_worker():
                assert (await service.get("a/1")).entry.value == b"111"

    async def test_a_plain_read_needs_no_queue(self, cluster):
        """The node starts while the queue is down."""
        cluster.fail(queue="before")
        service = cluster.node(cache=NoCache())
        async with running_backlog(service):
            await service.put("a/1", b"1")
            await asyncio.sleep(1)
            assert (await service.get("a/1")).entry.value == b"1"
