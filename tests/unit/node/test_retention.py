"""How long the store keeps tombstones and its log, with the default settings. Time is virtual."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.reports import SavedReport
from kvcore.backends.store import PurgeResult
from kvcore.config.settings import StoreSettings
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation, version_at
from kvcore.node.cluster.report import Report
from kvcore.node.metrics.families import Metrics
from kvcore.node.retention import Retention
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import Tuning
from kvcore_store_memory.store import MemoryStore
from tests.support.fake_cluster import make_settings
from tests.support.fakes import FakeQueue, loop_ms

MINUTE_S, HOUR_S, DAY_S = 60, 3600, 86_400


class StoreWithReports(MemoryStore):
    """Has the reports of other processes."""

    capabilities = MemoryStore.capabilities | {Capability.REPORTS}
    saved: Sequence[bytes] = ()

    async def reports(self) -> Sequence[SavedReport]:
        return [SavedReport(data, 0) for data in self.saved]


@asynccontextmanager
async def running(
    store: MemoryStore, queue: FakeQueue | None = None, *, interval_s: float = 10, changes: int = 1_000_000
) -> AsyncIterator[Retention]:
    """Run the purge. A long interval makes days pass quickly."""
    settings = make_settings(store=StoreSettings(backend="fake", retention_changes=changes))
    clock = asyncio.get_running_loop().time
    tiers: dict[Any, Tier[Any]] = {"store": Tier("store", store, settings.store, clock=clock)}
    if queue is not None:
        tiers["queue"] = Tier("queue", queue, settings.queue, clock=clock)
    tuning = Tuning(purge_interval_s=interval_s, trim_interval_s=interval_s)
    retention = Retention(settings, tiers=tiers, metrics=Metrics(), tuning=tuning, now_ms=loop_ms)
    task = asyncio.gather(retention.run_trims(), retention.run_purges(), return_exceptions=True)
    try:
        yield retention
    finally:
        task.cancel()
        await asyncio.wait([task])


async def delete(store: MemoryStore, *keys: str) -> None:
    """Write tombstones now."""
    await store.apply([Mutation(key, Entry(version_at(loop_ms()))) for key in keys])


async def is_kept_after(store: MemoryStore, key: str, wait_s: float) -> bool:
    """Return True if the store has the tombstone of a key after some time."""
    await asyncio.sleep(wait_s)
    return list(await store.get([key])) != [None]


async def test_a_quiet_store_keeps_a_day() -> None:
    """The log goes too, except for its last record."""
    store = MemoryStore(now_ms=loop_ms)
    async with running(store, interval_s=10 * MINUTE_S):
        for key in "abc":
            await delete(store, key)
        assert await is_kept_after(store, "a", DAY_S - HOUR_S)
        assert len(store._log) == 3
        assert not await is_kept_after(store, "a", 2 * HOUR_S)
        assert len(store._log) == 1


@pytest.mark.parametrize(("per_minute", "minutes"), [(50, 20), (500, 10)])
@pytest.mark.parametrize("has_queue", [False, True])
async def test_a_busy_store_keeps_a_number_of_changes(per_minute: int, minutes: int, has_queue: bool) -> None:
    """It keeps 10 minutes in any case."""
    store = MemoryStore(now_ms=loop_ms)
    async with running(store, FakeQueue() if has_queue else None, changes=1000) as retention:
        for minute in range(40):
            await delete(store, *(f"{minute}/{n}" for n in range(per_minute)))
            await asyncio.sleep(MINUTE_S)
        assert minutes - 1 <= len(store._entries) / per_minute <= minutes + 1
        assert minutes - 1 <= len(store._log) <= minutes + 1
        assert not retention.problem


@pytest.mark.parametrize("state", ["down", "behind"])
async def test_a_queue_holds_the_purge_for_up_to_a_week(state: str) -> None:
    """The node says so."""
    store, queue = MemoryStore(now_ms=loop_ms), FakeQueue()
    if state == "down":
        queue.faults.always = "before"
    else:
        await queue.publish("writes", [Mutation("queued", Entry(version_at(loop_ms()), b"1"))])
    async with running(store, queue, interval_s=HOUR_S) as retention:
        await delete(store, "a")
        assert await is_kept_after(store, "a", 6.9 * DAY_S)
        assert "the queue has been down or behind" in retention.problem
        assert not await is_kept_after(store, "a", 0.3 * DAY_S)

        await delete(store, "b")
        assert await is_kept_after(store, "b", 2 * DAY_S)
        queue.faults.heal()
        queue.waiting["writes"].clear()
        assert not await is_kept_after(store, "b", 4 * HOUR_S)


async def test_the_warning_comes_after_ten_minutes_and_ends_with_the_backlog() -> None:
    """A worker that is stuck holds its messages, so none is waiting."""
    store, queue = MemoryStore(now_ms=loop_ms), FakeQueue()
    async with running(store, queue) as retention:
        await asyncio.sleep(HOUR_S)
        await queue.publish("writes", [Mutation("queued", Entry(version_at(loop_ms()), b"1"))])
        async with queue.consume("writes", 10) as deliveries:
            await anext(deliveries)
            await asyncio.sleep(7 * MINUTE_S)
            assert "queue" not in retention.problem
            await asyncio.sleep(10 * MINUTE_S)
            assert "queue" in retention.problem
        queue.waiting["writes"].clear()
        await asyncio.sleep(5 * MINUTE_S)
        assert not retention.problem


@pytest.mark.parametrize(("minutes", "warns"), [(8, False), (11, True)])
async def test_the_warning_counts_only_the_outage(minutes: int, warns: bool) -> None:
    """The purge stays some minutes behind even a healthy queue. That margin must not make the node look degraded."""
    store, queue = MemoryStore(now_ms=loop_ms), FakeQueue()
    async with running(store, queue) as retention:
        await asyncio.sleep(10 * MINUTE_S)

        queue.faults.always = "before"
        await asyncio.sleep(minutes * MINUTE_S)
        assert bool(retention.problem) == warns

        queue.faults.heal()
        await asyncio.sleep(20)
        assert not retention.problem


async def test_a_stuck_write_from_the_future_does_not_look_like_progress() -> None:
    """The clock of its node was ahead. An older write waits behind it."""
    store, queue = MemoryStore(now_ms=loop_ms), FakeQueue()
    for ahead_s in (DAY_S, 0):
        await queue.publish("writes", [Mutation("queued", Entry(version_at(int(loop_ms() + 1000 * ahead_s)), b"1"))])
    async with queue.consume("writes", 1) as deliveries:
        await anext(deliveries)
        async with running(store, queue, changes=1):
            for key in "abc":
                await delete(store, key)
                await asyncio.sleep(MINUTE_S)
            assert await is_kept_after(store, "a", HOUR_S)


async def test_a_queue_that_is_always_a_little_behind_does_not_hold_the_purge() -> None:
    """Some writes are waiting whenever the node looks."""
    store, queue = MemoryStore(now_ms=loop_ms), FakeQueue()

    async def publish() -> None:
        await queue.publish("writes", [Mutation("queued", Entry(version_at(loop_ms()), b"1"))])

    async with running(store, queue, changes=1) as retention, queue.consume("writes", 1) as deliveries:
        await publish()
        for number in range(60):
            await delete(store, str(number))
            await publish()
            delivery = await anext(deliveries)
            await asyncio.sleep(MINUTE_S / 2)
            await delivery.settle([ApplyResult(ApplyStatus.APPLIED)])
        assert 19 <= len(store._entries) <= 21
        assert not retention.problem


async def test_a_record_from_the_future_does_not_stop_the_trim() -> None:
    """The clock was a week ahead for one write."""
    ahead_ms = 7 * DAY_S * 1000
    store = MemoryStore(now_ms=lambda: loop_ms() + ahead_ms)
    await delete(store, "first")
    await delete(store, "second")
    ahead_ms = 0
    async with running(store, changes=1):
        for key in "abcd":
            await delete(store, key)
            await asyncio.sleep(MINUTE_S)
        assert not await is_kept_after(store, "a", 11 * MINUTE_S)


async def test_a_node_without_a_queue_leaves_the_purge_to_one_that_has_it() -> None:
    """It cannot know what is still queued. A damaged report does not count."""
    store = StoreWithReports(now_ms=loop_ms)
    report = Report(id="1", role="node", host="", address="", version="", status="healthy", uptime_s=1, has_queue=True)
    store.saved = [b"damaged", msgspec.json.encode(report)]
    async with running(store, interval_s=HOUR_S):
        await delete(store, "a")
        assert await is_kept_after(store, "a", 2 * DAY_S)
        store.saved = [b"damaged"]
        assert not await is_kept_after(store, "a", 3 * HOUR_S)


async def test_a_purge_removes_limited_batches() -> None:
    """Each call says whether more is left."""
    store = MemoryStore(now_ms=loop_ms)
    async with running(store, interval_s=DAY_S) as retention:
        await asyncio.sleep(1)
        await store.apply([Mutation(str(n), Entry(version_at(1))) for n in range(2500)])
        results = [await retention.purge() for _ in range(3)]
    assert results == [PurgeResult(1000, more=True), PurgeResult(1000, more=True), PurgeResult(500, more=False)]
