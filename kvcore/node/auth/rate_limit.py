"""A rate limit for each of many callers."""

import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

_MAX_CALLERS: Final = 65_536
_EPSILON_S: Final = 1e-9


class RateLimit:
    """A token bucket for each caller: `rate_per_s` calls per second, and `burst` at once after a pause.

    The state of a bucket is the time at which it will be full again (GCRA, the generic cell rate algorithm). A full
    bucket is forgotten. If there are too many buckets, the least recently used bucket is forgotten too.
    """

    def __init__(
        self, rate_per_s: float, burst: int | None = None, *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._interval_s = 1 / rate_per_s
        burst_calls = burst or max(1, int(rate_per_s))
        self._burst_tolerance_s = self._interval_s * (burst_calls - 1)
        self._clock = clock
        self._full_at: OrderedDict[str, float] = OrderedDict()

    def take(self, caller: str) -> float:
        """Take one call from the bucket of a caller. Return 0, or the seconds until the caller may call again."""
        now = self._clock()
        if caller not in self._full_at:
            self._evict_buckets(now)

        # Each call moves `full_at` one interval further. The bucket is empty if `full_at` is further ahead than a burst
        # allows. With 10 calls per second and a burst of 3, three calls move it 0.3 s ahead. The tolerance is 0.2 s, so
        # the fourth call must wait 0.1 s.
        full_at = max(now, self._full_at.get(caller, now))
        wait_s = full_at - now - self._burst_tolerance_s
        if wait_s > _EPSILON_S:
            return wait_s

        self._full_at[caller] = full_at + self._interval_s
        self._full_at.move_to_end(caller)
        return 0.0

    def refill(self, caller: str) -> None:
        """Make the bucket of a caller full again."""
        self._full_at.pop(caller, None)

    def _evict_buckets(self, now: float) -> None:
        """Forget up to two buckets for each new one, so that their number falls again after a peak."""
        for _ in range(2):
            oldest = next(iter(self._full_at), None)
            if oldest is None:
                return

            is_refilling = self._full_at[oldest] > now
            if is_refilling and len(self._full_at) < _MAX_CALLERS:
                return
            del self._full_at[oldest]


def optional_rate_limit(rate_per_s: float | None, burst: int | None) -> RateLimit | None:
    """Return the rate limit for a pair of settings, or None if the rate is not set."""
    return None if rate_per_s is None else RateLimit(rate_per_s, burst)
