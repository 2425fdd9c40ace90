"""The statistics of the cache, with the hits and misses of clients only."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from kvcore.backends import Ability, Cache, CacheStats, ReadCounts, require
from kvcore.errors import UnavailableError
from kvcore.node.metrics import Metrics
from kvcore.node.tiers import Tier

__all__ = ("CacheStatistics", "client_reads")

_INTERVAL_S: Final = 1.0
_TIMEOUT_S: Final = 2.0


def client_reads(metrics: Metrics) -> tuple[int, int]:
    """Return the hits and misses of this node."""
    results = metrics.reads.results
    return int(results["hit"].value + results["negative"].value), int(results["miss"].value + results["stale"].value)


class CacheStatistics:
    """Sends the counts of this node to a shared cache in the background, so that counting costs a read nothing."""

    def __init__(self, cache: Tier[Cache], metrics: Metrics) -> None:
        self._cache = cache.backend
        self._metrics = metrics
        self._sent = (0, 0)
        self._sending = asyncio.Lock()
        self._stats = cache.patient("stats", _TIMEOUT_S, lambda _: cache.backend.stats())
        self._count = cache.with_own_breaker("counting reads").guarded("stats", self._count_reads, insists=True)

    async def read(self) -> CacheStats:
        """Return the statistics. Raises `UnavailableError` if the cache does not respond."""
        await self.send()
        stats = await self._stats(None)
        if Ability.SHARED in self._cache.abilities:
            return stats
        hits, misses = client_reads(self._metrics)
        return replace(stats, hits=hits, misses=misses)

    async def run(self) -> None:
        """Send the counts at every interval, until cancelled."""
        while True:
            await asyncio.sleep(_INTERVAL_S)
            await self.send()

    async def send(self) -> None:
        """Send the new counts. They are dropped after a failure, since they could otherwise count twice."""
        async with self._sending:
            before, self._sent = self._sent, client_reads(self._metrics)
            if before != self._sent and Ability.READ_COUNTS in self._cache.abilities:
                with suppress(UnavailableError):
                    await self._count((self._sent[0] - before[0], self._sent[1] - before[1]))

    async def _count_reads(self, counts: tuple[int, int]) -> None:
        cache: ReadCounts = require(self._cache, Ability.READ_COUNTS)
        await cache.count_reads(*counts)
