"""How long the cache keeps its slots."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from kvcore.config.settings import Settings
from kvcore.model import ZERO, Entry
from kvcore.node.tuning import TUNING, Tuning

__all__ = ("TtlPolicy",)

_LEASE_MS: Final = 10_000
"""A fill of the cache must be faster."""
_PENDING_TTL_S: Final = 86_400.0


class TtlPolicy:
    """TTLs of slots in the cache, in milliseconds, with jitter.

    A full cache may evict the entries with the shortest TTL first, and an accepted entry is the only readable copy of
    its write. So it lives for a day, or twice as long as any other entry if that is more.
    """

    def __init__(
        self, settings: Settings, *, tuning: Tuning = TUNING, rng: Callable[[], float] = random.random
    ) -> None:
        cache = settings.cache
        self._pending_ms = int(1000 * max(_PENDING_TTL_S, 2 * cache.ttl_s, 2 * cache.missing_ttl_s))
        self._ttl_s = cache.ttl_s
        self._missing_ttl_s = cache.missing_ttl_s
        self._jitter = tuning.ttl_jitter
        self._random = rng
        self.lease_ms = _LEASE_MS

    def entry_ms(self, entry: Entry | None) -> int:
        """Return the TTL of an entry from the store. Keys that were never written get a short one."""
        is_missing = entry is not None and entry.version == ZERO
        ttl_s = self._missing_ttl_s if is_missing else self._ttl_s
        return int(1000 * ttl_s * (1.0 + self._jitter * self._random())) or 1

    def pending_ms(self) -> int:
        """Return the TTL of an accepted entry that the store may not have yet."""
        return self._pending_ms
