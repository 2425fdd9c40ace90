"""Reads and writes entries as rows.

To compare a key, SQLite reads the whole row if it is larger than about 1,000 bytes. So a few long keys or large values
would slow down every search. Keys of more than 400 bytes are therefore in the table `kvcore_long_entries`, others in
`kvcore_entries`, and values of more than 256 bytes in `kvcore_large_values`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count, groupby
from typing import Final

import apsw

from kvcore.plugin import MAX_KEY_BYTES, MAX_READ_BYTES, Entry, Mutation, Version
from kvcore_store_sqlite.checksums import compute_checksums, damaged_entry, verify_metadata, verify_value
from kvcore_store_sqlite.sql import statement

__all__ = ("ENTRIES", "LONG_ENTRIES", "TABLES", "iterate", "put", "read", "read_metadata", "write")

ENTRIES: Final = "kvcore_entries"
LONG_ENTRIES: Final = "kvcore_long_entries"
TABLES: Final = (ENTRIES, LONG_ENTRIES)
_SHORT_KEY_BYTES: Final = 400
_SMALL_VALUE_BYTES: Final = 256

Row = tuple[str, Version, bytes | None, str, int | None, int | None, int | None, int, int | None]


def read(connection: apsw.Connection, keys: Sequence[str]) -> list[Entry | None]:
    """Return the entries of the keys. The result may cover only the first keys: see `MAX_READ_BYTES`."""
    entries: list[Entry | None] = []
    read_bytes = 0
    try:
        for key, entry in iterate(connection, keys):
            entries.append(entry)
            # Searching among long keys is slow even if the values are small, so count each search as 64 KiB.
            read_bytes += MAX_KEY_BYTES if _table(key) == LONG_ENTRIES else 0
            read_bytes += len(entry.value or b"") if entry else 0
            if read_bytes > MAX_READ_BYTES:
                break
    except apsw.CorruptError:
        # The next key is in a damaged page. End the result before that key, or with it if it is the first, so that the
        # keys in other pages still work.
        return entries or [damaged_entry()]
    return entries


def iterate(connection: apsw.Connection, keys: Sequence[str]) -> Iterator[tuple[str, Entry | None]]:
    """Yield each key with its entry, or with None if it has no row. A value is read only when the caller gets to it."""
    for table, group in _by_table(keys):
        table_keys = tuple(group)
        cursor = connection.execute(statement("get", table), (apsw.carray(table_keys),))
        for key, row in zip(table_keys, cursor, strict=True):
            exists, version, media_type, expires_at_ms, checksum, value, value_checksum = row
            if exists:
                entry = verify_metadata(key.encode(), version, media_type, expires_at_ms, checksum, value)
                yield key, verify_value(entry, value_checksum)
            else:
                yield key, None


def read_metadata(connection: apsw.Connection, keys: Sequence[str]) -> dict[str, Entry]:
    """Return the entries of the keys that have a row. Each value is replaced by `b""`, and a tombstone keeps None."""
    return {
        row[0]: verify_metadata(row[0].encode(), *row[1:])
        for table, table_keys in _by_table(keys)
        for row in connection.execute(statement("get_metadata", table), (apsw.carray(tuple(table_keys)),))
    }


def write(connection: apsw.Connection, mutations: Sequence[Mutation]) -> set[str]:
    """Write the mutations that are newer than their stored entries. Return their keys."""
    ids = _assign_large_ids(connection, mutations)
    written: set[str] = set()
    cursor = connection.cursor()
    for mutation in mutations:
        key = mutation.key
        cursor.execute(statement("upsert", _table(key)), _row(mutation, ids.get(key)))
        if connection.changes():  # cheaper than RETURNING, which builds a temporary table for each statement
            written.add(key)
    _add_large_values(connection, [mutation for mutation in mutations if mutation.key in written], ids)
    return written


def put(connection: apsw.Connection, mutations: Sequence[Mutation]) -> None:
    """Write the mutations without comparing versions. The caller has already decided that they win."""
    ids = _assign_large_ids(connection, mutations)
    rows = {mutation.key: _row(mutation, ids.get(mutation.key)) for mutation in mutations}
    for table, keys in _by_table(list(rows)):
        connection.executemany(statement("put", table), [rows[key] for key in keys])
    _add_large_values(connection, mutations, ids)


def _assign_large_ids(connection: apsw.Connection, mutations: Sequence[Mutation]) -> dict[str, int]:
    """Return a new id in `kvcore_large_values` for each key whose value does not fit into its own row."""
    keys = [mutation.key for mutation in mutations if len(mutation.entry.value or b"") > _SMALL_VALUE_BYTES]
    return dict(zip(keys, count(connection.execute(statement("next_large")).get), strict=False)) if keys else {}


def _add_large_values(connection: apsw.Connection, written: Sequence[Mutation], ids: Mapping[str, int]) -> None:
    if ids:
        large = [(ids[mutation.key], mutation.entry.value) for mutation in written if mutation.key in ids]
        connection.executemany(statement("large"), large)


def _by_table(keys: Sequence[str]) -> Iterable[tuple[str, Iterable[str]]]:
    """Split the keys into runs that belong to the same table, keeping their order."""
    if keys and max(map(len, keys)) * 4 <= _SHORT_KEY_BYTES:
        return [(ENTRIES, keys)]
    return groupby(keys, _table)


def _table(key: str) -> str:
    # A character has at most four bytes, so most keys are known to be short without encoding them.
    return LONG_ENTRIES if len(key) * 4 > _SHORT_KEY_BYTES and len(key.encode()) > _SHORT_KEY_BYTES else ENTRIES


def _row(mutation: Mutation, large_id: int | None) -> Row:
    entry = mutation.entry
    checksum, value_checksum = compute_checksums(mutation.key, entry)
    return (
        mutation.key,
        entry.version,
        entry.value if large_id is None else None,
        entry.media_type,
        entry.expires_at_ms,
        None if entry.value is None else len(entry.value),
        large_id,
        checksum,
        value_checksum,
    )
