"""After a failover, a node stores the pins that the cache has inherited, and then need not wait for a lost worker."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from kvcore.backends.cache import CachePage, Inheritance
from kvcore.backends.capabilities import Capability
from kvcore.errors import UnavailableError
from kvcore.http.problems import problem_response
from kvcore.node.writes.drain import QueueDrain
from kvcore.node.writes.gaps import InheritedPins
from tests.support.fake_cluster import FakeCluster, write_status
from tests.support.fakes import FakeCache, FakeQueue
from tests.unit.node.test_backlog import accept_a_write, increment, running_backlog


class InheritingCache(FakeCache, Inheritance):
    """Each page of its inheritance has one pin, and takes `page_s`. It replies `replicated` for a visible pin.

    With `replica_delay_s`, a patient install takes that long, and is replicated.
    """

    capabilities = FakeCache.capabilities | {Capability.INHERITANCE}

    def __init__(self):
        super().__init__()
        self.ancestors = {}
        self.is_complete = True
        self.page_s = 0
        self.replicated = True
        self.replica_delay_s = 0

    def fail_over(self, *, is_complete=True):
        self.ancestors |= self.pins
        self.pins, self.slots = {}, {}
        self.gap += "failover"
        self.is_complete = is_complete

    async def install(self, installs):
        replicated = self.replicated
        if self.replica_delay_s and any(request.patient for request in installs):
            await asyncio.sleep(self.replica_delay_s)
            replicated = True
        return [is_visible and replicated for is_visible in await super().install(installs)]

    async def refresh(self, refreshes):
        for request in refreshes:
            if request.key in self.ancestors and self.ancestors[request.key].version <= request.version:
                del self.ancestors[request.key]
        return await super().refresh(refreshes)

    async def inherited(self, ranges):
        await asyncio.sleep(self.page_s * (ranges[0].end is None))  # in virtual time
        found = [sorted(pin for pin in self.ancestors.items() if pin[0] in key_range) for key_range in ranges]
        return [CachePage(dict(pins[:1]), len(pins) > 1, "" if self.is_complete else self.gap) for pins in found]


class QueueWithLostWorker(FakeQueue):
    """`lose_worker` takes the waiting writes away for good."""

    def lose_worker(self):
        self.waiting["writes"].clear()

    async def write_stats(self, *, ignore_silent=False):
        stats = await self.stats()
        return stats if ignore_silent else replace(stats, unacked=None, oldest_unacked_ms=0)


@pytest.fixture
async def cluster():
    cluster = FakeCluster()
    cluster.cache, cluster.queue = InheritingCache(), QueueWithLostWorker()
    cluster.service = cluster.node()
    await accept_a_write(cluster.service)
    return cluster


@asynccontextmanager
async def running(service):
    """Run the background tasks, and give them a second."""
    async with running_backlog(service):
        await asyncio.sleep(1)  # in virtual time
        yield


async def test_a_complete_inheritance_replaces_a_lost_worker(cluster):
    cluster.queue.lose_worker()
    cluster.cache.fail_over()
    async with running(cluster.service):
        assert await increment(cluster.service) == b"111"
    assert cluster.cache.ancestors == {}


@pytest.mark.parametrize("reason", ["incomplete", "a waiting write", "a rejected write"])
async def test_the_gap_stays_open(cluster, reason):
    """A rejected write may have replaced the pin of a write that the lost worker holds."""
    if reason == "a rejected write":
        await cluster.service.put("other", b"poison")
        cluster.store.rejected_values.add(b"poison")
    if reason != "a waiting write":
        cluster.queue.lose_worker()
    cluster.cache.fail_over(is_complete=reason != "incomplete")

    async with running(cluster.service):
        assert (await cluster.service.get("a/1")).entry.value == b"111"
        with pytest.raises(UnavailableError, match="the workers have not stored"):
            await increment(cluster.service)


async def test_a_second_failover_is_handled_while_the_first_waits_for_the_queue(cluster):
    """And the end of that wait does not close the second gap, whose inheritance is incomplete."""
    cluster.cache.fail_over()
    async with running(cluster.service):
        await cluster.service.put("a/1", b"222")
        cluster.cache.fail_over(is_complete=False)
        await asyncio.sleep(1)
        assert (await cluster.service.get("a/1")).entry.value == b"222"

        cluster.queue.lose_worker()
        await asyncio.sleep(5)
        assert cluster.cache.gap


async def test_a_plain_read_does_not_wait_for_the_pages_before_its_key(cluster):
    """The old value is already cached again, and the pages take half a minute."""
    for number in range(60):
        await cluster.service.put(f"a/0{number}", b"1")
    cluster.cache.page_s = 0.5
    cluster.cache.fail_over()
    assert (await cluster.service.get("a/1")).entry.value == b"1"

    async with running(cluster.service):
        assert (await cluster.service.get("a/1")).entry.value == b"111"
        assert len(cluster.cache.ancestors) > 50


async def test_an_outdated_pin_is_never_served(cluster):
    """The replica has missed the refresh that ended it, and the key has been deleted since."""
    outdated = dict(cluster.cache.pins)
    await cluster.service.delete("a/1", ack="stored")
    cluster.cache.fail_over()
    cluster.cache.ancestors = outdated

    async with running(cluster.service):
        assert (await cluster.service.get("a/1")).entry is None
    assert cluster.cache.ancestors == {}


async def test_the_pins_stay_until_the_store_takes_them(cluster):
    cluster.queue.lose_worker()
    cluster.cache.fail_over()
    cluster.fail(store="before")
    async with running(cluster.service):
        assert cluster.cache.gap
        cluster.heal()
        await asyncio.sleep(2)
        assert await increment(cluster.service) == b"111"


async def test_a_cancelled_wait_is_no_proof(cluster, monkeypatch):
    """The task crashes instead, and is then restarted."""

    async def wait(_):
        raise asyncio.CancelledError

    monkeypatch.setattr(QueueDrain, "wait", wait)
    cluster.cache.fail_over(is_complete=False)
    with pytest.raises(ExceptionGroup):
        await asyncio.wait_for(cluster.service.batch.backlog.run(), 5)
    assert cluster.cache.gap


async def test_the_workers_close_a_gap_whose_inheritance_cannot_be_stored(cluster, monkeypatch):
    async def store_all(_):
        raise RuntimeError("a bug")

    monkeypatch.setattr(InheritedPins, "store_all", store_all)
    monkeypatch.setattr(QueueWithLostWorker, "write_stats", FakeQueue.write_stats)  # all workers reply
    cluster.cache.fail_over()
    async with running(cluster.node()), cluster.run_worker():
        await asyncio.sleep(1)
        assert not cluster.cache.gap


async def test_a_write_whose_pin_no_replica_has_needs_the_store(cluster):
    cluster.cache.replicated = None
    assert await write_status(cluster.service.put("a/1", b"222")) == "accepted"
    assert (await cluster.store.get(["a/1"]))[0].value == b"222"

    cluster.fail(store="before")
    assert await write_status(cluster.service.put("a/1", b"333")) == "unknown"


async def test_a_replica_that_is_lost_with_the_store_fails_no_write(cluster):
    """The cache needs a moment to go on with its other replica."""
    cluster.cache.replicated = None
    asyncio.get_running_loop().call_later(0.02, setattr, cluster.cache, "replicated", True)
    cluster.fail(store="before")
    assert await write_status(cluster.service.put("a/1", b"222")) == "accepted"


@pytest.mark.parametrize(("delay_s", "status"), [(1.8, "accepted"), (60, "unknown")])
async def test_without_the_store_a_write_waits_two_seconds_for_a_replica(cluster, delay_s, status):
    """The wait delays no other call to the cache, and opens no circuit breaker."""
    cluster.cache.replicated, cluster.cache.replica_delay_s = None, delay_s
    cluster.fail(store="before")
    writes = [asyncio.create_task(write_status(cluster.service.put(f"a/{number}", b"2"))) for number in range(5)]

    await asyncio.sleep(1)
    cluster.cache.replicated = True
    assert await asyncio.wait_for(write_status(cluster.service.put("other", b"3")), 0.1) == "accepted"
    assert await asyncio.wait_for(asyncio.gather(*writes), 1.5) == [status] * 5


@pytest.mark.parametrize(
    ("fault", "is_failover"),
    [("a lost worker", True), ("a queue without a leader", True), ("a lost worker and the store", False)],
)
async def test_an_error_says_whether_the_node_only_waits_for_a_failover(cluster, fault, is_failover):
    cluster.queue.lose_worker()
    cluster.fail(cache="before")
    if fault == "a queue without a leader":
        cluster.fail(queue="before")
    elif not is_failover:
        cluster.service.batch.backlog._cache.store_probe.is_down = True

    with pytest.raises(UnavailableError) as raised:
        await increment(cluster.service)
    assert (b'"failover":true' in problem_response(raised.value).body) == is_failover


async def test_a_long_wait_is_no_failover(cluster):
    """Perhaps only this machine has lost the cache and the queue. An outage after a quiet time is a new one."""
    cluster.fail(cache="before", queue="before")

    async def fail_increment():
        with pytest.raises(UnavailableError) as raised:
            await increment(cluster.service)
        return raised.value

    now_s = asyncio.get_running_loop().time
    started_at = now_s()
    while (await fail_increment()).is_failover and now_s() < started_at + 60:
        await asyncio.sleep(1)
    assert now_s() - started_at == pytest.approx(26, abs=2)

    await asyncio.sleep(10)
    assert (await fail_increment()).is_failover
