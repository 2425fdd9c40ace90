"""The invalidators keep up with heavy writing at a distance, and share the work. All waits take virtual time."""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from kvcore.backends.cache import RefreshRequest
from kvcore.backends.changelog import ChangeRecord, RecordId
from kvcore.model import version_at
from kvcore.node.cache.invalidator import Invalidator, round_interval_s
from kvcore.node.changes.log import ReadLimits
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.store_probe import StoreProbe
from kvcore.node.tiers.tier import Tier
from kvcore_store_memory.store import MemoryStore
from tests.support.fake_cluster import make_settings, run_with_probe
from tests.support.fakes import FakeCache, loop_ms


class Distant:
    """A backend whose calls take time. `counts` has its calls, and the records that were fetched."""

    def __init__(self, backend: Any, counts: Counter[str], round_trip_s: float, bytes_per_s: float = math.inf) -> None:
        self.capabilities = backend.capabilities
        self._backend, self._counts = backend, counts
        self._round_trip_s, self._bytes_per_s = round_trip_s, bytes_per_s

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any) -> Any:
            self._counts[name] += 1
            await asyncio.sleep(self._round_trip_s)
            return await getattr(self._backend, name)(*arguments)

        return call

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord]:
        records: Sequence[ChangeRecord] = await self._backend.log_records(ids)
        self._counts["records"] += len(records)
        size_bytes = sum(sum(map(len, record)) for record in records)
        await asyncio.sleep(self._round_trip_s + size_bytes / self._bytes_per_s)
        return records

    async def refresh(self, requests: Sequence[RefreshRequest]) -> Sequence[bool]:
        await asyncio.sleep(self._round_trip_s * math.ceil(len(requests) / 256))  # as the plugin for Redis does
        self._counts["refreshed keys"] += len(requests)
        return [False] * len(requests)


class Cluster:
    """Invalidators on one store and one cache."""

    def __init__(self) -> None:
        self.store, self.cache = MemoryStore(now_ms=loop_ms), FakeCache()
        self.counts: Counter[str] = Counter()
        self.tasks: dict[Invalidator, asyncio.Task[None]] = {}
        self._numbers = itertools.count()

    async def start(self, *, store_s: float = 0.02, cache_s: float = 0.001, bytes_per_s: float = math.inf) -> None:
        """Start an invalidator with these round trips."""
        settings = make_settings()
        cache = Tier[Any]("cache", Distant(self.cache, self.counts, cache_s), settings.cache)
        store = Tier[Any]("store", Distant(self.store, self.counts, store_s, bytes_per_s), settings.store)
        store_probe = StoreProbe(store, interval_s=round_interval_s(settings.cache))
        invalidator = Invalidator(settings.cache, cache, store, store_probe, Metrics())
        self.tasks[invalidator] = asyncio.create_task(run_with_probe(invalidator, store_probe))
        await invalidator.started.wait()
        self.counts.clear()

    def write(self, records: int = 1, keys: int = 1, key_bytes: int = 8) -> None:
        """Add records to the log."""
        version = version_at(loop_ms())
        for _ in range(records):
            self.store._append({str(next(self._numbers)).ljust(key_bytes): version for _ in range(keys)})

    async def watch_lag_s(self, duration_s: float) -> float:
        """Return the highest lag of any invalidator during the next seconds."""
        lags_s = []
        for _ in range(round(10 * duration_s)):
            await asyncio.sleep(0.1)
            lags_s += [invalidator.lag_s() for invalidator in self.tasks]
        return max(lags_s)


@pytest.mark.parametrize("processes", [3, 12])
@pytest.mark.parametrize("pause_s", [0.1, 2])
async def test_each_record_is_fetched_once(processes: int, pause_s: float) -> None:
    """That holds for steady and for rare writes, once the first write has shown who repairs."""
    cluster = Cluster()
    for _ in range(processes):
        await cluster.start()
    cluster.write()
    await asyncio.sleep(1)
    cluster.counts.clear()

    for _ in range(records := round(6 / pause_s)):
        cluster.write()
        assert await cluster.watch_lag_s(pause_s) < 1.5
    await asyncio.sleep(1)
    assert cluster.counts["records"] == records


@pytest.mark.parametrize(
    ("burst", "distance"),
    [
        pytest.param((200, 80, 400), {}, id="import"),
        pytest.param((100, 4, 65_000), {}, id="long keys"),
        pytest.param((8000, 1, 8), {"store_s": 0.1}, id="single writes"),
        pytest.param((30, 1000, 8), {"cache_s": 0.05}, id="deletions or expiries, and a distant cache"),
        pytest.param((1, 10_000, 8), {"cache_s": 0.05}, id="one large record, and a distant cache"),
    ],
)
async def test_a_burst_leaves_the_cache_trusted(burst: tuple[int, int, int], distance: dict[str, float]) -> None:
    """All processes stay well within the staleness bound, every key is refreshed, and nobody clears the cache."""
    cluster = Cluster()
    for _ in range(3):
        await cluster.start(**distance)
    records, keys, _ = burst

    cluster.write(*burst)
    assert await cluster.watch_lag_s(5) < 3
    assert cluster.counts["refreshed keys"] >= records * keys
    assert cluster.counts["clear"] == 0


async def test_steps_shrink_until_they_fit_through_a_slow_link() -> None:
    """A full step would miss its deadline for ever."""
    cluster = Cluster()
    await cluster.start(bytes_per_s=1.5e6)
    cluster.write(80, key_bytes=65_000)
    await asyncio.sleep(10)
    assert await cluster.watch_lag_s(1) < 1
    assert cluster.counts["clear"] == 0


@pytest.mark.parametrize("has_faster_process", [True, False])
async def test_a_repairer_that_falls_behind(has_faster_process: bool) -> None:
    """A faster process takes over, although the checkpoint moves. Without such a process, the cache is cleared."""
    cluster = Cluster()
    if has_faster_process:
        await cluster.start()
    await cluster.start(store_s=0.001, bytes_per_s=5e6)
    *_, slow = cluster.tasks
    for invalidator in cluster.tasks:
        invalidator._turn.is_mine = invalidator is slow

    cluster.write(950, key_bytes=65_000)
    lag_s = await cluster.watch_lag_s(13)
    assert (lag_s < 5) == has_faster_process
    assert cluster.counts["clear"] == (0 if has_faster_process else 1)
    assert slow.trusts_cache()


async def test_a_backlog_is_cleared_once_although_clearing_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checkpoint stands still while the cache is cleared, so other processes take steps meanwhile."""
    monkeypatch.setattr("kvcore.node.cache.invalidator._STEP_LIMITS", ReadLimits(records=1, key_bytes=1000, keys=100))
    cluster = Cluster()
    for _ in range(3):
        await cluster.start()
    monkeypatch.setattr(cluster.cache, "clear", lambda: asyncio.sleep(2))

    cluster.write(1000)
    assert await cluster.watch_lag_s(30) < 16
    assert cluster.counts["clear"] == 1
