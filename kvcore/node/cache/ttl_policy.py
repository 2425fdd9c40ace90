"""How long the cache keeps its slots."""

import random
from collections.abc import Callable
from math import floor
from typing import Final

from kvcore.config.settings import Settings
from kvcore.model import ZERO, Entry
from kvcore.node.tuning import TUNING, Tuning

_ACCEPTED_TTL_S: Final = 86_400.0


class TtlPolicy:
    """The TTLs of entries in the cache, in milliseconds.

    Attributes:
        accepted_ms: The TTL of an accepted write in a cache that does not pin it: a day, or twice the TTL of other
            entries if that is more. A full cache may evict the entries with the shortest TTL first, and this entry is
            the only readable copy of its write.
    """

    def __init__(
        self, settings: Settings, *, tuning: Tuning = TUNING, rng: Callable[[], float] = random.random
    ) -> None:
        cache = settings.cache
        self.accepted_ms = int(1000 * max(_ACCEPTED_TTL_S, 2 * cache.ttl_s, 2 * cache.missing_ttl_s))
        self._ttl_ms = 1000.0 * cache.ttl_s
        self._missing_ttl_ms = 1000.0 * cache.missing_ttl_s
        self._jitter = tuning.ttl_jitter
        self._random = rng

    def entry_ms(self, entry: Entry | None) -> int:
        """Return the TTL of an entry from the store, with jitter. It is short for a key that was never written."""
        is_missing = entry is not None and entry.version == ZERO
        ttl_ms = self._missing_ttl_ms if is_missing else self._ttl_ms
        return floor(ttl_ms * (1.0 + self._jitter * self._random())) or 1
