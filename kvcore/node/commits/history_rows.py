"""The names and formats of the history's rows, and how a transaction changes them. This module does no I/O.

After `RESERVED_PREFIX`, the name of a row has one of these forms::

    d<id>               the record of a deletion: `DeletionRecord`
    k<head><digest>.    the list of the versions of a key: `VersionList`
    k<head><digest>.NN  the value of one of these versions
    p<id><stamp>k       the keys of a page of a deletion: a list of `KeptKey`
    p<id><stamp>v       the values of these keys, one after the other
    q<id>               the record of a deletion for good, which later undos must respect: `DeletionRecord`

The history must hold the largest key and the largest value that the store takes. So values have rows of their own, and
a name has only the first bytes of a key, its *head*, and a digest of the whole key.

A key reuses the rows of its values, so overwriting the key leaves no tombstones. Every row expires, so the history
empties itself even after its settings were removed. An erasure relies on the order of the names: k < p < q.
`kvctl sqlite repair` recognises the values of a page by their name, and keeps them even if some are damaged.
"""

from collections.abc import Collection, Sequence
from hashlib import blake2b
from itertools import accumulate
from typing import Final, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import replace

from kvcore.backends.wrapper import find_unreadable, is_damaged
from kvcore.config.settings import HistorySettings
from kvcore.model import RESERVED_PREFIX, ZERO, Entry, Version, version_ms
from kvcore.node.commits.builder import CommitBuilder, SnapshotReader, row_bytes
from kvcore.wire.history import DAMAGED_RECORD

DELETIONS: Final = RESERVED_PREFIX + "d"
VERSIONS: Final = RESERVED_PREFIX + "k"
PAGES: Final = RESERVED_PREFIX + "p"
FINAL_DELETIONS: Final = RESERVED_PREFIX + "q"

MAX_NAME_BYTES: Final = 192
_KEY_HEAD_BYTES: Final = 128
_DIGEST_BYTES: Final = 16
_LIST_SUFFIX_LENGTH: Final = 2 * _DIGEST_BYTES + len(".")
_STAMP_LENGTH: Final = len(ZERO)
_DAMAGED_LABEL: Final = "@damaged:"
_RECORD_BYTES: Final = 128
"""About the size of a `VersionRecord`."""
_DELETED_KEY_BYTES: Final = 80
"""About the size of a `KeptKey`, besides its key and media type."""


class VersionRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A write or delete of a key. Times are in Unix milliseconds.

    Attributes:
        author: The name of the token. None: the write was not recorded when it was made, but when it was replaced.
        media_type: The media type of the value. None: this version is a delete.
        expires_at_ms: When the value was set to expire.
        kept_until_ms: When this record expires. The retention begins anew when a write replaces the value.
        value_row: The number of the row that has the value. None for a delete.
    """

    version: Version
    at_ms: int
    author: str | None
    size_bytes: int = 0
    media_type: str | None = None
    expires_at_ms: int | None = None
    kept_until_ms: int = 0
    value_row: int | None = None

    @property
    def is_delete(self) -> bool:
        """Whether this version has deleted the key."""
        return self.media_type is None


class VersionList(msgspec.Struct, frozen=True, array_like=True):
    """The versions of a key, oldest first. The row of a value may have expired or been erased since."""

    key: str
    records: list[VersionRecord]


class DeletionRecord(msgspec.Struct, array_like=True):
    """A deletion by prefix.

    Attributes:
        author: The name of the token. Only that token may continue the deletion.
        expires_at_ms: Until when it can be undone, in Unix milliseconds.
        is_fenced: The deletion has a prefix fence, whose version is the id of the deletion.
        keys: The number of keys in its pages.
        undone_keys: How many of these keys an undo has brought back.
        size_bytes: The size of its pages.
        is_complete: The deletion has reached its last page.
        pages: The number of its pages, so that an undo notices if a repair has lost a page.
        is_undone: An undo has begun, so the deletion no longer keeps the keys of earlier deletions from coming back.
    """

    prefix: str
    author: str
    expires_at_ms: int
    is_fenced: bool
    keys: int = 0
    undone_keys: int = 0
    size_bytes: int = 0
    is_complete: bool = False
    pages: int = 0
    is_undone: bool = False


class KeptKey(msgspec.Struct, array_like=True, gc=False):
    """A key in a page of a deletion. `tombstone` is the version that the deletion has given it.

    `checksum` is the CRC-32 of the value, or None if the value was damaged and is not kept. All values of a page share
    one row, so without this checksum one flipped bit would cost them all.
    """

    key: str
    tombstone: Version
    size_bytes: int
    media_type: str
    expires_at_ms: int | None
    is_undone: bool = False
    checksum: int | None = None

    def matches(self, value: bytes) -> bool:
        """Return True if `value` is the intact value of this key."""
        return len(value) == self.size_bytes and crc32(value) == self.checksum


class PageName(NamedTuple):
    """Names a page of a deletion. `stamp` is a timestamp, which makes the name unique."""

    deletion_id: Version
    stamp: str

    @classmethod
    def parse(cls, row: str) -> PageName:
        """Return the page that a row belongs to, given the name of the row."""
        stamps = row.removeprefix(PAGES)
        return cls(Version(stamps[:_STAMP_LENGTH]), stamps[_STAMP_LENGTH : 2 * _STAMP_LENGTH])

    @property
    def keys_row(self) -> str:
        """The name of the row with the keys."""
        return f"{PAGES}{self.deletion_id}{self.stamp}k"

    @property
    def values_row(self) -> str:
        """The name of the row with the values."""
        return f"{PAGES}{self.deletion_id}{self.stamp}v"

    @property
    def rows(self) -> tuple[str, str]:
        """The names of both rows."""
        return self.keys_row, self.values_row


def key_head(key: str) -> str:
    """Return the first bytes of a key, which appear in the names of its rows."""
    return key.encode()[:_KEY_HEAD_BYTES].decode(errors="ignore")


def list_name(key: str) -> str:
    """Return the name of the row that lists the versions of a key."""
    return f"{VERSIONS}{key_head(key)}{blake2b(key.encode(), digest_size=_DIGEST_BYTES).hexdigest()}."


def key_head_of(name: str) -> str:
    """Return the head of the key in a `list_name`."""
    return name[len(VERSIONS) : -_LIST_SUFFIX_LENGTH]


def value_row_name(name: str, value_row: int) -> str:
    """Return the name of a value's row, given the name of its list."""
    return f"{name}{value_row:02d}"


def version_rows(key: str, value_rows: int) -> list[str]:
    """Return the names of a key's list and of its first value rows."""
    name = list_name(key)
    return [name, *(value_row_name(name, value_row) for value_row in range(value_rows))]


def kept_bytes(key: str, media_type: str, value_bytes: int) -> int:
    """Return about how much a key adds to a page of a deletion."""
    return len(key.encode()) + len(media_type) + value_bytes + _DELETED_KEY_BYTES


def max_added_bytes(key: str, value_bytes: int, versions: int) -> int:
    """Return the most that a deletion and its undo add to the versions of a key: a full list, and the value twice."""
    return _versions_bytes(key, [value_bytes, value_bytes]) + versions * _RECORD_BYTES


def _versions_bytes(key: str, value_sizes: Sequence[int | None]) -> int:
    """Return about how much space versions take, given the sizes of their values. None stands for a delete."""
    if not value_sizes:
        return 0

    name = list_name(key)
    value_name = value_row_name(name, 0)
    value_bytes = sum(row_bytes(value_name, size) for size in value_sizes if size is not None)
    return row_bytes(name, len(key.encode()) + len(value_sizes) * _RECORD_BYTES) + value_bytes


# --- deletions --------------------------------------------------------------------------------------------------------


def put_deletion(builder: CommitBuilder, deletion_id: Version, record: DeletionRecord) -> int:
    """Write the record of a deletion, and return its size."""
    return builder.put(DELETIONS + deletion_id, record, record.expires_at_ms)


def put_page(
    builder: CommitBuilder, page: PageName, kept: Sequence[tuple[KeptKey, bytes]], record: DeletionRecord
) -> int:
    """Write a page of the deletion `record`, given its keys with their values. Return its size."""
    key_bytes = builder.put(page.keys_row, [item for item, _ in kept], record.expires_at_ms)
    return key_bytes + builder.put(page.values_row, b"".join(value for _, value in kept), record.expires_at_ms)


def read_deletion(stored: SnapshotReader, deletion_id: str) -> DeletionRecord | None:
    """Return the record of a deletion, or None if it is gone. May raise `UnreadableValueError`.

    The pages of a deletion do not depend on its record. So a damaged record is replaced by a record with the empty
    prefix, which lets a token for all keys undo the deletion.
    """
    name = DELETIONS + deletion_id
    entry = stored.snapshot.entries[name] if stored.has(name) else None
    if entry is not None and is_damaged(entry):
        expires_at_ms = entry.expires_at_ms or stored.now_ms + int(1000 * HistorySettings().undo_s)
        return DeletionRecord("", DAMAGED_RECORD, expires_at_ms, is_fenced=False)
    return stored.read(name, DeletionRecord)


def read_keys(stored: SnapshotReader, page: PageName) -> list[KeptKey]:
    """Return the keys of a page, or nothing if their row is gone or damaged. May raise `UnreadableValueError`."""
    if is_damaged(stored.snapshot.entries.get(page.keys_row)):
        return []
    return stored.read(page.keys_row, list[KeptKey]) or []


def read_page(stored: SnapshotReader, page: PageName) -> list[tuple[KeptKey, bytes]]:
    """Return the `read_keys` of a page with their values. Check each value with `KeptKey.matches` before using it."""
    items = read_keys(stored, page)
    row = stored.snapshot.entries.get(page.values_row, Entry(ZERO))
    if is_damaged(row):  # the intact parts can be used, unless a wrapper has encoded them
        values = (row.value or b"") if row.media_type.startswith(_DAMAGED_LABEL) else b""
    else:
        values = stored.value(page.values_row) or b""

    ends = accumulate(item.size_bytes for item in items)
    return [(item, values[end - item.size_bytes : end]) for item, end in zip(items, ends, strict=True)]


# --- versions ---------------------------------------------------------------------------------------------------------


class _NewVersion(NamedTuple):
    entry: Entry
    author: str | None
    at_ms: int


def read_records(stored: SnapshotReader, key: str) -> list[VersionRecord]:
    """Return the list of the versions of a key, oldest first. May raise `UnreadableValueError`."""
    versions = stored.read(list_name(key), VersionList)
    return versions.records if versions else []


def record_versions(
    builder: CommitBuilder, settings: HistorySettings, value_keys: Collection[str], free_bytes: int
) -> None:
    """Add `builder.versions` to the lists of their keys.

    Args:
        builder: Its snapshot must have the `version_rows` of these keys.
        settings: How many versions to keep, and for how long.
        value_keys: The keys whose values the snapshot has. If the value that a write replaces is not in the history
            yet, it is recorded too, as when the key was written before its prefix got a history. Either way, that
            value is kept for the whole retention from now on.
        free_bytes: How much the history may grow. A key whose new versions need more keeps the versions it has.

    Raises:
        UnreadableValueError: this node lacks a setting that a list or a replaced value needs.
    """
    by_key: dict[str, list[_NewVersion]] = {}
    for write, author in builder.versions:
        by_key.setdefault(write.key, []).append(_NewVersion(write.entry, author, builder.now_ms))

    for key, added in by_key.items():
        name = list_name(key)
        # A damaged list is replaced, because it would otherwise block every write of its key.
        records = [] if is_damaged(builder.snapshot.entries.get(name)) else read_records(builder, key)

        replaced = builder.snapshot.entries.get(key)
        replaced_record = None  # what the list has about the replaced entry
        if records and replaced and records[-1].version == replaced.version:
            replaced_record = records[-1]

        # Before the new versions, make sure that the history has the state that they replace: either a key that is
        # deleted or expired, or a readable value.
        if replaced is None or not replaced.is_live(builder.now_ms):
            if replaced is not None and records and replaced_record is None:  # a delete that was not recorded
                added.insert(0, _NewVersion(Entry(replaced.version), author=None, at_ms=version_ms(replaced.version)))
        elif key in value_keys and not is_damaged(replaced):
            if error := find_unreadable(key, replaced):
                raise error
            if replaced_record is None:  # a put that was not recorded
                added.insert(0, _NewVersion(replaced, author=None, at_ms=version_ms(replaced.version)))
            elif not builder.has(value_row_name(name, replaced_record.value_row or 0)):
                # An erasure has removed only the value, so record the version again.
                records.pop()
                added.insert(0, _NewVersion(replaced, replaced_record.author, replaced_record.at_ms))
            else:
                _renew_last_version(builder, VersionList(key, records), replaced, settings)

        _append_versions(builder, VersionList(key, records), added, settings, free_bytes)


def _renew_last_version(builder: CommitBuilder, versions: VersionList, entry: Entry, settings: HistorySettings) -> None:
    """Begin the retention of the last version anew, in `versions` and in the store. `entry` has its value.

    Otherwise, with a retention of 30 days, a value that is overwritten on its 29th day could be reverted for one day.
    The history does not grow by this, so it also happens if there is no space for the new version.
    """
    name = list_name(versions.key)
    last = versions.records[-1]
    kept_until_ms = builder.now_ms + int(1000 * settings.retention_s)
    versions.records[-1] = replace(last, kept_until_ms=kept_until_ms)

    # A store changes the expiry of a row only together with its value.
    builder.put(value_row_name(name, last.value_row or 0), entry.value, kept_until_ms)
    builder.put(name, versions, kept_until_ms)


def _append_versions(
    builder: CommitBuilder, old: VersionList, added: Sequence[_NewVersion], settings: HistorySettings, free_bytes: int
) -> None:
    """Append versions to a list, and keep the last `settings.versions`. The new values reuse the rows of old ones."""
    name = list_name(old.key)
    max_versions = settings.versions
    added = added[-max_versions:]
    # Drop the expired records, and then as many of the oldest as the added versions push out.
    unexpired = [record for record in old.records if record.kept_until_ms > builder.now_ms]
    surplus = max(0, len(unexpired) + len(added) - max_versions)
    records = unexpired[surplus:]

    # If the history has no space for the growth, record nothing. A list that does not grow always fits.
    added_sizes = [None if entry.value is None else len(entry.value) for entry, _, _ in added]
    new_bytes = _versions_bytes(old.key, _value_sizes(records) + added_sizes)
    growth_bytes = new_bytes - _versions_bytes(old.key, _value_sizes(unexpired))
    if growth_bytes > max(0, free_bytes - builder.added_bytes):
        builder.dropped_bytes += _versions_bytes(old.key, added_sizes)
        return
    builder.added_bytes += growth_bytes

    kept_until_ms = builder.now_ms + int(1000 * settings.retention_s)
    # The numbers of the rows that no remaining record uses, in an order that makes `pop` take the lowest.
    unused_rows = sorted(set(range(max_versions)).difference(record.value_row for record in records), reverse=True)
    for entry, author, at_ms in added:
        if entry.value is None:
            records.append(VersionRecord(entry.version, at_ms, author, kept_until_ms=kept_until_ms))
            continue

        value_row = unused_rows.pop()
        builder.put(value_row_name(name, value_row), entry.value, kept_until_ms)
        records.append(
            VersionRecord(
                entry.version,
                at_ms,
                author,
                size_bytes=len(entry.value),
                media_type=entry.media_type,
                expires_at_ms=entry.expires_at_ms,
                kept_until_ms=kept_until_ms,
                value_row=value_row,
            )
        )

    # The rows that are left over may still have the values of dropped versions.
    for value_row in unused_rows:
        builder.remove(value_row_name(name, value_row))
    builder.put(name, VersionList(old.key, records), kept_until_ms)


def _value_sizes(records: Sequence[VersionRecord]) -> list[int | None]:
    return [None if record.value_row is None else record.size_bytes for record in records]
