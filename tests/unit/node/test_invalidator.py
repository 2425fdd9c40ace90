"""The cache follows the store, whatever a writer could not tell it."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from kvcore.backends.queue import Channel
from kvcore.errors import OverloadedError, RejectedByStoreError, UnavailableError
from kvcore.model import Entry, Mutation, version_at
from kvcore.node.metrics.families import Metrics
from tests.support.fake_cluster import FakeCluster, SingleKeyService, settings_with_deadline, write_status
from tests.support.fake_plugins import PrivateCache
from tests.support.fakes import ChangeLogStore, FakeCache, FakeStore, Fault, loop_ms

# All waits in this file take virtual time.


async def read(node: SingleKeyService, key: str = "key") -> tuple[bytes | None, str]:
    """Return the value that a node reads, and how it used the cache."""
    result = await node.get(key)
    return None if result.entry is None else result.entry.value, result.cache


async def make_cached_cluster(store: FakeStore | None = None, *, deadline_s: float = 0.8) -> FakeCluster:
    """Return a cluster whose cache is confirmed, and has "key" and "other"."""
    cluster = FakeCluster(settings=settings_with_deadline(deadline_s), store=store or ChangeLogStore())
    await asyncio.sleep(1)
    for key in ("key", "other"):
        await cluster.service.put(key, b"old", ack="stored")
    await asyncio.sleep(1)
    assert await read(cluster.service) == (b"old", "hit")
    return cluster


async def write_to_store_only(cluster: FakeCluster) -> None:
    """Write as a node does that crashes before it updates the cache."""
    await cluster.store.apply([Mutation("key", Entry(version_at(loop_ms()), b"new"))])


async def test_a_missed_write_is_repaired_within_a_second() -> None:
    """Any node does it, counts it, and leaves the other keys alone."""
    cluster, metrics = await make_cached_cluster(), Metrics()
    cluster.invalidators[0].cancel()
    cluster.node(metrics=metrics)
    await asyncio.sleep(1)
    await write_to_store_only(cluster)
    await asyncio.sleep(0.6)
    assert [await read(cluster.service, key) for key in ("key", "other")] == [(b"new", "miss"), (b"old", "hit")]
    assert metrics.registry.get_sample_value("kvcore_cache_repairs_total") == 1
    assert 0 < (metrics.registry.get_sample_value("kvcore_cache_invalidation_lag_seconds") or 0) < 0.6


async def test_a_node_checks_an_unconfirmed_cache_with_the_store() -> None:
    """It serves neither a stale entry, nor less than an accepted one."""
    cluster = await make_cached_cluster()
    await cluster.service.put("other", b"accepted")
    cluster.invalidators[0].cancel()
    await write_to_store_only(cluster)
    await asyncio.sleep(cluster.settings.cache.max_staleness_s)
    assert [await read(cluster.service, key) for key in ("key", "other")] == [(b"new", "stale"), (b"accepted", "stale")]
    cluster.fail(store="full")
    with pytest.raises(OverloadedError):  # a busy store is not down
        await read(cluster.service)


@pytest.mark.parametrize("fault", ["before", "hang"])
async def test_the_cache_is_served_and_marked_while_the_store_is_down(fault: Fault) -> None:
    """Such reads do not wait for the store."""
    cluster = await make_cached_cluster()
    cluster.fail(store=fault)
    await asyncio.sleep(cluster.settings.cache.max_staleness_s)
    started_ms = loop_ms()
    assert await read(cluster.service) == (b"old", "unconfirmed")
    assert loop_ms() == started_ms
    cluster.heal()
    await asyncio.sleep(2)
    assert await read(cluster.service) == (b"old", "hit")


async def test_cached_reads_never_wait_when_a_store_with_a_long_deadline_begins_to_hang() -> None:
    """The node must know of the hang before its trust in the cache ends."""
    cluster = await make_cached_cluster(deadline_s=3)
    cluster.fail(store="hang")

    for _ in range(120):
        async with asyncio.timeout(0.01):
            assert (await read(cluster.service))[0] == b"old"
        await asyncio.sleep(0.1)


async def test_an_accepted_write_is_visible_if_the_store_is_back_before_the_probe_ends() -> None:
    """As in a failover, new calls work while the old calls still hang. The cache cannot show the write."""
    cluster = await make_cached_cluster(deadline_s=3)
    cluster.fail(store="hang")
    await asyncio.sleep(5)

    cluster.fail(store=None, cache="before")
    await cluster.service.put("key", b"new", ack="accepted")

    assert (await read(cluster.service))[0] == b"new"


@pytest.mark.parametrize("failing_call", ["checkpoint", "log_watermarks", "log_records"])
async def test_a_store_that_responds_within_its_deadline_is_never_down(
    failing_call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every round times out in the cache or in the log, so only the slow store can keep the staleness bound."""
    cluster = await make_cached_cluster(deadline_s=3)
    cluster.invalidators[0].cancel()
    await write_to_store_only(cluster)
    versions = cluster.store.versions

    async def read_versions_slowly(keys: Sequence[str]) -> object:
        await asyncio.sleep(2.9)
        return await versions(keys)

    monkeypatch.setattr(cluster.store, "versions", read_versions_slowly)
    backend = cluster.cache if failing_call == "checkpoint" else cluster.store
    monkeypatch.setattr(backend, failing_call, lambda *_: asyncio.sleep(60))
    node = cluster.node()

    for _ in range(20):
        assert await read(node) == (b"new", "stale")


@pytest.mark.parametrize("event", ["checkpoint lost", "checkpoint damaged", "failover", "restore"])
async def test_the_cache_is_cleared_if_the_log_does_not_have_its_checkpoint(event: str) -> None:
    """It is cleared once, and used again afterwards."""
    store = ChangeLogStore()
    cluster = await make_cached_cluster(store)
    cluster.cache.faults.calls.clear()
    del store.entries["key"]
    if event == "failover":
        store.epoch += 1
    elif event == "restore":
        store.history.clear()
    else:
        cluster.cache.saved_checkpoint = "" if event == "checkpoint lost" else "?"
    await asyncio.sleep(1)
    assert [await read(cluster.service) for _ in range(2)] == [(None, "miss"), (None, "hit")]
    assert cluster.cache.faults.calls["clear"] == 1


@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_cleared_cache_keeps_only_the_pins_that_the_store_lacks(is_purged: bool) -> None:
    """The cache has missed that a worker stored a write, and that its key was deleted afterwards."""
    store = ChangeLogStore()
    cluster = await make_cached_cluster(store)
    for key in ("key", "other"):
        await cluster.service.put(key, b"accepted")

    deleted = version_at(loop_ms() + 1)
    if is_purged:
        del store.entries["key"]
        store.purge_horizon = deleted
    else:
        store.entries["key"] = Entry(deleted)
    store.epoch += 1
    await asyncio.sleep(1)

    assert [await read(cluster.service, key) for key in ("key", "other")] == [(None, "miss"), (b"accepted", "hit")]


@pytest.mark.parametrize("fault", ["before", "after", "hang"])
async def test_old_values_do_not_return_with_the_cache(fault: Fault) -> None:
    """The node that wrote reads what is new at once, and the others soon."""
    cluster = await make_cached_cluster()
    other = cluster.node()
    cluster.fail(cache=fault)
    assert await write_status(cluster.service.delete("key", ack="stored")) == "stored"
    await asyncio.sleep(1)
    cluster.heal()
    assert (await read(cluster.service))[0] is None
    await asyncio.sleep(0.6)
    assert (await read(other))[0] is None


async def test_a_private_cache_needs_the_log_only_after_a_write_without_a_response() -> None:
    """The store may commit such a write much later."""
    cluster = FakeCluster(with_queue=False, store=ChangeLogStore())
    cluster.invalidators[0].cancel()
    node = cluster.node(cache=PrivateCache())
    await node.put("key", b"old")
    await asyncio.sleep(10)
    assert await read(node) == (b"old", "hit")
    assert cluster.store.faults.calls["log_watermarks"] == 0
    cluster.store.faults.planned.append("hang")
    assert await write_status(node.put("key", b"new")) == "unknown"
    await asyncio.sleep(60)
    assert [await read(node) for _ in range(2)][1] == (b"old", "hit")
    await write_to_store_only(cluster)
    await asyncio.sleep(0.6)
    assert (await read(node))[0] == b"new"


async def test_a_worker_without_the_cache_leaves_its_refreshes_to_others() -> None:
    """A rejected write is not in the change log, so its refresh goes through the queue. Applied writes need none."""
    cluster, unreachable, metrics = await make_cached_cluster(), FakeCache(), Metrics()
    unreachable.faults.always = "hang"
    cluster.store.rejected_values.add(b"poison")
    await cluster.service.put("key", b"poison")
    await cluster.service.put("other", b"new")
    async with cluster.run_worker(metrics=metrics, **cluster._tiers(cache=unreachable)):
        await asyncio.sleep(10)
        assert metrics.registry.get_sample_value("kvcore_refreshes_deferred_total") == 1
        async with cluster.run_worker():
            await asyncio.sleep(0.1)
            assert (await read(cluster.service))[0] == b"old"


async def test_calls_that_reach_the_cache_late_bring_nothing_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """The network delays a writer's lease request and refresh until the key was deleted."""
    cluster, slow_cache = await make_cached_cluster(), FakeCache()
    delayed_calls: list[tuple[str, Any]] = []

    async def delay(name: str, items: Any) -> None:
        delayed_calls.append((name, items))
        raise UnavailableError("no response")

    for name in ("reserve", "refresh"):
        monkeypatch.setattr(slow_cache, name, partial(delay, name))
    await cluster.node(cache=slow_cache).put("new", b"value", ack="stored")
    await cluster.service.delete("new", ack="stored")
    await asyncio.sleep(1)
    cluster.cache.slots.clear()
    for name, items in delayed_calls[:2]:
        await getattr(cluster.cache, name)(items)
    assert (await read(cluster.service, "new"))[0] is None


async def test_a_write_that_is_rejected_before_its_install_is_not_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing would remove it from the cache afterwards."""
    cluster = await make_cached_cluster()
    cluster.store.rejected_values.add(b"poison")
    publish = cluster.queue.publish

    async def confirm_late(channel: Channel, mutations: Sequence[Mutation]) -> None:
        await publish(channel, mutations)
        await cluster.wait_until_drained()
        await read(cluster.service)

    monkeypatch.setattr(cluster.queue, "publish", confirm_late)
    async with cluster.run_worker():
        with pytest.raises(RejectedByStoreError):  # the cache refuses the write, so the node asks the store
            await cluster.node().put("key", b"poison")
    assert (await read(cluster.service))[0] == b"old"
