"""When the store counts as down, and what requests do then. All waits take virtual time."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from kvcore.backends.operations import ABSENT, Write
from kvcore.config import resolve
from kvcore.config.settings import HistorySettings
from kvcore.errors import CircuitOpenError, OverloadedError, UnavailableError, unwrap
from kvcore.model import Mutation
from kvcore.node.cache.invalidator import Invalidator
from kvcore.node.metrics.families import Metrics
from kvcore.node.runtime import open_node
from kvcore.node.tiers.store_probe import StoreProbe
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import HEAVY_BYTES
from tests.support.fake_cluster import FakeCluster, make_settings, run_with_probe, settings_with_deadline
from tests.support.fake_plugins import fake_plugins
from tests.support.fakes import ChangeLogStore, FakeCache, FakeStore, Fault

HEAVY_VALUE = bytes(HEAVY_BYTES + 1)


def make_probe(store: FakeStore) -> StoreProbe:
    """Return a probe that is not running."""
    return StoreProbe(Tier("store", store, make_settings().store), interval_s=0.25)


@pytest.mark.parametrize(("fault", "is_down"), [("before", True), ("hang", True), ("full", False)])
async def test_a_store_that_fails_a_probe_is_down_unless_it_is_overloaded(fault: Fault, is_down: bool) -> None:
    """An overloaded store still takes the writes of other nodes."""
    store = FakeStore()
    store.faults.always = fault
    probe = make_probe(store)

    with pytest.raises(UnavailableError):
        await probe.check()

    assert probe.is_down is is_down


async def test_a_store_that_responds_while_the_probe_hangs_is_not_down() -> None:
    """In a failover, the probe can wait for the old primary."""
    store = FakeStore()
    store.faults.always = "hang"
    probe = make_probe(store)
    asyncio.get_running_loop().call_later(0.1, probe.record_response)

    with pytest.raises(UnavailableError):
        await probe.check()

    assert not probe.is_down


async def test_a_failed_probe_is_repeated_until_the_store_responds() -> None:
    """No circuit breaker delays the probes, and a healthy store gets no more of them."""
    store = FakeStore()
    store.faults.planned.extend("before" for _ in range(20))
    probe = make_probe(store)

    probe.record_failure()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(probe.run(), 6)

    assert not probe.is_down
    assert store.faults.calls["versions"] == 21


async def test_an_unconfirmed_cache_is_not_served_while_the_store_is_overloaded() -> None:
    """The staleness bound still applies."""
    cluster = FakeCluster(store=ChangeLogStore())
    await asyncio.sleep(1)
    await cluster.service.put("key", b"1", ack="stored")
    assert (await cluster.service.get("key")).cache == "hit"

    cluster.fail(store="full")
    await asyncio.sleep(cluster.settings.cache.max_staleness_s + 1)

    with pytest.raises(OverloadedError):
        await cluster.service.get("key")


@pytest.mark.parametrize(
    "write", [Write("key", HEAVY_VALUE), Write("key", HEAVY_VALUE, condition=ABSENT)], ids=["plain", "conditional"]
)
async def test_heavy_writes_alone_show_a_node_without_a_cache_that_the_store_is_down(write: Write) -> None:
    """Nothing else requests a probe there, and heavy writes use the circuit breaker only after a failed probe."""
    plugins = fake_plugins()
    flags = {"store": "fake", "cache.backend": "none"}
    async with open_node(resolve(plugins, environment={}, flags=flags), plugins) as node:
        faults = node.tiers["store"].backend.faults
        faults.always = "hang"
        for _ in range(9):
            await node.service.write([write])
        (result,) = await node.service.write([write])
        faults.heal()

    assert isinstance(result, CircuitOpenError)


async def test_a_failed_write_needs_no_probe_if_the_cache_is_shared() -> None:
    """The invalidator polls the store anyway."""
    cluster = FakeCluster(store=ChangeLogStore())
    cluster.store.unavailable_values.add(b"1")

    with pytest.raises(UnavailableError):
        await cluster.service.put("key", b"1", ack="stored")
    await asyncio.sleep(1)

    assert cluster.store.faults.calls["versions"] == 0


async def make_cluster_with_hung_store() -> FakeCluster:
    """Return a cluster whose store counts as down, and whose next probe hangs for more than a second from now."""
    settings = settings_with_deadline(3, history=HistorySettings(prefixes=("history/",)))
    cluster = FakeCluster(settings=settings, store=ChangeLogStore())
    await asyncio.sleep(1)
    await cluster.service.put("cached", b"1", ack="stored")

    cluster.fail(store="hang")
    await asyncio.sleep(settings.cache.max_staleness_s + 0.1)
    assert (await cluster.service.get("cached")).cache == "unconfirmed"
    return cluster


async def test_light_and_heavy_writes_of_one_batch_are_all_sent_while_the_store_counts_as_down() -> None:
    """They then share one batcher."""
    cluster = await make_cluster_with_hung_store()
    cluster.fail(store=None)
    writes = [Write("light", b"1", condition=ABSENT), Write("heavy", HEAVY_VALUE, condition=ABSENT)]

    results = await cluster.service.batch.write(writes)

    assert cluster.store.entries.keys() >= {"light", "heavy"}
    assert all(unwrap(result).stored for result in results)


async def test_a_stored_write_shows_that_the_store_is_back() -> None:
    """Reads compare the cache with the store again, although the probe still hangs."""
    cluster = await make_cluster_with_hung_store()
    cluster.fail(store=None)

    await cluster.service.put("key", b"1", ack="stored")

    assert (await cluster.service.get("cached")).cache == "stale"


@pytest.mark.parametrize("value", [b"1", HEAVY_VALUE], ids=["small", "heavy"])
async def test_batches_with_a_history_do_not_wait_for_each_other_while_the_store_is_down(value: bytes) -> None:
    """Their own batchers make one call at a time, so a call that hangs would delay all other batches."""
    cluster = await make_cluster_with_hung_store()
    write = cluster.service.batch.write
    hung = asyncio.create_task(write([Write("history/a", value), Write("history/b", value)]))
    await asyncio.sleep(0.1)
    cluster.fail(store=None)

    results = await write([Write("history/c", value), Write("history/d", value)])

    assert all(unwrap(result).stored for result in results)
    assert not hung.done()
    await hung


async def test_an_accepted_write_waits_only_briefly_for_a_store_that_is_down() -> None:
    """The cache is not trusted, so the node also sends the write to the store."""
    cluster = await make_cluster_with_hung_store()

    async with asyncio.timeout(0.2):
        await cluster.service.put("key", b"1", ack="accepted")


async def test_an_accepted_write_waits_for_a_slow_store_if_the_cache_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the store can make the write visible."""
    store = FakeStore()
    apply = store.apply

    async def apply_slowly(mutations: Sequence[Mutation]) -> object:
        await asyncio.sleep(0.5)
        return await apply(mutations)

    monkeypatch.setattr(store, "apply", apply_slowly)
    cluster = FakeCluster(store=store)
    cluster.fail(cache="before")

    await cluster.service.put("key", b"1", ack="accepted")

    assert "key" in store.entries


async def run_invalidator(store: FakeStore, probe: StoreProbe, cache: FakeCache, *, duration_s: float) -> Invalidator:
    """Run the invalidator of an untrusted cache for some time, and return the invalidator."""
    settings = make_settings()
    cache_tier = Tier[Any]("cache", cache, settings.cache)
    store_tier = Tier[Any]("store", store, settings.store)
    invalidator = Invalidator(settings.cache, cache_tier, store_tier, probe, Metrics())
    invalidator.distrust_cache()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(run_with_probe(invalidator, probe), duration_s)
    return invalidator


@pytest.mark.parametrize(("fault", "is_down"), [("before", True), (None, False)])
async def test_one_round_of_the_invalidator_shows_whether_the_store_is_down(fault: Fault | None, is_down: bool) -> None:
    """A failed round requests a probe at once, and a successful round needs no probe."""
    store = ChangeLogStore()
    store.faults.always = fault
    probe = make_probe(store)
    probe.is_down = not is_down

    await run_invalidator(store, probe, FakeCache(), duration_s=0.1)

    assert probe.is_down is is_down


@pytest.mark.parametrize(("fault", "consequence"), [("before", "may be outdated"), ("full", "reads need the store")])
async def test_the_invalidator_says_what_an_unconfirmed_cache_means_for_reads(fault: Fault, consequence: str) -> None:
    """The health check shows this text."""
    store = ChangeLogStore()
    store.faults.always = fault

    invalidator = await run_invalidator(store, make_probe(store), FakeCache(), duration_s=6)

    assert consequence in invalidator.problem


@pytest.mark.parametrize(("fault", "clears"), [("before", 0), (None, 1)])
async def test_the_cache_is_not_cleared_while_a_store_without_a_log_is_down(fault: Fault | None, clears: int) -> None:
    """Readers have only the cache then."""
    store, cache = FakeStore(), FakeCache()
    store.faults.always = fault

    await run_invalidator(store, make_probe(store), cache, duration_s=1)

    assert cache.faults.calls["clear"] == clears
