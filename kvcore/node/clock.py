"""The hybrid logical clock that stamps every write.

A version is the time in milliseconds, a counter and the node's tag. So versions sort by time if the clocks agree. If
they do not, a node that has seen a version still stamps higher ones. After Kulkarni and others, "Logical Physical
Clocks and Consistent Snapshots in Globally Distributed Databases" (2014).
"""

from __future__ import annotations

import logging
import operator
import secrets
import time
from collections.abc import Callable, Iterable

from kvcore.errors import ClockSkewError
from kvcore.model import Version, version_at, version_base, version_stamp

__all__ = ("HybridClock",)

logger = logging.getLogger(__name__)

_COUNTER_BITS = 16
_FORK_TAGS = 16**8
_SKEW_WINDOW_MS = 60_000
_get_stamp = operator.itemgetter(slice(-24, None))  # `version_stamp` for the hot path


def now_ms() -> int:
    """Return the wall clock in Unix milliseconds."""
    return time.time_ns() // 1_000_000


class HybridClock:
    """Stamps unique versions, each higher than every version that this node has seen.

    The clock follows the wall clock, and runs ahead of it by at most `max_ahead_ms`. This bound protects a node from
    the wrong clock of another one. A random tag makes versions unique after a restart, or if the wall clock was set
    back.
    """

    def __init__(self, *, max_ahead_ms: int, now_ms: Callable[[], int] = now_ms, tag: str | None = None) -> None:
        self._max_ahead_ms = max_ahead_ms
        self._now_ms = now_ms
        self.tag = secrets.token_hex(4) if tag is None else tag
        # Milliseconds and counter in one integer: one comparison orders both, and a full counter carries over.
        self._last = 0
        self._fork_count = 0
        self._refused_ms = self._refused_at_ms = 0

    def now_ms(self) -> int:
        """Return the wall clock in Unix milliseconds."""
        return self._now_ms()

    def stamp(self, now_ms: int | None = None) -> Version:
        """Return a version above every version that was stamped or observed before.

        Callers that stamp many versions at once pass `now_ms`.

        Raises:
            ClockSkewError: the version would be too far ahead of the wall clock.
        """
        now = self._now_ms() if now_ms is None else now_ms
        timestamp = self._last + 1
        if timestamp >> _COUNTER_BITS < now:
            timestamp = now << _COUNTER_BITS
        else:
            self._check_skew(timestamp >> _COUNTER_BITS, now)
        self._last = timestamp
        return Version(timestamp.to_bytes(8).hex() + self.tag)

    def observe(self, version: Version) -> None:
        """Stamp higher versions than this one from now on.

        Raises:
            ClockSkewError: the version is too far ahead of the wall clock, and is ignored.
        """
        timestamp = int(max(version[:16], version[-24:-8]), 16)
        if timestamp > self._last:
            self._check_skew(timestamp >> _COUNTER_BITS, self._now_ms())
            self._last = timestamp

    def observe_all(self, versions: Iterable[Version]) -> None:
        """Observe versions that were read, except those that are too far in the future. These must not fail a read."""
        for version in sorted(versions, key=_get_stamp, reverse=True):
            try:
                self.observe(version)
            except ClockSkewError as error:
                logger.debug("read a version from the future: %s", error)
            else:
                return

    def fork(self) -> HybridClock:
        """Return a clock for another thread, which starts where this one is. Pass it to `absorb` afterwards.

        Both may stamp the same time, so each fork has its own tag.
        """
        self._fork_count = self._fork_count % (_FORK_TAGS - 1) + 1
        tag = f"{(int(self.tag, 16) + self._fork_count) % _FORK_TAGS:08x}"
        fork = HybridClock(max_ahead_ms=self._max_ahead_ms, now_ms=self._now_ms, tag=tag)
        fork._last = self._last
        return fork

    def absorb(self, fork: HybridClock) -> None:
        """Stamp higher versions than a fork from now on, and remember the skew that it has seen."""
        self._last = max(self._last, fork._last)
        if fork._refused_at_ms:
            self._refused_ms, self._refused_at_ms = fork._refused_ms, fork._refused_at_ms

    def is_own_version(self, version: Version) -> bool:
        """Return True if this clock stamped the base of the version."""
        return version_base(version).endswith(self.tag)

    def is_ahead(self, version: Version) -> bool:
        """Return True if no node with a correct clock can have stamped the version."""
        return max(version_base(version), version_stamp(version)) >= self.future_version()

    def future_version(self) -> Version:
        """Return the lowest timestamp that no node with a correct clock can have stamped."""
        return version_at(self._now_ms() + self._max_ahead_ms + 1)

    def is_set_back(self) -> bool:
        """Return True if `stamp` would raise an error, because the wall clock was set back."""
        return self._last >> _COUNTER_BITS > self._now_ms() + self._max_ahead_ms

    def ahead_ms(self) -> int:
        """Return how far the newest version is ahead of the wall clock, with those refused in the last minute."""
        now = self._now_ms()
        refused_ms = self._refused_ms if now - self._refused_at_ms < _SKEW_WINDOW_MS else 0
        return max(0, (self._last >> _COUNTER_BITS) - now, refused_ms - now)

    def _check_skew(self, ms: int, now: int) -> None:
        if ms > now + self._max_ahead_ms:
            self._refused_ms, self._refused_at_ms = ms, now
            raise ClockSkewError(
                f"the clock of this node is {(ms - now) / 1000:.1f} s behind another node's, and at most"
                f" {self._max_ahead_ms / 1000:g} s are allowed (clock.max_ahead_s): synchronize the clocks with NTP"
            )
