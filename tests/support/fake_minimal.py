"""A cache and a queue that have only what their contracts require, so that any other call fails."""

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from itertools import accumulate
from typing import ClassVar

from msgspec.structs import replace

from kvcore.backends.cache import Cache, CacheStats, InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import BackendFactory
from kvcore.backends.queue import Channel, Delivery, Queue, QueueStats
from kvcore.backends.slots import Reservation
from kvcore.backends.store import MAX_READ_BYTES
from kvcore.model import Entry, Mutation
from kvcore_cache_memory import MemoryCache, MemoryCacheSettings
from kvcore_queue_memory import MemoryQueue, MemoryQueueSettings


class MinimalCache(Cache):
    """A cache without capabilities."""

    def __init__(self, settings: MemoryCacheSettings) -> None:
        self._cache = MemoryCache(settings)

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await self._cache.read(keys)

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        return await self._cache.reserve(requests)

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        assert not any(request.accepted for request in installs), "this cache cannot show accepted writes"
        return await self._cache.install(installs)

    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        return await self._cache.refresh(refreshes)

    async def clear(self) -> None:
        await self._cache.clear()

    async def checkpoint(self) -> str:
        return await self._cache.checkpoint()

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        return await self._cache.save_checkpoint(previous, checkpoint)

    async def stats(self) -> CacheStats:
        return await self._cache.stats()

    async def ping(self) -> str:
        return "a minimal cache"


class SharedMinimalCache(MinimalCache):
    """A shared cache that cannot show accepted writes."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset({Capability.SHARED})

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        entries = await super().read(keys)
        totals = accumulate(len(entry.value or b"") if entry else 0 for entry in entries)
        return entries[: 1 + sum(total < MAX_READ_BYTES for total in totals)]


class MinimalQueue(Queue):
    """A queue without capabilities."""

    def __init__(self, queue: MemoryQueue) -> None:
        self._queue = queue

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        await self._queue.publish(channel, mutations)

    def consume(self, channel: Channel, limit: int) -> AbstractAsyncContextManager[AsyncIterator[Delivery]]:
        return self._queue.consume(channel, limit)

    async def stats(self) -> QueueStats:
        return replace(await self._queue.stats(), unacked=None, dead_letters=None)

    async def ping(self) -> str:
        return "a minimal queue"


@asynccontextmanager
async def _open_queue(settings: MemoryQueueSettings) -> AsyncIterator[Queue]:
    queue = MemoryQueue(settings)
    try:
        yield MinimalQueue(queue)
    finally:
        queue.close()


MINIMAL_CACHE: BackendFactory[Cache] = BackendFactory(
    name="minimal",
    backend=MinimalCache,
    settings=MemoryCacheSettings,
    open=lambda settings: nullcontext(MinimalCache(settings)),
)
MINIMAL_QUEUE: BackendFactory[Queue] = BackendFactory(
    name="minimal", backend=MinimalQueue, settings=MemoryQueueSettings, open=_open_queue
)


def build_shared_cache_factory() -> BackendFactory[Cache]:
    """Return a factory that opens the same cache each time."""
    cache = SharedMinimalCache(MemoryCacheSettings())
    return replace(MINIMAL_CACHE, backend=SharedMinimalCache, open=lambda settings: nullcontext(cache))
