"""Reads and writes entries as rows.

To compare a key, SQLite reads the whole row if it is larger than about 1,000 bytes. So a few long keys or values
would slow down every search. Keys of more than 400 bytes are therefore in the table `kvcore_long_entries`, others in
`kvcore_entries`. A value of more than 256 bytes is *external*: it is in the table `kvcore_external_values`.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

import apsw

from kvcore.plugin import MAX_KEY_BYTES, MAX_READ_BYTES, Entry, Mutation
from kvcore_store_sqlite.checksums import compute_checksums, damaged_entry, verify_metadata, verify_value
from kvcore_store_sqlite.sql import statement

ENTRIES: Final = "kvcore_entries"
LONG_ENTRIES: Final = "kvcore_long_entries"
TABLES: Final = (ENTRIES, LONG_ENTRIES)
SHORT_KEY_BYTES: Final = 400
SMALL_VALUE_BYTES: Final = 256
_ROWS_PER_STATEMENT: Final = 16
"""Starting a statement costs as much as writing a row. Larger groups than this are not faster."""

_Row = tuple[str | bytes | int | None, ...]


def read(connection: apsw.Connection, keys: Sequence[str]) -> list[Entry | None]:
    """Return the entries of the keys. The result may cover only the first keys: see `MAX_READ_BYTES`."""
    entries: list[Entry | None] = []
    read_bytes = 0
    try:
        for key, entry in iterate(connection, keys):
            entries.append(entry)

            # Searching among long keys is slow even if the values are small, so count each search as 64 KiB.
            if len(key) * 4 > SHORT_KEY_BYTES and _table(key) == LONG_ENTRIES:
                read_bytes += MAX_KEY_BYTES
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
    for table, table_keys in _by_table(keys):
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
        for row in connection.execute(statement("get_metadata", table), (apsw.carray(table_keys),))
    }


def write(connection: apsw.Connection, mutations: Sequence[Mutation]) -> Sequence[Mutation]:
    """Write the mutations that are newer than their stored entries, and return them. Each key may appear once."""
    versions = {mutation.key: mutation.entry.version for mutation in mutations}
    superseded: set[str] = set()
    for table, keys in _by_table(tuple(versions)):
        # Usually all stored versions are older than the oldest mutation, so this query returns no row.
        bindings = apsw.carray(keys), min(map(versions.__getitem__, keys))
        for key, stored in connection.execute(statement("versions_from", table), bindings):
            if stored >= versions[key].encode():
                superseded.add(key)

    newer = [mutation for mutation in mutations if mutation.key not in superseded] if superseded else mutations
    put(connection, newer)
    return newer


def put(connection: apsw.Connection, mutations: Sequence[Mutation]) -> None:
    """Write mutations of different keys without comparing versions. The caller has already decided that they win."""
    values: defaultdict[str, list[_Row]] = defaultdict(list)  # by table
    tombstones: defaultdict[str, list[_Row]] = defaultdict(list)
    external_values: list[_Row] = []
    external_id = 0

    for mutation in mutations:
        key = mutation.key
        entry = mutation.entry
        value = entry.value
        checksum, value_checksum = compute_checksums(key, entry)
        version, media_type, expires_at_ms = entry.version, entry.media_type, entry.expires_at_ms
        if value is None:
            tombstones[_table(key)].append((key, version, media_type, expires_at_ms, checksum))
            continue

        size_bytes = len(value)
        value_id = None
        # An external value goes to a separate table, and the row of its key has only its id.
        if size_bytes > SMALL_VALUE_BYTES:
            # Only the first external value needs a query for its id. The others count up from there.
            external_id = external_id + 1 if external_values else connection.execute(statement("next_external")).get
            external_values.append((external_id, value))
            value = None
            value_id = external_id

        row = key, version, media_type, expires_at_ms, checksum, value_checksum, size_bytes, value_id, value
        values[_table(key)].append(row)

    for table, rows in tombstones.items():
        _insert(connection, "put_tombstone", table, rows)
    for table, rows in values.items():
        _insert(connection, "put", table, rows)
    if external_values:  # last, so that they reuse the pages of the values that they replace
        connection.executemany(statement("put_external"), external_values)


def _insert(connection: apsw.Connection, name: str, table: str, rows: Sequence[_Row]) -> None:
    """Run a statement for the rows, in groups of `_ROWS_PER_STATEMENT`, and then for the remaining rows one by one."""
    start = 0
    while (end := start + _ROWS_PER_STATEMENT) <= len(rows):
        bindings: list[apsw.SQLiteValue] = []
        for row in rows[start:end]:
            bindings += row
        connection.execute(statement(name, table, _ROWS_PER_STATEMENT), bindings)
        start = end

    connection.executemany(statement(name, table), rows[start:])


def _by_table(keys: Sequence[str]) -> list[tuple[str, tuple[str, ...]]]:
    """Split the keys into runs that belong to the same table, keeping their order."""
    if not keys:
        return []
    if max(map(len, keys)) * 4 <= SHORT_KEY_BYTES:
        return [(ENTRIES, tuple(keys))]
    return [(table, tuple(run)) for table, run in groupby(keys, _table)]


def _table(key: str) -> str:
    # A character has at most four bytes, so most keys are known to be short without encoding them.
    return LONG_ENTRIES if len(key) * 4 > SHORT_KEY_BYTES and len(key.encode()) > SHORT_KEY_BYTES else ENTRIES
