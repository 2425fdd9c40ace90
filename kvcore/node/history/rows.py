"""The names and formats of the history's rows, and how a transaction changes them. No I/O.

After `RESERVED_PREFIX`, the name of a row is one of these::

    d<id>               a deletion: `DeletionRecord`
    k<head><digest>.    the versions of a key: `VersionList`
    k<head><digest>.NN  the value of one of these versions
    p<id><page>k        the keys of a page of a deletion: a list of `DeletedKey`
    p<id><page>v        their values, one after the other

A value has a row of its own, and a name has only the head of a key. So the largest key and value of a store still
fit. A key reuses the rows of its values, so overwriting it leaves no tombstones. The base of a row's version is its
age, and all rows of a deletion have the age of its id. Every row expires, so nothing outlasts a removed setting.

Erasing and eviction rely on the order d < k < p. Both walk the rows by name, so they reach a deletion before its pages,
and no undo finds only a part of it. The cursor of an erasure is one name for all three kinds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from hashlib import blake2b
from typing import Any, Final, TypeVar

import msgspec

from kvcore.backends import SavedResult, Snapshot
from kvcore.backends.wrapper import find_unreadable
from kvcore.config.settings import HistorySettings
from kvcore.model import RESERVED_PREFIX, ZERO, Entry, Mutation, Version, successor, version_ms
from kvcore.node.clock import HybridClock
from kvcore.wire.decoding import msgpack_decoder

__all__ = (
    "DELETIONS",
    "MAX_NAME_BYTES",
    "PAGES",
    "VERSIONS",
    "CommitBuilder",
    "DeletedKey",
    "DeletionRecord",
    "VersionList",
    "VersionRecord",
    "deletion_id_of",
    "key_head",
    "key_head_of",
    "list_name",
    "max_added_bytes",
    "page_stamp_of",
    "record_versions",
    "row_bytes",
    "value_row_name",
    "version_rows",
)

T = TypeVar("T")

DELETIONS: Final = RESERVED_PREFIX + "d"
VERSIONS: Final = RESERVED_PREFIX + "k"
PAGES: Final = RESERVED_PREFIX + "p"

MAX_NAME_BYTES: Final = 192
_KEY_HEAD_BYTES: Final = 128
_DIGEST_BYTES: Final = 16
_LIST_SUFFIX_LENGTH: Final = 2 * _DIGEST_BYTES + len(".")
_STAMP_LENGTH: Final = len(ZERO)
_ROW_BYTES: Final = 128
"""About what a store needs for a row, besides its name and value."""
_RECORD_BYTES: Final = 128
"""About the size of a `VersionRecord`."""
_MEDIA_TYPE: Final = "application/octet-stream"


class VersionRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A write or delete of a key. Times are in Unix milliseconds.

    Attributes:
        author: None: no node has recorded this write when it was made.
        media_type: None: a delete.
        expires_at_ms: When the key expires.
        kept_until_ms: When this record expires.
        value_row: The number of the row that has the value, if there is one.
    """

    version: Version
    at_ms: int
    author: str | None
    size_bytes: int = 0
    media_type: str | None = None
    expires_at_ms: int | None = None
    kept_until_ms: int = 0
    value_row: int | None = None


class VersionList(msgspec.Struct, frozen=True, array_like=True):
    """The versions of a key in the order of their commits. The row of a value may have been removed since."""

    key: str
    records: list[VersionRecord]


class DeletionRecord(msgspec.Struct, array_like=True):
    """A deletion by prefix. Its id is a timestamp, which is also its fence if it `is_fenced`."""

    prefix: str
    author: str
    expires_at_ms: int
    is_fenced: bool
    keys: int = 0
    restored: int = 0
    size_bytes: int = 0
    is_complete: bool = False


class DeletedKey(msgspec.Struct, array_like=True, gc=False):
    """A key in a page of a deletion. `tombstone` is the version that the deletion has given it."""

    key: str
    tombstone: Version
    size_bytes: int
    media_type: str
    expires_at_ms: int | None
    is_restored: bool = False


def key_head(key: str) -> str:
    """Return the beginning of a key that the names of its rows have."""
    return key.encode()[:_KEY_HEAD_BYTES].decode(errors="ignore")


def list_name(key: str) -> str:
    """Return the name of the row that lists the versions of a key."""
    return f"{VERSIONS}{key_head(key)}{blake2b(key.encode(), digest_size=_DIGEST_BYTES).hexdigest()}."


def key_head_of(name: str) -> str:
    """Return the head of the key in a `list_name`."""
    return name[len(VERSIONS) : -_LIST_SUFFIX_LENGTH]


def deletion_id_of(page: str) -> Version:
    """Return the `<id>` in the name of a page, or of one of its rows."""
    return Version(page.removeprefix(PAGES)[:_STAMP_LENGTH])


def page_stamp_of(page: str) -> str:
    """Return the `<page>` in the name of a page, or of one of its rows."""
    return page.removeprefix(PAGES)[_STAMP_LENGTH : 2 * _STAMP_LENGTH]


def value_row_name(name: str, value_row: int) -> str:
    """Return the name of a value's row, given the name of its list."""
    return f"{name}{value_row:02d}"


def version_rows(key: str, value_rows: int) -> list[str]:
    """Return the names of a key's list and of its first value rows."""
    name = list_name(key)
    return [name, *(value_row_name(name, value_row) for value_row in range(value_rows))]


def row_bytes(name: str, value_bytes: int) -> int:
    """Return what a row counts towards `history.max_bytes`."""
    return len(name.encode()) + value_bytes + _ROW_BYTES


def max_added_bytes(key: str, value_bytes: int, versions: int) -> int:
    """Return the most that deleting and restoring a key write to its versions: its list, and its value each time."""
    name = list_name(key)
    list_bytes = row_bytes(name, len(key.encode()) + versions * _RECORD_BYTES)
    return list_bytes + 2 * row_bytes(value_row_name(name, 0), value_bytes)


class CommitBuilder:
    """A snapshot, and what to commit.

    Attributes:
        now_ms: The time of the snapshot.
        writes: The writes of keys. The cache learns of them.
        rows: The writes that the cache need not see.
        results: The results to save, by digest.
        written_bytes: The size of the new rows.
    """

    def __init__(self, snapshot: Snapshot, clock: HybridClock) -> None:
        self.snapshot = snapshot
        self.now_ms = clock.now_ms()
        self.writes: list[Mutation] = []
        self.rows: dict[str, Mutation] = {}
        self.results: dict[bytes, SavedResult] = {}
        self.written_bytes = 0
        self._clock = clock

    def stamp(self, above: Version = ZERO) -> Version:
        """Return a new timestamp. May raise `ClockSkewError`."""
        self._clock.observe(above)
        return self._clock.stamp(self.now_ms)

    def has(self, name: str) -> bool:
        """Return True if a row or key exists in the snapshot."""
        return name in self.snapshot.entries and self.snapshot.entries[name].is_live(self.now_ms)

    def value(self, name: str) -> bytes | None:
        """Return the value of a row or key, or None if it does not exist. May raise `UnreadableValueError`."""
        if not self.has(name):
            return None
        if error := find_unreadable(name.replace(RESERVED_PREFIX, "history:"), self.snapshot.entries[name]):
            raise error
        return self.snapshot.entries[name].value

    def read(self, name: str, type_: type[T]) -> T | None:
        """Return the content of a row as `value` does, but decoded."""
        value = self.value(name)
        return None if value is None else msgpack_decoder(type_).decode(value)

    def put(self, name: str, content: Any, expires_at_ms: int, deletion_id: Version | None = None) -> int:
        """Write a row with bytes, or with what `read` returns. Return its size."""
        value = content if isinstance(content, bytes) else msgspec.msgpack.encode(content)
        version = self.stamp() if deletion_id is None else successor(deletion_id, self.stamp())
        self.rows[name] = Mutation(name, Entry(version, value, _MEDIA_TYPE, expires_at_ms))
        self.written_bytes += (size_bytes := row_bytes(name, len(value)))
        return size_bytes

    def remove(self, name: str) -> bool:
        """Delete a row. Return False if it did not exist."""
        entry = self.snapshot.entries.get(name)
        if entry is None or entry.value is None:
            return False
        self.rows[name] = Mutation(name, Entry(self.stamp()))
        return True


def record_versions(
    builder: CommitBuilder,
    writes: Iterable[tuple[Mutation, str]],
    settings: HistorySettings,
    value_keys: Collection[str],
) -> None:
    """Add writes, in their order and each with its author, to the versions of their keys.

    The snapshot has the `version_rows` of these keys. If it also has their values, the history gets the entries that
    the writes replace, unless it has them already.

    Both kinds of commit call this: a group of transactions, and `HistoryStore.commit` for imports, deletions and undos.
    """
    by_key: dict[str, list[tuple[Entry, str | None, int]]] = {}
    for write, author in writes:
        by_key.setdefault(write.key, []).append((write.entry, author, builder.now_ms))
    kept_until_ms = builder.now_ms + int(1000 * settings.retention_s)
    for key, added in by_key.items():
        name = list_name(key)
        records = found.records if (found := builder.read(name, VersionList)) else []
        replaced = builder.snapshot.entries.get(key)
        last = records[-1] if records and replaced and records[-1].version == replaced.version else None
        if replaced is None or not replaced.is_live(builder.now_ms):
            if replaced is not None and records and last is None:
                added.insert(0, (Entry(replaced.version), None, version_ms(replaced.version)))
        elif key in value_keys and not find_unreadable(key, replaced):
            if last is None:
                added.insert(0, (replaced, None, version_ms(replaced.version)))
            elif not builder.has(value_row_name(name, last.value_row or 0)):  # its copy has made room for others
                added.insert(0, (replaced, last.author, records.pop().at_ms))
        _write_list(builder, VersionList(key, records), added, settings.versions, kept_until_ms)


def _write_list(
    builder: CommitBuilder,
    old: VersionList,
    added: Sequence[tuple[Entry, str | None, int]],
    count: int,
    kept_until_ms: int,
) -> None:
    """Append entries with their authors and times to a list, and keep the last `count`."""
    name, added = list_name(old.key), added[-count:]
    records = old.records[max(0, len(old.records) + len(added) - count) :]
    records = [record for record in records if record.kept_until_ms > builder.now_ms]
    free = sorted(set(range(count)).difference(record.value_row for record in records), reverse=True)
    for entry, author, at_ms in added:
        if entry.value is None:
            records.append(VersionRecord(entry.version, at_ms, author, kept_until_ms=kept_until_ms))
            continue
        builder.put(value_row_name(name, value_row := free.pop()), entry.value, kept_until_ms)
        details = len(entry.value), entry.media_type, entry.expires_at_ms, kept_until_ms, value_row
        records.append(VersionRecord(entry.version, at_ms, author, *details))
    for value_row in free:
        builder.remove(value_row_name(name, value_row))
    builder.put(name, VersionList(old.key, records), kept_until_ms)
