"""How long the cache keeps its slots."""

from __future__ import annotations

import random
from collections.abc import Callable

from kvcore.config.settings import CacheSettings
from kvcore.model import ZERO, Entry

__all__ = ("TtlPolicy",)


class TtlPolicy:
    """TTLs of slots in the cache, in milliseconds, with jitter."""

    def __init__(self, settings: CacheSettings, *, rng: Callable[[], float] = random.random) -> None:
        self._settings = settings
        self._random = rng
        self.lease_ms = int(1000 * settings.lease_ttl_s) or 1

    def entry_ms(self, entry: Entry | None) -> int:
        """Return the TTL of an entry from the store. Keys that were never written get a short one."""
        is_missing = entry is not None and entry.version == ZERO
        return self._add_jitter(self._settings.missing_ttl_s if is_missing else self._settings.ttl_s)

    def pending_ms(self) -> int:
        """Return the TTL of an accepted entry that the store may not have yet."""
        return self._add_jitter(self._settings.pending_ttl_s)

    def _add_jitter(self, seconds: float) -> int:
        return int(1000 * seconds * (1.0 + self._settings.ttl_jitter * self._random())) or 1
