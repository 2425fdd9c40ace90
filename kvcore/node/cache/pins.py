"""Finds the accepted writes that the cache has pinned. `kvcore.backends.cache.Pinning` explains pins and gaps."""

from kvcore.backends.cache import CachePage, Pinning
from kvcore.backends.key_range import KeyRange
from kvcore.node.cache.calls import BACKGROUND_DEADLINE_S, CacheCalls
from kvcore.node.tiers.batcher import Batcher

_NO_KEYS = KeyRange(end="")


class CachePins:
    """The calls to a cache with the capability PINNING.

    Attributes:
        batcher: Returns the first pinned entries of each range. It asks the cache even if the circuit breaker is open,
            because the alternative is to wait for the workers.
    """

    def __init__(self, calls: CacheCalls, backend: Pinning) -> None:
        self.batcher: Batcher[KeyRange, CachePage] = calls.tier.batcher(
            calls.with_patience("pinned", backend.pinned, results_for="first", ignores_open_breaker=True),
            size_of=lambda key_range: 2 * len(key_range.start),
            coalesce=True,
        )

        cache = calls.tier.without_breaker()
        self._pinned = cache.guarded("pinned", backend.pinned, results_for="all", deadline_s=BACKGROUND_DEADLINE_S)
        self.close_gap = cache.guarded("close_gap", backend.close_gap, deadline_s=BACKGROUND_DEADLINE_S)

    async def read_page(self, key_range: KeyRange = _NO_KEYS) -> CachePage:
        """Return a page for a caller that no client waits for. By default, it has only the gap.

        Raises:
            UnavailableError: the cache does not respond.
        """
        (page,) = await self._pinned([key_range])
        return page
