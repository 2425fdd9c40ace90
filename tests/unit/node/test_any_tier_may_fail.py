"""What a node does while tiers are down."""

import asyncio

import pytest

from kvcore.backends.operations import PRESENT
from kvcore.errors import RejectedByStoreError, UnavailableError
from kvcore.model import version_at
from kvcore.node.tuning import TierTuning, Tuning
from tests.support.fake_cluster import FakeCluster, write_status
from tests.support.fakes import Fault, loop_ms

FAULTS: list[Fault] = ["before", "after", "hang", "bug"]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("down", "accepted", "stored", "conditional"),
    [
        ("", "accepted", "stored", "stored"),
        ("cache", "accepted", "stored", "stored"),
        ("queue", "stored", "stored", "stored"),
        ("store", "accepted", "503", "503"),
        ("cache queue", "stored", "stored", "503"),
        ("cache store", "503", "503", "503"),
        ("queue store", "503", "503", "503"),
        ("cache queue store", "503", "503", "503"),
    ],
)
async def test_a_write_while_tiers_are_down(
    down: str, accepted: str, stored: str, conditional: str, fault: Fault
) -> None:
    """A write needs a durable tier, and a tier that shows it. A condition needs the cache or the queue too."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        await cluster.service.put("key", b"0", ack="stored")
        cluster.fail(**dict.fromkeys(down.split(), fault))
        started_at = asyncio.get_running_loop().time()
        statuses = [
            await write_status(cluster.service.put("key", b"1", ack="accepted")),
            await write_status(cluster.service.put("key", b"2", ack="stored")),
            await write_status(cluster.service.put("key", b"3", condition=PRESENT)),
        ]
        assert asyncio.get_running_loop().time() - started_at <= 6.0  # of virtual time
        for status, expected in zip(statuses, (accepted, stored, conditional), strict=True):
            assert status in (("not-applied", "unknown") if expected == "503" else (expected,))
        cluster.heal()
        await cluster.wait_until_drained()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("down", "hit", "miss"),
    [
        ("", b"value", b"value"),
        ("cache", b"value", b"value"),
        ("queue", b"value", b"value"),
        ("store", b"value", None),
        ("cache store", None, None),
        ("queue store", b"value", None),
        ("cache queue store", None, None),
    ],
)
async def test_a_read_while_tiers_are_down(down: str, hit: bytes | None, miss: bytes | None, fault: Fault) -> None:
    """A read needs the store or a cached entry; without them it fails, and never says that the key is missing."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        for key in ("cached", "evicted"):
            await cluster.service.put(key, b"value", ack="stored")
        await cluster.service.get("cached")
        del cluster.cache.slots["evicted"]
        cluster.fail(**dict.fromkeys(down.split(), fault))
        for key, expected in (("cached", hit), ("evicted", miss)):
            if expected is None:
                with pytest.raises(UnavailableError):
                    await cluster.service.get(key)
            else:
                result = await cluster.service.get(key)
                assert result.entry is not None
                assert result.entry.value == expected


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_write_that_was_not_applied_never_appears(fault: Fault) -> None:
    """Writes that may appear later are reported as "unknown"."""
    cluster = FakeCluster()
    cluster.fail(queue=fault, store=fault)
    statuses = {str(i): await write_status(cluster.service.put(str(i), b"1")) for i in range(8)}
    cluster.heal()
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert set(statuses.values()) <= {"not-applied", "unknown"}
    assert all(statuses[key] == "unknown" for key in cluster.store.entries)


async def test_a_write_stays_unknown_if_the_queue_refuses_its_second_attempt() -> None:
    """A backend that fails with a bug may have published the writes before."""
    cluster = FakeCluster()
    cluster.queue.faults.planned.append("bug")
    cluster.fail(queue="full")
    assert await asyncio.gather(*(write_status(cluster.service.put(key, b"1")) for key in "ab")) == ["unknown"] * 2


@pytest.mark.parametrize("failure", ["full queue", "clock skew"])
async def test_a_write_is_unknown_if_it_fails_after_a_fence_has_stopped_its_published_attempt(failure: str) -> None:
    """The first attempt is still in the queue, so the response must not be final."""
    cluster = FakeCluster()
    await cluster.node(ahead_ms=500 if failure == "full queue" else 120_000).batch.delete_prefix("a/", limit=10)
    cluster.queue.faults.planned.extend([None, "full"])
    assert await write_status(cluster.service.put("a/key", b"value")) == "unknown"
    assert not cluster.queue.is_empty


async def test_a_queued_write_is_not_accepted_if_the_node_sees_the_store_reject_it() -> None:
    """Without its cache, the node stores the write itself, and so knows that it will become a dead letter."""
    cluster = FakeCluster()
    cluster.store.rejected_values.add(b"poison")
    cluster.fail(cache="before")
    with pytest.raises(RejectedByStoreError, match="poison") as caught:
        await cluster.service.put("key", b"poison")
    assert caught.value.outcome == "unknown"  # a worker tries the queued copy too


async def test_a_queued_write_is_not_accepted_if_the_node_sees_that_it_is_below_the_purge_horizon() -> None:
    """The cache may have shown the write before its reply was lost, so the node does not send the write again."""
    cluster = FakeCluster()
    cluster.store.purge_horizon = version_at(loop_ms() + 500)
    cluster.fail(cache="after")
    assert await write_status(cluster.service.put("key", b"value")) == "unknown"


@pytest.mark.parametrize("faults", [["before"], ["hang"], [None, "before"], [None, "hang"], [None, "full"]])
async def test_an_accepted_write_that_the_cache_does_not_take_is_visible(faults: list[Fault | None]) -> None:
    """Another node reads it at once, although no worker runs."""
    cluster = FakeCluster()
    await cluster.service.put("key", b"old", ack="stored")
    cluster.cache.faults.planned.extend(faults)
    assert await write_status(cluster.service.delete("key")) == "accepted"
    assert (await cluster.node().get("key")).entry is None


async def test_a_full_queue_refuses_writes() -> None:
    """They do not go straight to the store instead."""
    cluster = FakeCluster()
    cluster.fail(queue="full")
    assert await write_status(cluster.service.put("key", b"1")) == "not-applied"
    assert not cluster.store.entries


@pytest.mark.parametrize("fault", ["after", "hang after", "hang"])
async def test_a_direct_write_of_unknown_outcome_leaves_nothing_stale_in_the_cache(fault: Fault) -> None:
    """The cache agrees with the store, whether the write was applied or not."""
    cluster = FakeCluster(with_queue=False)
    assert await write_status(cluster.service.put("key", b"old")) == "stored"
    assert (await cluster.service.get("key")).cache == "hit"
    cluster.store.faults.planned.append(fault)
    assert await write_status(cluster.service.put("key", b"new")) == "unknown"
    await cluster.service.get("key")
    await asyncio.sleep(1)
    result = await cluster.service.get("key")
    assert result.entry == cluster.store.entries["key"]
    assert result.entry.value == (b"old" if fault == "hang" else b"new")


def make_cluster_without_breaker() -> FakeCluster:
    """Return a cluster without a queue, whose store may fail at any rate."""
    return FakeCluster(with_queue=False, tuning=Tuning(store=TierTuning(failures=1_000_000)))


@pytest.mark.parametrize("bug", [KeyError(), SystemExit(), asyncio.CancelledError()], ids=repr)
async def test_a_write_that_makes_the_store_fail_is_refused_alone(bug: BaseException) -> None:
    """The other writes of its bulk call are stored, and its key keeps its value."""
    cluster = make_cluster_without_breaker()
    await cluster.service.put("key 30", b"old")
    cluster.store.crashing_values.add(b"bug")
    cluster.store.bug = bug
    values = [b"bug" if n == 30 else b"1" for n in range(50)]
    writes = (cluster.service.put(f"key {n}", value) for n, value in enumerate(values))
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert [n for n, result in enumerate(results) if isinstance(result, Exception)] == [30]
    assert isinstance(results[30], RejectedByStoreError)
    assert (await cluster.service.get("key 30")).entry == cluster.store.entries["key 30"]


async def test_writes_are_unknown_if_the_store_fails_again_while_bisecting() -> None:
    """The store has applied some of them before it failed the first time."""
    cluster = make_cluster_without_breaker()
    cluster.store.crashing_values.add(b"bug")
    cluster.store.faults.planned.extend([None, "before"])
    statuses = await asyncio.gather(
        *(write_status(cluster.service.put(value.decode(), value)) for value in (b"good", b"bug"))
    )
    assert "good" in cluster.store.entries
    assert statuses == ["unknown", "unknown"]


async def test_a_read_that_the_store_skips_fails_alone() -> None:
    """The other reads of its bulk call succeed."""
    cluster = make_cluster_without_breaker()
    cluster.store.skipped_keys.add("key 30")
    reads = (cluster.service.get(f"key {n}", from_store=True) for n in range(50))
    results = await asyncio.gather(*reads, return_exceptions=True)
    assert [n for n, result in enumerate(results) if isinstance(result, Exception)] == [30]
    assert isinstance(results[30], UnavailableError)


@pytest.mark.slow
async def test_a_store_that_fails_for_every_write_is_unavailable() -> None:
    """A bug that has nothing to do with one value makes no dead letters: the writes wait until it is gone."""
    cluster = FakeCluster()
    for n in range(5):
        await cluster.service.put(f"key {n}", b"1")
    cluster.store.faults.always = "bug"
    async with cluster.run_worker():
        await asyncio.sleep(60)  # of virtual time
        assert not cluster.store.entries
        cluster.heal()
        await cluster.wait_until_drained()
    assert len(cluster.store.entries) == 5
