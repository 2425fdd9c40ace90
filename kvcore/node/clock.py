"""The hybrid logical clock that stamps every write.

A timestamp consists of the time in milliseconds, a counter, and the node's random tag. So versions sort by time if the
clocks of the nodes agree. If they do not, a node that has seen a version still stamps higher versions. For example, if
its clock shows 1000 ms and it reads a version with time 1200 and counter 0, its next version has time 1200 and counter
1. After Kulkarni and others, "Logical Physical Clocks and Consistent Snapshots in Globally Distributed Databases"
(2014).
"""

import logging
import operator
import secrets
import time
from collections.abc import Callable, Iterable

from kvcore.errors import ClockSkewError
from kvcore.model import TIMESTAMP_DIGITS, ZERO, Version, version_at, version_base, version_stamp

logger = logging.getLogger(__name__)

_COUNTER_BITS = 16
# Where a version has the time and the counter, without the tag, of its first and of its last timestamp.
_BASE_TIME = slice(16)
_STAMP_TIME = slice(-TIMESTAMP_DIGITS, -8)
_FORK_TAGS = 16**8
_SKEW_WINDOW_MS = 60_000
_get_stamp = operator.itemgetter(slice(-TIMESTAMP_DIGITS, None))  # the same as `version_stamp`, but faster


def now_ms() -> int:
    """Return the wall clock in Unix milliseconds."""
    return time.time_ns() // 1_000_000


def latest_timestamp(versions: Iterable[Version]) -> Version:
    """Return the highest timestamp in any of the versions. Observing it is faster than observing each version."""
    latest = ZERO
    for version in versions:
        timestamp = version if len(version) == TIMESTAMP_DIGITS else max(version_base(version), version_stamp(version))
        if timestamp > latest:  # `max` would take most of the time
            latest = timestamp
    return latest


class HybridClock:
    """Stamps unique versions, each higher than every version that this node has seen.

    The clock follows the wall clock, and runs ahead of it by at most `max_ahead_ms`. Without this limit, one node with
    a wrong clock could move the versions of all nodes far into the future. The random tag keeps versions unique between
    nodes, and after a restart even if the wall clock was set back. `now_ms` reads the wall clock.

    Attributes:
        restored_before_ms: Returns a time after the last restore of the store, or 0. See `creation_floor`.
    """

    def __init__(self, *, max_ahead_ms: int, now_ms: Callable[[], int] = now_ms, tag: str | None = None) -> None:
        self._max_ahead_ms = max_ahead_ms
        self.now_ms = now_ms
        self.restored_before_ms: Callable[[], int] = lambda: 0
        self.tag = secrets.token_hex(4) if tag is None else tag

        # The newest timestamp that was stamped or observed, without its tag. The milliseconds and the counter share one
        # integer, so one comparison orders both, and a counter that overflows moves on to the next millisecond.
        self._last = 0
        self._fork_count = 0
        # The time in the last version that was refused as too far ahead, and when it was refused.
        self._refused_ms = self._refused_at_ms = 0

    def stamp(self, now_ms: int | None = None) -> Version:
        """Return a version above every version that was stamped or observed before.

        A caller that stamps many versions can read the wall clock once, and pass the time as `now_ms`.

        Raises:
            ClockSkewError: the version would be too far ahead of the wall clock.
        """
        now = self.now_ms() if now_ms is None else now_ms
        # A timestamp has milliseconds in its high bits and a counter in its low bits. Count up from the last timestamp,
        # unless the wall clock is later: then start at the wall clock, with the counter 0.
        timestamp = self._last + 1
        timestamp_ms = timestamp >> _COUNTER_BITS
        if timestamp_ms < now:
            timestamp = now << _COUNTER_BITS
        elif timestamp_ms > now:
            self._check_skew(timestamp_ms, now)

        self._last = timestamp
        return Version(timestamp.to_bytes(8).hex() + self.tag)

    def creation_floor(self) -> Version:
        """Return the lowest first timestamp for a conditional write that creates a key.

        Such a write inherits the first timestamp of the key's tombstone, and a restore can bring back an old tombstone.
        For example, a backup has (1, 2), a plain delete then writes 5, and a holder gets the fencing token (5, 6).
        After a restore at time 8, the next holder would get (1, 9), which is lower. With the floor, it gets (8, 9).
        """
        return version_at(min(self.restored_before_ms(), self.now_ms()))

    def observe(self, version: Version) -> None:
        """Make sure that every version that is stamped from now on is higher than `version`.

        Raises:
            ClockSkewError: the version is too far ahead of the wall clock, and is ignored.
        """
        # Take the time and the counter without the node's tag, which is the form that `_last` has.
        digits = version[_BASE_TIME]
        if len(version) != TIMESTAMP_DIGITS:  # the version has two timestamps
            digits = max(digits, version[_STAMP_TIME])

        timestamp = int(digits, 16)
        if timestamp > self._last:
            self._check_skew(timestamp >> _COUNTER_BITS, self.now_ms())
            self._last = timestamp

    def observe_all(self, versions: Iterable[Version]) -> None:
        """Observe versions that were read. Skip those too far in the future, so that the read does not fail."""
        for version in sorted(versions, key=_get_stamp, reverse=True):
            try:
                self.observe(version)
            except ClockSkewError as error:
                logger.debug("read a version from the future: %s", error)
            else:
                return  # the remaining versions are older

    def fork(self) -> HybridClock:
        """Return a copy of this clock for use in another thread. Pass the copy to `absorb` afterwards.

        The copy and the original may stamp the same time and counter, so the copy gets a different tag.
        """
        self._fork_count = self._fork_count % (_FORK_TAGS - 1) + 1  # never 0, which would give the original's tag
        tag = f"{(int(self.tag, 16) + self._fork_count) % _FORK_TAGS:08x}"
        fork = HybridClock(max_ahead_ms=self._max_ahead_ms, now_ms=self.now_ms, tag=tag)
        fork._last = self._last
        fork.restored_before_ms = self.restored_before_ms
        return fork

    def absorb(self, fork: HybridClock) -> None:
        """Catch up with a copy from `fork`: stamp above its versions from now on, and take over any skew it saw."""
        self._last = max(self._last, fork._last)
        if fork._refused_at_ms:
            self._refused_ms = fork._refused_ms
            self._refused_at_ms = fork._refused_at_ms

    def is_own_version(self, version: Version) -> bool:
        """Return True if this clock stamped the base of the version."""
        return version_base(version).endswith(self.tag)

    def is_ahead(self, version: Version) -> bool:
        """Return True if the version is so far in the future that the node which stamped it had a wrong clock."""
        return latest_timestamp([version]) >= version_at(self.now_ms() + self._max_ahead_ms + 1)

    def is_set_back(self) -> bool:
        """Return True if `stamp` would raise an error, because the wall clock was set back."""
        return self._last >> _COUNTER_BITS > self.now_ms() + self._max_ahead_ms

    def latest_ms(self) -> int:
        """Return the wall clock, or the time of the newest version that was stamped or observed if that is later."""
        return max(self.now_ms(), self._last >> _COUNTER_BITS)

    def ahead_ms(self) -> int:
        """Return by how many milliseconds the newest version seen is ahead of the wall clock, or 0.

        A version that was refused as too far ahead counts too, for one minute.
        """
        now = self.now_ms()
        refused_ms = self._refused_ms if now - self._refused_at_ms < _SKEW_WINDOW_MS else 0
        return max(0, (self._last >> _COUNTER_BITS) - now, refused_ms - now)

    def _check_skew(self, ms: int, now: int) -> None:
        if ms > now + self._max_ahead_ms:
            self._refused_ms = ms
            self._refused_at_ms = now
            raise ClockSkewError(
                f"the clock of this node is {(ms - now) / 1000:.1f} s behind another node's, and at most"
                f" {self._max_ahead_ms / 1000:g} s are allowed (clock.max_ahead_s): synchronize the clocks with NTP"
            )
