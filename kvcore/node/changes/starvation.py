"""Notices a watcher that keeps missing the same key.

A watcher gets a key only if the key does not change again before the watcher has reached its record. If more keys keep
changing than a page holds, the same keys can lose every time. No page of a bounded size avoids that, so the watcher
must be told. Nodes keep no state for a watcher, so its cursor names a sample of the keys that it has missed, until they
have all arrived. A key outside the sample is noticed later, in another sample.

The time counts in *laps*. A lap ends when the watcher reaches the place where the log ended at the start of the lap.
A watcher with a long way to go also misses a busy key for minutes, but each of its laps is shorter than the one before.
"""

import re
import zlib
from typing import Final, NamedTuple, Self

from kvcore.node.changes.watchers import MAX_MISSED_KEYS, Page

STARVED: Final = (
    "this watcher has missed the same keys for a minute, because more keys keep changing between its requests than fit"
    " into a page"
)
_MAX_MISSED_MS: Final = 60_000
_LONG_LAP_MS: Final = 20_000
"""A longer lap counts as only this long, because the watcher may just have been stopped for a while."""
_MIN_GAIN: Final = 0.1
_MIN_GAIN_MS: Final = 1000
"""A lap that beats the best lap by this share and by this time shows that the watcher is catching up."""
_NO_LAP_MS: Final = 1 << 40
_CHECKSUM_DIGITS: Final = 8
_IN_CURSOR: Final = re.compile(rf"(?:\.0[0-9a-f]{{1,11}}){{5,{4 + MAX_MISSED_KEYS}}}")
"""The numbers of a `Miss`, after the checksum. Their leading zeros tell them from the numbers of a position."""


class Miss(NamedTuple):
    """Keys that a watcher has missed at one time, and has not got since.

    Attributes:
        key_hashes: Their checksums.
        lap_end: The `Position.progress` at which the present lap ends.
        lap_started_ms: The Unix time at which it has begun.
        best_lap_ms: The lap that the watcher must beat.
        missed_ms: The total of the laps since it has last done so.
    """

    key_hashes: frozenset[int]
    lap_end: int
    lap_started_ms: int
    best_lap_ms: int = _NO_LAP_MS
    missed_ms: int = 0

    @property
    def is_starving(self) -> bool:
        """Whether the watcher has missed a key for too long."""
        return self.missed_ms >= _MAX_MISSED_MS

    def add_to(self, cursor: str) -> str:
        """Return a cursor that has this miss."""
        numbers = "".join(f".0{number:x}" for number in (*self[1:], *self.key_hashes))
        return cursor[:_CHECKSUM_DIGITS] + numbers + cursor[_CHECKSUM_DIGITS:]

    @classmethod
    def split_off(cls, cursor: str) -> tuple[Self | None, str]:
        """Return the miss in a cursor, if it has one, and the cursor without it."""
        match = _IN_CURSOR.match(cursor, _CHECKSUM_DIGITS)
        if match is None:
            return None, cursor
        numbers = [int(number, 16) for number in match[0].split(".")[1:]]
        return cls(frozenset(numbers[4:]), *numbers[:4]), cursor[:_CHECKSUM_DIGITS] + cursor[match.end() :]


def track_miss(miss: Miss | None, page: Page, now_ms: int) -> Miss | None:
    """Return what a watcher is missing after it has got a page."""
    if not page.more:
        return None

    lap_end = max(page.log_end, page.position.progress + 1)
    hashes = miss.key_hashes - {_hash(change.key) for change in page.changes} if miss else frozenset()
    if miss is None or not hashes:
        return Miss(frozenset(map(_hash, page.missed_keys)), lap_end, now_ms) if page.missed_keys else None
    if page.position.progress < miss.lap_end:
        return miss._replace(key_hashes=hashes)

    lap_ms = max(0, now_ms - miss.lap_started_ms)  # another node's clock may be ahead
    if miss.best_lap_ms - lap_ms >= max(_MIN_GAIN * miss.best_lap_ms, _MIN_GAIN_MS):
        return Miss(hashes, lap_end, now_ms, best_lap_ms=lap_ms)

    # After a stop, the watcher has a long way to go again, and cannot beat its earlier laps for a while.
    best_lap_ms = max(miss.best_lap_ms, lap_ms) if lap_ms > _LONG_LAP_MS else miss.best_lap_ms
    return Miss(hashes, lap_end, now_ms, best_lap_ms, miss.missed_ms + min(lap_ms, _LONG_LAP_MS))


def _hash(key: str) -> int:
    return zlib.crc32(key.encode())
