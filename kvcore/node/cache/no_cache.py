"""The cache of a node with `cache.backend = "none"`."""

from collections.abc import Sequence

from kvcore.backends.cache import Cache, CacheStats, InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.slots import Reservation
from kvcore.model import Entry


class NoCache(Cache):
    """A cache that keeps nothing. Reads and writes skip it, and less common operations need no special case."""

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Find nothing."""
        return [None] * len(keys)

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        """Grant no lease."""
        return [Reservation(granted=False)] * len(requests)

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        """Take no entry."""
        return [False] * len(installs)

    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        """Find nothing stale."""
        return [False] * len(refreshes)

    async def clear(self) -> None:
        """Do nothing."""

    async def checkpoint(self) -> str:
        """Have no checkpoint."""
        return ""

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        """Save nothing."""
        return False

    async def stats(self) -> CacheStats:
        """Count nothing."""
        return CacheStats(keys_count=0, memory_used_bytes=0, hits=0, misses=0, evictions=0)

    async def ping(self) -> str:
        """Name no server."""
        return ""
