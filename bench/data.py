"""Keys and values, and direct access to kvcore's tables."""

import base64
import os
from contextlib import closing
from functools import cache
from pathlib import Path
from random import Random
from typing import Final

import apsw
import psycopg

from kvcore.model import JSON, Entry, version_at
from kvcore_store_sqlite.checksums import compute_checksums

VALUE_BYTES: Final = 100
BATCH: Final = 1000
KEY_TEMPLATE: Final = "user########"

_FILL_SQLITE: Final = """
    WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers LIMIT ?1)
    INSERT INTO kvcore_entries (key, version, media_type, size, checksum, value_checksum, value)
    SELECT printf('user%08d', n), ?2, ?3, length(?4), checksum(printf('user%08d', n)), ?5, ?4 FROM numbers
"""


def make_key(number: int) -> str:
    """Return a key."""
    return f"user{number:08}"


@cache
def make_value(size: int = VALUE_BYTES) -> str:
    """Return a JSON string of `size` bytes, including its quotes. It is random, so it compresses poorly."""
    return f'"{base64.urlsafe_b64encode(Random(size).randbytes(size)).decode()[: size - 2]}"'


def fill_sqlite(path: Path, keys: int) -> None:
    """Fill the empty database of a stopped node."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.pragma("journal_mode", "off")
        entry = Entry(version_at(1), make_value().encode())
        connection.create_scalar_function("checksum", lambda *key: compute_checksums(str(*key), entry)[0])
        connection.execute(_FILL_SQLITE, (keys, entry.version, JSON, entry.value, compute_checksums("", entry)[1]))
        connection.pragma("journal_mode", "wal")


def fill_postgresql(url: str, keys: int) -> None:
    """Fill an empty database, and complete the background work that would disturb measurements."""
    rest = f"\t{version_at(1)}\t{make_value()}\t{JSON}\n"
    with psycopg.connect(url, autocommit=True) as connection:
        with connection.transaction():
            connection.execute("TRUNCATE kvcore_entries")  # required by FREEZE
            with connection.cursor().copy(
                "COPY kvcore_entries (key, version, value, media_type) FROM STDIN (FREEZE)"
            ) as copy:
                for first in range(0, keys, BATCH):
                    copy.write(rest.join(map(make_key, range(first, min(first + BATCH, keys)))) + rest)
        connection.execute("VACUUM ANALYZE kvcore_entries")
        connection.execute("CHECKPOINT")
    os.sync()
