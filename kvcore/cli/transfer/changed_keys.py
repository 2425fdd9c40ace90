"""The keys that change while an export lists, and the merge that puts them into the listing.

There can be millions of such keys, so a SQLite file keeps them and sorts them. SQLite and Python both sort keys in the
order of their bytes, as the listing does.
"""

import heapq
import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from operator import itemgetter
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from kvcore.client._feed.snapshot import Moment
from kvcore.wire.decoding import json_decoder

_SCHEMA: Final = "CREATE TABLE IF NOT EXISTS changes (key TEXT PRIMARY KEY, line BLOB, is_unreadable INTEGER NOT NULL)"


class ChangedKey(msgspec.Struct, frozen=True, gc=False):
    """The last known state of a key. It has no line if the key is deleted, or its value is unreadable."""

    key: str
    line: bytes | None
    is_unreadable: bool = False


class _LineHead(msgspec.Struct, gc=False):
    key: str
    expires_at: datetime | None = None


class ChangedKeys:
    """The changed keys of one export, in the file `path`, or in a temporary file without a name.

    The first key creates the file. The methods raise OSError if it cannot be written or read.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._database: sqlite3.Connection | None = None

    @property
    def has_keys(self) -> bool:
        """Whether this export, or the export that it resumes, may have added a key."""
        return self._database is not None or (self._path is not None and self._path.exists())

    def add(self, keys: list[ChangedKey]) -> None:
        """Keep these states in place of earlier states of the same keys."""
        if keys:
            with self._open() as database:
                database.executemany("REPLACE INTO changes VALUES (?, ?, ?)", map(msgspec.structs.astuple, keys))

    def commit(self) -> None:
        """Wait until the keys that were added are on the disk."""
        if self._database is not None:
            with self._open() as database:
                database.commit()

    def count_unreadable(self) -> int:
        """Return how many keys are unreadable in their last state."""
        if not self.has_keys:
            return 0
        with self._open() as database:
            return int(database.execute("SELECT count(*) FROM changes WHERE is_unreadable").fetchone()[0])

    def merge(self, listing: Iterable[bytes], moment: Moment | None) -> Iterator[bytes]:
        """Yield the lines of a listing with the changes applied, and without the keys that have expired at `moment`."""
        decode = json_decoder(_LineHead).decode
        listed = ((head.key, line, head) for line in listing for head in (decode(line),))

        with self._open() as database:
            rows = database.execute("SELECT key, line FROM changes ORDER BY key")
            changed = ((key, line, line and decode(line)) for key, line in rows)

            previous_key = None
            # The merge is stable, so a changed key comes before the listed key that it replaces.
            for key, line, head in heapq.merge(changed, listed, key=itemgetter(0)):
                if line and key != previous_key and not (moment and moment.has_expired(head.expires_at)):
                    yield line
                previous_key = key

    def close(self) -> None:
        """Close the file, and forget the keys that were added since the last commit."""
        if self._database is not None:
            self._database.close()
            self._database = None

    @contextmanager
    def _open(self) -> Iterator[sqlite3.Connection]:
        try:
            if self._database is None:
                self._database = _connect(self._path)
                self._database.execute(_SCHEMA)
            yield self._database
        except sqlite3.Error as error:
            raise OSError(None, str(error)) from None


def _connect(path: Path | None) -> sqlite3.Connection:
    if path is None:
        return sqlite3.connect("")

    path.touch(mode=0o600)  # SQLite gives its journal the same mode
    # The export has its own lock, and also works on a file system without locks.
    return sqlite3.connect(f"file:{quote(os.fsencode(path), safe='')}?nolock=1", uri=True)
