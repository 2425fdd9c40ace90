"""Finds the accepted writes that the cache has pinned. `kvcore.backends.cache.Pinning` explains pins and gaps."""

from kvcore.backends.cache import CachePage, Pinning
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import require
from kvcore.backends.key_range import KeyRange
from kvcore.node.cache.calls import BACKGROUND_DEADLINE_S, CacheCalls
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.bisection import BulkCall

_NO_KEYS = KeyRange(end="")


class PinReader:
    """Calls an operation of the cache that lists pins.

    Attributes:
        batcher: Returns the first pinned entries of each range. It asks the cache even if the circuit breaker is open,
            because the alternative is to wait for the workers.
    """

    def __init__(self, calls: CacheCalls, operation: str, list_pins: BulkCall[KeyRange, CachePage]) -> None:
        self.batcher: Batcher[KeyRange, CachePage] = calls.tier.batcher(
            calls.with_patience(operation, list_pins, results_for="first", ignores_open_breaker=True),
            size_of=lambda key_range: 2 * len(key_range.start),
            coalesce=True,
        )
        self._list_pins = calls.tier.without_breaker().guarded(
            operation, list_pins, results_for="all", deadline_s=BACKGROUND_DEADLINE_S
        )

    async def read_page(self, key_range: KeyRange = _NO_KEYS) -> CachePage:
        """Return a page for a caller that no client waits for. By default, it has only the gap.

        Raises:
            UnavailableError: the cache does not respond.
        """
        (page,) = await self._list_pins([key_range])
        return page


class CachePins(PinReader):
    """The calls to a cache with the capability PINNING.

    Attributes:
        inherited: Lists the inherited pins. None if the cache lacks the capability INHERITANCE.
    """

    def __init__(self, calls: CacheCalls, backend: Pinning) -> None:
        super().__init__(calls, "pinned", backend.pinned)
        cache = calls.tier.without_breaker()
        self.close_gap = cache.guarded("close_gap", backend.close_gap, deadline_s=BACKGROUND_DEADLINE_S)

        self.inherited: PinReader | None = None
        if Capability.INHERITANCE in cache.backend.capabilities:
            self.inherited = PinReader(calls, "inherited", require(cache.backend, Capability.INHERITANCE).inherited)

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self.batcher.aclose()
        if self.inherited is not None:
            await self.inherited.batcher.aclose()
