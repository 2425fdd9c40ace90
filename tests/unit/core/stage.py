"""Nodes and workers of the product on fake tiers, without a server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from kvcore.config.settings import CacheSettings, QueueSettings, Settings, StoreSettings, WorkerSettings
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.model import Entry
from kvcore.node.clock import HybridClock
from kvcore.node.invalidator import Invalidator
from kvcore.node.metrics import Metrics
from kvcore.node.service import Ack, Found, KeyValueService, Restored, Write, Written
from kvcore.node.tiers import Tier
from kvcore.node.worker import Worker
from tests.unit.core.fakes import FakeCache, FakeQueue, FakeStore, Fault, loop_ms

__all__ = ("OneByOne", "Stage", "settings_of")


T = TypeVar("T")


def settings_of(**changes: Any) -> Settings:
    """Return the default settings of a node on fakes, with changes."""
    given = {
        "cache": CacheSettings(backend="fake", ttl_jitter=0),
        "queue": QueueSettings(backend="fake"),
        "store": StoreSettings(backend="fake"),
        "worker": WorkerSettings(deadline_s=1.0),
    }
    return Settings(**(given | changes))


class OneByOne:
    """A service with calls for a single key, which raise its error."""

    def __init__(self, service: KeyValueService) -> None:
        self.many = service

    async def get(self, key: str, **options: Any) -> Found:
        """Read a key."""
        return _only(await self.many.read([key], **options))

    async def put(
        self, key: str, value: bytes, *, ack: Ack | None = None, request_id: bytes = b"", **members: Any
    ) -> Written:
        """Write a key."""
        return _only(await self.many.write([Write(key, value, idempotency_key=request_id, **members)], ack=ack))

    async def delete(self, key: str, *, ack: Ack | None = None, request_id: bytes = b"", **members: Any) -> Written:
        """Delete a key."""
        return _only(await self.many.write([Write(key, idempotency_key=request_id, **members)], ack=ack))

    async def restore(self, key: str, entry: Entry) -> Restored:
        """Restore a key."""
        return _only(await self.many.restore({key: entry}))


def _only(results: Sequence[T | KvcoreError]) -> T:
    (result,) = results
    if isinstance(result, KvcoreError):
        raise result
    return result


class Stage:
    """Three fake tiers, and the nodes and workers on them, each with its own circuit breakers."""

    def __init__(
        self, *, with_queue: bool = True, settings: Settings | None = None, store: FakeStore | None = None
    ) -> None:
        self.settings = settings or settings_of()
        self.cache = FakeCache()
        self.queue = FakeQueue()
        self.store = store or FakeStore()
        self.invalidators: list[asyncio.Task[None]] = []
        """Of each node. They end with the event loop."""
        self.with_queue = with_queue
        self.service = self.node()

    def node(self, *, ahead_ms: int = 0, metrics: Metrics | None = None, **backends: Any) -> OneByOne:
        """Return another node, whose wall clock may be ahead."""
        clock = HybridClock(max_ahead_ms=60_000, now_ms=lambda: loop_ms() + ahead_ms)
        tiers = self._tiers(**backends)
        if not self.with_queue:
            tiers["queue"] = None
        metrics = metrics or Metrics()
        invalidator = Invalidator(self.settings.cache, tiers["cache"], tiers["store"], metrics)
        self.invalidators.append(asyncio.create_task(invalidator.run()))
        return OneByOne(KeyValueService(self.settings, clock=clock, invalidator=invalidator, metrics=metrics, **tiers))

    def worker(self, **observed: Any) -> Worker:
        """Return a worker that is not running."""
        return Worker(self.settings, **({"metrics": Metrics()} | self._tiers() | observed))

    def _tiers(self, **backends: Any) -> dict[str, Any]:
        given = {"cache": self.cache, "queue": self.queue, "store": self.store} | backends
        clock = asyncio.get_running_loop().time
        return {kind: Tier(kind, given[kind], getattr(self.settings, kind), clock=clock) for kind in given}  # type: ignore[arg-type]  # the keys are kinds

    @asynccontextmanager
    async def working(self, **observed: Any) -> AsyncIterator[asyncio.Task[None]]:
        """Run a worker inside the context."""
        task = asyncio.create_task(self.worker(**observed).run())
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def drained(self) -> None:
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


async def fate_of(write: Any) -> str:
    """Return "stored" or "accepted", or the outcome of a write's error."""
    try:
        written = await write
    except UnavailableError as error:
        return error.outcome
    return "stored" if written.stored else "accepted"
