"""The statistics of the cache, with the hits and misses of clients only."""

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from kvcore.backends.cache import Cache, CacheStats
from kvcore.backends.capabilities import Capability
from kvcore.errors import UnavailableError
from kvcore.node.metrics.families import CACHE_HITS, Metrics
from kvcore.node.tiers.tier import Tier

_INTERVAL_S: Final = 1.0
_TIMEOUT_S: Final = 2.0


def get_read_counts(metrics: Metrics) -> tuple[int, int]:
    """Return the hits and misses of this node."""
    results = metrics.reads.results
    hits = sum(results[result].value for result in CACHE_HITS)
    misses = results["miss"].value + results["stale"].value
    return int(hits), int(misses)


class CacheStatistics:
    """Reads the statistics, and sends this node's counts to a shared cache in the background, to keep reads fast."""

    def __init__(self, cache: Tier[Cache], metrics: Metrics) -> None:
        self._cache = cache.backend
        self._metrics = metrics
        self._sent_counts = (0, 0)
        self._send_lock = asyncio.Lock()

        cache = cache.without_breaker()
        self._stats = cache.guarded("stats", cache.backend.stats, deadline_s=_TIMEOUT_S)
        self._send_counts = cache.guarded("stats", cache.backend.count_reads)

    async def read(self) -> CacheStats:
        """Return the statistics. Raises `UnavailableError` if the cache does not respond."""
        await self.send()
        stats = await self._stats()
        if Capability.SHARED in self._cache.capabilities:
            return stats

        hits, misses = get_read_counts(self._metrics)
        return replace(stats, hits=hits, misses=misses)

    async def run(self) -> None:
        """Send the counts at every interval, until cancelled."""
        while True:
            await asyncio.sleep(_INTERVAL_S)
            await self.send()

    async def send(self) -> None:
        """Send the new counts. A failed call is not repeated, because the cache might then count them twice."""
        async with self._send_lock:
            sent_hits, sent_misses = self._sent_counts
            hits, misses = get_read_counts(self._metrics)
            self._sent_counts = (hits, misses)

            has_new_counts = hits != sent_hits or misses != sent_misses
            if has_new_counts and Capability.SHARED in self._cache.capabilities:
                with suppress(UnavailableError):
                    await self._send_counts(hits - sent_hits, misses - sent_misses)
