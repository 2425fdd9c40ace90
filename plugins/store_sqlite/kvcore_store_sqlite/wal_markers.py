"""Markers that show whether a write-ahead log belongs to the database file beside it.

SQLite applies any valid write-ahead log (WAL) that it finds. If somebody copies a backup over the database file and
leaves the old WAL, SQLite mixes the two without an error. To detect this, the first transaction of each WAL writes a
new *marker*, a number of 32 bits, which the next checkpoint copies into the database file.

The lower half of a marker is random, and its upper half repeats the lower half of the previous marker. For example, if
the file has the marker 0xAAAA1111, the next WAL gets 0x11112222. That WAL matches a file with 0xAAAA1111 (before the
checkpoint) or 0x11112222 (after it). An older backup has an unrelated marker, and does not match.

The marker is kept in the *schema cookie* of the file's header: https://www.sqlite.org/fileformat2.html#schema_cookie.
SQLite gives that number no meaning, but adds 1 whenever the schema changes, so a WAL may be slightly ahead of its file.
VACUUM INTO also adds 1 in the copy that it makes, so a backup does not match the WAL that its source had at the time.
"""

from __future__ import annotations

import os
import secrets
from typing import Final, NamedTuple, Self

import apsw

__all__ = ("WalMarkers",)

_OFFSET: Final = 40
_SCHEMA_CHANGES: Final = 256
"""A WAL matches a file if its marker is ahead by less than this, because each change of the schema adds 1."""


class WalMarkers(NamedTuple):
    """The markers of a database file and of the WAL beside it."""

    in_file: int
    newest: int
    """The marker of the WAL, or of the file if the WAL has none."""

    @classmethod
    def read(cls, file: int, connection: apsw.Connection) -> Self:
        """Read the markers, given a descriptor of the database file.

        If another process may be writing, call this inside a transaction, so that both markers are from one moment.
        """
        # Not `connection.pragma`, which would compile the statement again for each call.
        newest = connection.execute("PRAGMA schema_version").get & 0xFFFF_FFFF
        return cls(int.from_bytes(os.pread(file, 4, _OFFSET), "big"), newest)

    def match(self) -> bool:
        """Return True if the WAL was written for this file."""
        return 0 <= self.newest - self.in_file < _SCHEMA_CHANGES or self.newest >> 16 == self.in_file & 0xFFFF

    def renew(self, connection: apsw.Connection) -> None:
        """Write a new marker if SQLite is about to start a new WAL. Every transaction that writes must call this."""
        # Equal markers mean that a checkpoint has copied the current marker into the file.
        if self.in_file == self.newest:
            new = (self.in_file & 0xFFFF) << 16 | secrets.randbits(16)
            connection.pragma("schema_version", new - (new >> 31 << 32))  # the pragma takes a signed 32-bit number
