"""Nodes and workers of the product on fake tiers, without a server."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from kvcore.backends.operations import ReadResult, Write, WriteResult
from kvcore.config.settings import CacheSettings, LimitSettings, QueueSettings, Settings, StoreSettings, WorkerSettings
from kvcore.errors import KvcoreError, UnavailableError, unwrap
from kvcore.model import Ack, Entry
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.cache.invalidator import Invalidator
from kvcore.node.clock import HybridClock
from kvcore.node.metrics.families import Metrics
from kvcore.node.service import KeyValueService
from kvcore.node.tiers.store_probe import StoreProbe
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import TUNING, Tuning
from kvcore.node.worker import Worker
from kvcore.node.writes.requests import RestoreStatus
from tests.support.fakes import FakeCache, FakeQueue, FakeStore, Fault, loop_ms


def make_settings(**overrides: Any) -> Settings:
    """Return the default settings of a node on fakes, with changes."""
    defaults: dict[str, Any] = {
        "cache": CacheSettings(backend="fake"),
        "queue": QueueSettings(backend="fake"),
        "store": StoreSettings(backend="fake"),
        "worker": WorkerSettings(deadline_s=1.0),
    }
    return Settings(**(defaults | overrides))


async def run_with_probe(invalidator: Invalidator, probe: StoreProbe) -> None:
    """Run an invalidator and the probe that it uses, until cancelled."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(probe.run())
        await invalidator.run()


def settings_with_deadline(deadline_s: float, **overrides: Any) -> Settings:
    """Return settings with this `store.deadline_s`, and with the deadlines of requests that follow from it."""
    limits = LimitSettings(read_deadline_s=2.5 * deadline_s, write_deadline_s=2.5 * deadline_s)
    return make_settings(store=StoreSettings(backend="fake", deadline_s=deadline_s), limits=limits, **overrides)


class SingleKeyService:
    """A service with calls for a single key, which raise its error."""

    def __init__(self, service: KeyValueService) -> None:
        self.batch = service

    async def get(self, key: str, **options: Any) -> ReadResult:
        """Read a key."""
        return _unwrap_single(await self.batch.read([key], **options))

    async def put(self, key: str, value: bytes, *, ack: Ack | None = None, **fields: Any) -> WriteResult:
        """Write a key."""
        return _unwrap_single(await self.batch.write([Write(key, value, **fields)], ack=ack))

    async def delete(self, key: str, *, ack: Ack | None = None, **fields: Any) -> WriteResult:
        """Delete a key."""
        return _unwrap_single(await self.batch.write([Write(key, **fields)], ack=ack))

    async def restore(self, key: str, entry: Entry) -> RestoreStatus:
        """Restore a key."""
        return _unwrap_single(await self.batch.restore({key: entry}))


def _unwrap_single[T](results: Sequence[T | KvcoreError]) -> T:
    (result,) = results
    return unwrap(result)


class FakeCluster:
    """Three fake tiers, and the nodes and workers on them, each with its own circuit breakers."""

    def __init__(
        self,
        *,
        with_queue: bool = True,
        settings: Settings | None = None,
        tuning: Tuning = TUNING,
        store: FakeStore | None = None,
    ) -> None:
        self.settings = settings or make_settings()
        self.tuning = msgspec.structs.replace(tuning, ttl_jitter=0)
        self.cache = FakeCache()
        self.queue = FakeQueue()
        self.store = store or FakeStore()
        self.invalidators: list[asyncio.Task[None]] = []
        """The tasks that run the invalidator and the probe of each node. They end with the event loop."""
        self.with_queue = with_queue
        self.service = self.node()

    def node(self, *, ahead_ms: int = 0, metrics: Metrics | None = None, **backends: Any) -> SingleKeyService:
        """Return another node, whose wall clock may be ahead."""
        clock = HybridClock(max_ahead_ms=60_000, now_ms=lambda: loop_ms() + ahead_ms)
        tiers = self._tiers(**backends)
        if not self.with_queue:
            tiers["queue"] = None
        metrics = metrics or Metrics()
        cache = tiers["cache"] = self._coordinator(tiers, metrics, clock.tag)
        self.invalidators.append(asyncio.create_task(run_with_probe(cache.invalidator, cache.store_probe)))
        return SingleKeyService(KeyValueService(self.settings, clock=clock, metrics=metrics, **tiers))

    def node_without_queue(self) -> SingleKeyService:
        """Return a node that cannot wait for the workers, so it misses a queued write that the cache has lost."""
        with_queue, self.with_queue = self.with_queue, False
        node = self.node()
        self.with_queue = with_queue
        return node

    def worker(self, **overrides: Any) -> Worker:
        """Return a worker that is not running."""
        arguments: dict[str, Any] = {"metrics": Metrics(), "tuning": self.tuning} | self._tiers() | overrides
        arguments["cache"] = self._coordinator(arguments, arguments["metrics"], "worker")
        return Worker(self.settings, clock=HybridClock(max_ahead_ms=60_000, now_ms=loop_ms), **arguments)

    def _coordinator(self, tiers: dict[str, Any], metrics: Metrics, tag: str) -> CacheCoordinator:
        # Only with a `ChangeLogStore` does the invalidator always run. Otherwise it would take the planned faults.
        return CacheCoordinator(self.settings, tiers["cache"], tiers["store"], metrics, tag, self.tuning)

    def _tiers(self, **backends: Any) -> dict[str, Any]:
        by_kind = {"cache": self.cache, "queue": self.queue, "store": self.store} | backends
        clock = asyncio.get_running_loop().time
        return {
            kind: Tier(kind, by_kind[kind], getattr(self.settings, kind), tuning=self.tuning, clock=clock)  # type: ignore[arg-type]  # the keys are kinds
            for kind in by_kind
        }

    @asynccontextmanager
    async def run_worker(self, **overrides: Any) -> AsyncIterator[asyncio.Task[None]]:
        """Run a worker inside the context."""
        task = asyncio.create_task(self.worker(**overrides).run())
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def wait_until_drained(self) -> None:
        """Return when the queue is empty."""
        async with asyncio.timeout(600):
            while not self.queue.is_empty:
                await asyncio.sleep(0.01)

    def heal(self) -> None:
        """Let all tiers work from now on."""
        for backend in (self.cache, self.queue, self.store):
            backend.faults.heal()

    def fail(self, **faults: Fault | None) -> None:
        """Let tiers fail from now on: `fail(cache="before", store="hang")`."""
        for kind, fault in faults.items():
            getattr(self, kind).faults.always = fault


async def write_status(write: Any) -> str:
    """Return "stored" or "accepted", or the outcome of a write's error."""
    try:
        write_result = await write
    except UnavailableError as error:
        return error.outcome
    return "stored" if write_result.stored else "accepted"
