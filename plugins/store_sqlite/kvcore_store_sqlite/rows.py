"""Reads and writes entries as rows.

To compare a key, SQLite reads the whole row if it is larger than about 1,000 bytes. So a few long keys or large values would slow
down every search. Keys of more than 400 bytes are therefore in the table `kv_long`, others in `kv`, and values of more than 256
bytes in `large_values`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import count, groupby
from typing import Final

import apsw

from kvcore.backends import MAX_KEY_BYTES, MAX_READ_BYTES
from kvcore.model import ZERO, Entry, Mutation, Version
from kvcore_store_sqlite.sql import statement

__all__ = ("TABLES", "read", "read_metadata", "write")

TABLES: Final = ("kv", "kv_long")
_SHORT_KEY_BYTES: Final = 400
_SMALL_VALUE_BYTES: Final = 256

Row = tuple[str, Version, bytes | None, str, int | None, int | None, int | None, Version | None, int]


def read(connection: apsw.Connection, keys: Sequence[str]) -> list[Entry | None]:
    """Return the entries of the keys, or of the first ones if the values are large."""
    entries: list[Entry | None] = []
    read_bytes = 0
    for table, table_keys in _by_table(keys):
        searched_bytes = MAX_KEY_BYTES if table == "kv_long" else 0
        for row in connection.execute(statement("get", table), (apsw.carray(tuple(table_keys)),)):
            entries.append(Entry(*row) if row[0] else None)
            read_bytes += searched_bytes + len(row[1] or b"")
            if read_bytes > MAX_READ_BYTES:
                return entries
    return entries


def read_metadata(connection: apsw.Connection, keys: Sequence[str]) -> dict[str, Entry]:
    """Return the existing entries without their values."""
    return {
        key: Entry(*entry)
        for table, table_keys in _by_table(keys)
        for key, *entry in connection.execute(statement("get_metadata", table), (apsw.carray(tuple(table_keys)),))
    }


def write(connection: apsw.Connection, mutations: Sequence[Mutation], now_ms: int) -> set[str]:
    """Write the mutations whose version and condition allow it. Return their keys."""
    large = {
        mutation.key: mutation.entry.value
        for mutation in mutations
        if len(mutation.entry.value or b"") > _SMALL_VALUE_BYTES
    }
    ids = dict(zip(large, count(connection.execute(statement("next_large")).get), strict=False)) if large else {}
    written: set[str] = set()
    cursor = connection.cursor()
    for mutation in mutations:
        key, expected = mutation.key, mutation.expected
        name = "upsert" if expected is None or expected == ZERO else "update"
        cursor.execute(statement(name, _table(key)), _row(mutation, ids.get(key), now_ms))
        if connection.changes():  # RETURNING would need a temporary table for each row
            written.add(key)
    if large:
        connection.executemany(statement("large"), [(ids[key], large[key]) for key in large if key in written])
    deleted = [mutation.key for mutation in mutations if mutation.entry.value is None and mutation.key in written]
    for table, keys in _by_table(deleted):
        connection.execute(statement("repack", table), (apsw.carray(tuple(keys)),))
    return written


def _by_table(keys: Sequence[str]) -> Iterable[tuple[str, Iterable[str]]]:
    """Return the keys grouped by table."""
    if keys and max(map(len, keys)) * 4 <= _SHORT_KEY_BYTES:
        return [("kv", keys)]
    return groupby(keys, _table)


def _table(key: str) -> str:
    # A character has up to four bytes.
    return "kv_long" if len(key) * 4 > _SHORT_KEY_BYTES and len(key.encode()) > _SHORT_KEY_BYTES else "kv"


def _row(mutation: Mutation, large_id: int | None, now_ms: int) -> Row:
    entry = mutation.entry
    return (
        mutation.key,
        entry.version,
        entry.value if large_id is None else None,
        entry.media_type,
        entry.expires_at_ms,
        None if entry.value is None else len(entry.value),
        large_id,
        mutation.expected,
        now_ms,
    )
