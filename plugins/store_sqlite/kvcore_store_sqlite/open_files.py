"""Notices if somebody removes, replaces or truncates a file of an open database.

A process can go on writing to a removed file. SQLite raises no error, but all these writes are lost when the process
ends. So the store checks its files before each transaction, and refuses to write if they have changed.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import apsw

from kvcore_store_sqlite.errors import read_only

__all__ = ("OpenFiles", "is_backup")

_FILE_LOST: Final = (
    "the database file was removed, replaced or changed by another program. If it was moved, move it back. Otherwise run"
    " `kvctl export` before you stop this node, to save the data that it still has"
)
_WAL_LOST: Final = (
    "the -wal or -shm file of the database was removed or replaced. Restart this node with SIGTERM, never with SIGKILL,"
    " so that it saves all data when it stops"
)
_FRAME_HEADER_BYTES: Final = 24
_WRITE_VERSION_OFFSET: Final = 18


def is_backup(file: int) -> bool:
    """Return True if a database file, given its descriptor, is not in write-ahead-log (WAL) mode.

    The file of a node is always in WAL mode, and a file from `kvctl sqlite backup` never is. So this notices a backup
    that was copied over the database. https://www.sqlite.org/fileformat2.html#file_format_version_numbers
    """
    return os.pread(file, 1, _WRITE_VERSION_OFFSET) == b"\1"


class OpenFiles:
    """The files of an open database. `file` is a descriptor of the database file."""

    def __init__(self, path: Path, file: int, writer: apsw.Connection) -> None:
        self._file = file
        self._writer = writer
        self._page_bytes: int = writer.pragma("page_size")

        real_path = path.resolve()
        # The paths are strings, because every transaction checks them and `Path` objects take twice as long.
        self._path = str(path.absolute())
        self._wal = f"{real_path}-wal"
        self._shm = f"{real_path}-shm"
        self._initial_stats = {name: Path(name).stat() for name in (self._path, self._wal, self._shm)}
        self._file_bytes = self._wal_bytes = 0

    def check_database_path(self) -> None:
        """Check that the path of the database still leads to the file that is open.

        Raises:
            ReadOnlyError: the file was removed or replaced.
        """
        if not self._is_in_place(self._path):
            raise read_only("not-applied")(_FILE_LOST)

    def check_all_paths(self) -> None:
        """Check the paths of the database file, the -wal file and the -shm file. Any thread may call this.

        Raises:
            ReadOnlyError: a file was removed or replaced.
        """
        self.check_database_path()
        if not (self._is_in_place(self._wal) and self._is_in_place(self._shm)):
            raise read_only("not-applied")(_WAL_LOST)

    def is_wal_missing(self) -> bool:
        """Return True if the WAL was removed and not replaced."""
        return not Path(self._wal).exists()

    def check_wal_size(self) -> None:
        """Check that no other program has truncated the write-ahead log (WAL). Call this outside a transaction.

        Raises:
            ReadOnlyError: the WAL was truncated.
        """
        try:
            stat = os.stat(self._wal)  # noqa: PTH116 - see `__init__`
        except OSError:
            return

        if stat.st_size < self._wal_bytes and os.path.samestat(stat, self._initial_stats[self._wal]):
            # The WAL has shrunk, but SQLite itself truncates it after some checkpoints. So ask SQLite how many frames
            # it expects, and check that the file is large enough for them.
            frames, _ = self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
            if stat.st_size < frames * (self._page_bytes + _FRAME_HEADER_BYTES):
                raise read_only("not-applied")(_FILE_LOST)

        self._wal_bytes = stat.st_size

    def check_file(self) -> None:
        """Check that no other program has truncated the database file, or copied a backup over it.

        Raises:
            ReadOnlyError: the file was truncated or overwritten.
        """
        # SQLite never shrinks this file, so compare with the size at the last check. The page count in the file's
        # header would not do, because it can be wrong after the disk was full.
        size = os.fstat(self._file).st_size
        if size < self._file_bytes or is_backup(self._file):
            raise read_only("not-applied")(_FILE_LOST)
        self._file_bytes = size

    def _is_in_place(self, path: str) -> bool:
        try:
            return os.path.samestat(os.stat(path), self._initial_stats[path])  # noqa: PTH116 - see `__init__`
        except OSError:
            return False
