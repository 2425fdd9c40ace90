"""The cache follows the store, whatever a writer could not tell it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from kvcore.backends import Channel
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.model import Entry, Mutation, version_at
from kvcore.node.metrics import Metrics
from tests.unit.core.fakes import FakeCache, FakeStore, Fault, LoggingStore, loop_ms
from tests.unit.core.given_plugins import PrivateCache
from tests.unit.core.stage import OneByOne, Stage, fate_of

# All waits in this file take virtual time.


async def read(node: OneByOne, key: str = "key") -> tuple[bytes | None, str]:
    """Return the value that a node reads, and how it used the cache."""
    found = await node.get(key)
    return None if found.entry is None else found.entry.value, found.cache


async def cached_stage(store: FakeStore | None = None) -> Stage:
    """Return a stage whose cache is confirmed, and has "key" and "other"."""
    stage = Stage(store=store or LoggingStore())
    await asyncio.sleep(1)
    for key in ("key", "other"):
        await stage.service.put(key, b"old", ack="stored")
    await asyncio.sleep(1)
    assert await read(stage.service) == (b"old", "hit")
    return stage


async def store_only(stage: Stage) -> None:
    """Write as a node does that crashes before it updates the cache."""
    await stage.store.apply([Mutation("key", Entry(version_at(loop_ms()), b"new"))])


async def test_a_missed_write_is_repaired_within_a_second() -> None:
    """Any node does it, counts it, and leaves the other keys alone."""
    stage, metrics = await cached_stage(), Metrics()
    stage.invalidators[0].cancel()
    stage.node(metrics=metrics)
    await asyncio.sleep(1)
    await store_only(stage)
    await asyncio.sleep(0.6)
    assert [await read(stage.service, key) for key in ("key", "other")] == [(b"new", "miss"), (b"old", "hit")]
    assert metrics.registry.get_sample_value("kvcore_cache_repairs_total") == 1
    assert 0 < (metrics.registry.get_sample_value("kvcore_cache_invalidation_lag_seconds") or 0) < 0.6


async def test_a_node_checks_an_unconfirmed_cache_with_the_store() -> None:
    """It serves neither a stale entry, nor less than an accepted one."""
    stage = await cached_stage()
    await stage.service.put("other", b"accepted")
    stage.invalidators[0].cancel()
    await store_only(stage)
    await asyncio.sleep(stage.settings.cache.max_staleness_s)
    assert [await read(stage.service, key) for key in ("key", "other")] == [(b"new", "stale"), (b"accepted", "stale")]
    stage.fail(store="full")
    with pytest.raises(OverloadedError):  # a busy store is not down
        await read(stage.service)


@pytest.mark.parametrize("way", ["before", "hang"])
async def test_the_cache_is_served_and_marked_while_the_store_is_down(way: Fault) -> None:
    """Such reads do not wait for the store."""
    stage = await cached_stage()
    stage.fail(store=way)
    await asyncio.sleep(stage.settings.cache.max_staleness_s)
    began_ms = loop_ms()
    assert await read(stage.service) == (b"old", "unconfirmed")
    assert loop_ms() == began_ms
    stage.heal()
    await asyncio.sleep(2)
    assert await read(stage.service) == (b"old", "hit")


@pytest.mark.parametrize("event", ["checkpoint lost", "checkpoint damaged", "failover", "restore"])
async def test_the_cache_is_cleared_if_the_log_does_not_have_its_checkpoint(event: str) -> None:
    """It is cleared once, and used again afterwards."""
    store = LoggingStore()
    stage = await cached_stage(store)
    stage.cache.faults.calls.clear()
    del store.entries["key"]
    if event == "failover":
        store.epoch += 1
    elif event == "restore":
        store.history.clear()
    else:
        stage.cache.saved = "" if event == "checkpoint lost" else "?"
    await asyncio.sleep(1)
    assert [await read(stage.service) for _ in range(2)] == [(None, "miss"), (None, "hit")]
    assert stage.cache.faults.calls["clear"] == 1


@pytest.mark.parametrize("store", [FakeStore, LoggingStore])
@pytest.mark.parametrize("way", ["before", "after", "hang"])
async def test_old_values_do_not_return_with_the_cache(way: Fault, store: type[FakeStore]) -> None:
    """The node that wrote reads what is new at once, and the others soon, also without a change log."""
    stage = await cached_stage(store())
    other = stage.node()
    stage.fail(cache=way)
    assert await fate_of(stage.service.delete("key", ack="stored")) == "stored"
    await asyncio.sleep(1)
    stage.heal()
    assert (await read(stage.service))[0] is None
    await asyncio.sleep(0.6)
    assert (await read(other))[0] is None


async def test_a_private_cache_needs_the_log_only_after_a_write_without_a_response() -> None:
    """The store may commit such a write much later."""
    stage = Stage(with_queue=False, store=LoggingStore())
    stage.invalidators[0].cancel()
    node = stage.node(cache=PrivateCache())
    await node.put("key", b"old")
    await asyncio.sleep(10)
    assert (await read(node), stage.store.faults.calls["log_ends"]) == ((b"old", "hit"), 0)
    stage.store.faults.planned.append("hang")
    assert await fate_of(node.put("key", b"new")) == "unknown"
    await asyncio.sleep(60)
    assert [await read(node) for _ in range(2)][1] == (b"old", "hit")
    await store_only(stage)
    await asyncio.sleep(0.6)
    assert (await read(node))[0] == b"new"


async def test_a_worker_without_the_cache_leaves_its_refreshes_to_others() -> None:
    """A rejected write is not in the change log, so its refresh goes through the queue. Applied writes need none."""
    stage, unreachable, metrics = await cached_stage(), FakeCache(), Metrics()
    unreachable.faults.always = "hang"
    stage.store.poison.add(b"poison")
    await stage.service.put("key", b"poison")
    await stage.service.put("other", b"new")
    async with stage.working(metrics=metrics, **stage._tiers(cache=unreachable)):
        await asyncio.sleep(10)
        assert metrics.registry.get_sample_value("kvcore_refreshes_put_off_total") == 1
        async with stage.working():
            await asyncio.sleep(0.1)
            assert (await read(stage.service))[0] == b"old"


async def test_calls_that_reach_the_cache_late_bring_nothing_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """A link holds a writer's lease request and refresh until the key was deleted."""
    stage, link = await cached_stage(), FakeCache()
    held: list[tuple[str, Any]] = []

    async def hold(name: str, items: Any) -> None:
        held.append((name, items))
        raise UnavailableError("no response")

    for name in ("reserve", "refresh"):
        monkeypatch.setattr(link, name, partial(hold, name))
    await stage.node(cache=link).put("new", b"value", ack="stored")
    await stage.service.delete("new", ack="stored")
    await asyncio.sleep(1)
    stage.cache.slots.clear()
    for name, items in held[:2]:
        await getattr(stage.cache, name)(items)
    assert (await read(stage.service, "new"))[0] is None


async def test_a_write_that_is_rejected_before_its_install_is_not_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing would remove it from the cache afterwards."""
    stage = await cached_stage()
    stage.store.poison.add(b"poison")
    publish = stage.queue.publish

    async def confirm_late(channel: Channel, mutations: Sequence[Mutation]) -> None:
        await publish(channel, mutations)
        await stage.drained()
        await read(stage.service)

    monkeypatch.setattr(stage.queue, "publish", confirm_late)
    async with stage.working():
        await stage.node().put("key", b"poison")
    assert (await read(stage.service))[0] == b"old"
