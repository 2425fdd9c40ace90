"""Collects the changes of one page, from the records of the log and the entries of their keys. It does no I/O."""

import zlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from kvcore.backends.changelog import HighWatermarks
from kvcore.backends.wrapper import find_unreadable, is_damaged
from kvcore.model import RESERVED_PREFIX, Entry, Version
from kvcore.node.changes.log import LogRecord, Position

_LAST_PAGE_FACTOR: Final = 4
"""A page that can reach the end of the log may have this many times the bytes of another page."""


class ChangeEvent(msgspec.Struct, frozen=True):
    """A changed key, its entry, the size of its value, and the position after it.

    If no watcher wants the value, the entry has an empty one. `encoded` keeps the event in each format that was sent,
    so that it is encoded only once for all its watchers.
    """

    key: str
    entry: Entry
    size_bytes: int
    position: Position
    encoded: dict[Hashable, tuple[str, bytes]] = {}


class PageRequest(NamedTuple):
    """Asks for up to `limit` changes after a position, of keys that have one of the prefixes.

    `renewed_until_ms`: a key that expires by this time has no renewal in the queue. It is None if later keys need no
    check, because no write can be queued, or no watcher uses the time of the page.
    """

    after: Position
    limit: int
    prefixes: set[str]
    values: bool
    renewed_until_ms: int | None = None


class SharedPage(NamedTuple):
    """The changes for all prefixes of a request.

    Attributes:
        changes: Each key at most once, in the order of the commits.
        position: Where the next page begins.
        watermarks: The end of the log, as it was known to the read.
        time_ms: The node's time just before the last read. The page has all writes that were stored by then.
        is_full: The page had no room for the next change.
        missed_keys: The keys that are left out because they have changed again. The most frequent key is first.
        oldest_at_us: The time of the first record that matched, or else of the last that was read.
        expired_keys: The keys that are reported as deleted because they have expired.
        newest_ms: The time of the newest write in the page.
        expiring: The keys that have expired by `newest_ms` unless a renewal is queued, with their versions. None means
            that they are not known. See `pages`.
    """

    changes: Sequence[ChangeEvent]
    position: Position
    watermarks: HighWatermarks
    time_ms: int
    is_full: bool = False
    missed_keys: Sequence[str] = ()
    oldest_at_us: int | None = None
    expired_keys: Sequence[str] = ()
    newest_ms: int = 0
    expiring: Mapping[str, Version] | None = frozendict()

    @property
    def more(self) -> bool:
        """Whether a watcher must read on before its copy is the store at one moment."""
        return bool(self.missed_keys) or not self.position.is_end_of(self.watermarks)


class _Place(msgspec.Struct, gc=False):
    """The newest place of a key in the records so far. `entry` is set once the store has been asked."""

    version: Version
    record: LogRecord
    key_count: int
    entry: Entry | None = None
    value_bytes: int = 0
    page_bytes: int = 0


class Draft:
    """A page in the making. Call `add_records` and `add_entries` in any order, and then `finish`.

    A key is *unread* once a record has named it, and *ready* once it has its entry. Another record of the key makes it
    unread again. So an entry may be read long before the last record: if no later record names the key, it still holds.

    Attributes:
        log_position: How far the log has been read.
        is_full: No further change fits.
    """

    def __init__(self, request: PageRequest, page_bytes: int) -> None:
        self.request = request
        self.log_position = request.after
        self.is_full = request.limit == 0
        self._page_bytes = page_bytes
        self._prefixes = drop_covered(request.prefixes)

        # Both are in the order of the log, and all ready keys come before all unread keys.
        self._ready: dict[str, _Place] = {}
        self._unread: dict[str, _Place] = {}
        self._last_read: _Place | None = None
        self._repeats: Counter[str] = Counter()  # how often each key has turned out to have a later record
        self._ready_bytes = self._name_bytes = 0
        self._first_match_us: int | None = None
        self._last_record_us: int | None = None

    def needs_records(self, watermarks: HighWatermarks) -> bool:
        """Return True if the log goes on, and the page may have room for more keys."""
        has_room = len(self._ready) + len(self._unread) <= self.request.limit
        has_room &= self._name_bytes <= _LAST_PAGE_FACTOR * self._page_bytes
        return has_room and not self.is_full and not self.log_position.is_end_of(watermarks)

    @property
    def needs_entries(self) -> bool:
        """Whether some keys are unread, and may still fit."""
        return bool(self._unread) and not self.is_full

    def add_records(self, records: Sequence[LogRecord]) -> None:
        """Add the records that follow `log_position`."""
        for record in records:
            if any(map(self.matches, record.versions)):
                self._first_match_us = self._first_match_us or record.at_us
                self._add_keys(record)

        if records:
            self._last_record_us = records[-1].at_us
        self.log_position = records[-1].end if records else self.log_position._replace(partial=None)

    def matches(self, key: str) -> bool:
        """Return True if a key has one of the prefixes."""
        # Search a sorted list, because one client with many prefixes could otherwise take seconds in every round.
        # No prefix here begins with another, so a key can only match the last prefix that sorts before it.
        index = bisect_right(self._prefixes, key)
        return index > 0 and key.startswith(self._prefixes[index - 1]) and key < RESERVED_PREFIX  # not the history

    def _add_keys(self, record: LogRecord) -> None:
        for key_count, key in enumerate(sorted(record.versions)[record.skip_count :], start=record.skip_count + 1):
            if not self.matches(key):
                continue

            version = record.versions[key]
            places = self._ready if key in self._ready else self._unread
            if earlier := places.get(key):
                # The clocks of a distributed database can put two records in the wrong order. But a lower version can
                # also be an import after the purge of a tombstone, so an entry that has been read is read again.
                if version < earlier.version and places is self._unread:
                    continue
                version = max(version, earlier.version)
                del places[key]
                self._ready_bytes -= earlier.page_bytes
                self._repeats[key] += 1
            elif key not in self._repeats:
                self._name_bytes += len(key)
            self._unread[key] = _Place(version, record, key_count)

    def list_unread(self, max_count: int) -> list[str]:
        """Return the keys whose entries to read next."""
        # One key more than fits shows that the page is full. Ask for more if earlier keys have turned out outdated.
        count = self.request.limit - len(self._ready) + 1 + len(self._repeats)
        return list(islice(self._unread, min(count, max_count)))

    def add_entries(self, keys: Sequence[str], entries: Sequence[Entry | None], watermarks: HighWatermarks) -> None:
        """Add the entries of the first unread keys, as far as they fit."""
        max_bytes = self._page_bytes * (_LAST_PAGE_FACTOR if self.log_position.is_end_of(watermarks) else 1)
        for key, entry in zip(keys, entries, strict=False):
            place = self._unread[key]
            if entry is not None and is_newer(entry, place.version):
                self._repeats[key] += 1
            else:
                keeps_value = entry is None or not entry.value or self.request.values or find_unreadable(key, entry)
                value_bytes = len(entry.value or b"") if entry else 0
                # A value of any size fits into an empty page.
                page_bytes = min(len(key) + (value_bytes if keeps_value else 0), self._page_bytes)
                if len(self._ready) == self.request.limit or self._ready_bytes + page_bytes > max_bytes:
                    self.is_full = True
                    return

                place.entry = entry if keeps_value or entry is None else replace(entry, value=b"")
                place.value_bytes, place.page_bytes = value_bytes, page_bytes
                self._ready_bytes += page_bytes
                self._ready[key] = place
            self._last_read = self._unread.pop(key)

    def finish(self, watermarks: HighWatermarks, time_ms: int) -> SharedPage:
        """Return the page, which ends before the first unread key. `time_ms` decides which keys have expired."""
        changes = []
        expired_keys = []
        for key, place in self._ready.items():
            # Without an entry, the row was purged. The version in the log can be too low for the deletion: a watcher
            # may have seen the tombstone with version 8 before the purge, and then reach the record of version 5.
            stored = place.entry or Entry(max(watermarks.purge_horizon, place.version))
            entry = as_seen_at(stored, time_ms)
            changes.append(ChangeEvent(key, entry, place.value_bytes, place.record.after(place.key_count)))
            if entry.value is None and stored.expires_at_ms is not None:
                expired_keys.append(key)

        position = self.log_position
        if self._unread or self.is_full:
            position = (
                self._last_read.record.after(self._last_read.key_count) if self._last_read else self.request.after
            )

        # The checksum shuffles keys that are equally frequent, so that each has its turn to be first.
        missed_keys = sorted(
            (key for key in self._repeats if key not in self._ready),
            key=lambda key: (-self._repeats[key], zlib.crc32(key.encode(), position.checksum)),
        )
        oldest_at_us = self._first_match_us or self._last_record_us
        return SharedPage(changes, position, watermarks, time_ms, self.is_full, missed_keys, oldest_at_us, expired_keys)


def as_seen_at(entry: Entry, now_ms: int) -> Entry:
    """Return the entry if it is live, and otherwise a plain tombstone."""
    return entry if entry.is_live(now_ms) else Entry(entry.version)


def is_newer(entry: Entry, version: Version) -> bool:
    """Return True if a later record than that of `version` has written the entry. A damaged version proves nothing."""
    return entry.version > version and not is_damaged(entry)


def drop_covered(prefixes: Iterable[str]) -> list[str]:
    """Sort prefixes, and drop those that a shorter prefix covers: with `a/`, the prefix `a/b/` adds nothing."""
    shortest: list[str] = []
    for prefix in sorted(prefixes):
        if not (shortest and prefix.startswith(shortest[-1])):
            shortest.append(prefix)
    return shortest
