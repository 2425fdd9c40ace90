"""Markers that show whether a write-ahead log belongs to the database file beside it.

SQLite applies any valid WAL that it finds. If somebody copies a backup over the database file and leaves the old WAL,
SQLite mixes both without an error. So the file and the WAL have a marker. Each WAL starts with a new marker, which
later moves into the file. The upper half of a marker repeats the lower half of the previous one. So the file has the
newest marker of its WAL, or the one before.

The marker is the schema cookie, which SQLite only compares, and increases by 1 when the schema changes:
https://www.sqlite.org/fileformat2.html#schema_cookie. A copy by VACUUM INTO has 1 more, and belongs to no WAL of the
source.
"""

from __future__ import annotations

import os
import secrets
from typing import Final, NamedTuple, Self

import apsw

__all__ = ("WalMarkers",)

_OFFSET: Final = 40
_SCHEMA_CHANGES: Final = 256
"""How often the schema may change within one WAL."""


class WalMarkers(NamedTuple):
    """The markers of a database file and of the WAL beside it."""

    in_file: int
    newest: int
    """The marker of the WAL, or of the file if the WAL has none."""

    @classmethod
    def read(cls, file: int, connection: apsw.Connection) -> Self:
        """Read the markers, given a descriptor of the database file.

        If another process may write, call this in a transaction.
        """
        newest = connection.execute("PRAGMA schema_version").get & 0xFFFF_FFFF  # `pragma` would compile it each time
        return cls(int.from_bytes(os.pread(file, 4, _OFFSET), "big"), newest)

    def match(self) -> bool:
        """Return True if the WAL was written for this file."""
        return 0 <= self.newest - self.in_file < _SCHEMA_CHANGES or self.newest >> 16 == self.in_file & 0xFFFF

    def renew(self, connection: apsw.Connection) -> None:
        """Write a new marker if SQLite is about to start a new WAL. Every transaction that writes must call this."""
        if self.in_file == self.newest:
            new = (self.in_file & 0xFFFF) << 16 | secrets.randbits(16)
            connection.pragma("schema_version", new - (new >> 31 << 32))  # a signed number
