"""Notices if somebody removes, replaces or truncates a file of an open database.

A process can go on writing to a removed file. SQLite raises no error, but all these writes are lost when the process
ends. So the store checks its files before each transaction, and refuses to write if they have changed.
"""

import os
from pathlib import Path
from typing import Final

import apsw

from kvcore_store_sqlite.errors import read_only

_FILE_LOST: Final = (
    "the database file was removed, replaced or changed by another program. If it was moved, move it back. After a"
    " VACUUM, restart this node, which loses nothing. Otherwise run `kvctl export` before you stop this node, to save"
    " the data that it still has"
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
        stats = {name: Path(name).stat() for name in (self._path, self._wal, self._shm)}
        self._identities = {name: (stat.st_dev, stat.st_ino) for name, stat in stats.items()}
        self._file_bytes = self._wal_bytes = 0

    def are_in_place(self) -> bool:
        """Return True if all paths still lead to the files that are open. Any thread may call this."""
        return all(map(self._stat_if_in_place, self._identities))

    def is_wal_missing(self) -> bool:
        """Return True if the write-ahead log (WAL) was removed and not replaced."""
        return not Path(self._wal).exists()

    def check(self, *, is_copying: bool, may_lack_wal: bool = False) -> None:
        """Check that no other program has changed the files. Call this outside a transaction.

        `is_copying` says that another thread may have run a checkpoint since the last check.

        Raises:
            ReadOnlyError: a file was removed, replaced or truncated, or a backup was copied over the database.
        """
        database, wal, shm = map(self._stat_if_in_place, self._identities)
        if database is None:
            raise read_only("not-applied")(_FILE_LOST)
        if (wal is None or shm is None) and not may_lack_wal:
            raise read_only("not-applied")(_WAL_LOST)

        if wal is not None:
            # SQLite itself truncates the WAL after some checkpoints.
            if wal.st_size < self._wal_bytes and wal.st_size < self._expected_wal_bytes():
                raise read_only("not-applied")(_FILE_LOST)
            self._wal_bytes = wal.st_size

        # SQLite never shrinks the database file, so compare with the size at the last check. The page count in the
        # file's header would not do, because it can be wrong after the disk was full.
        if database.st_size < self._file_bytes or is_backup(self._file):
            raise read_only("not-applied")(_FILE_LOST)
        self._file_bytes = database.st_size

        # A running checkpoint extends a truncated file again, so the size looks right, but the header is then zeros.
        if is_copying and os.pread(self._file, 1, _WRITE_VERSION_OFFSET) == b"\0":
            raise read_only("not-applied")(_FILE_LOST)

    def _expected_wal_bytes(self) -> int:
        frames, _ = self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        return frames * (self._page_bytes + _FRAME_HEADER_BYTES)

    def _stat_if_in_place(self, path: str) -> os.stat_result | None:
        try:
            stat = os.stat(path)  # noqa: PTH116 - see `__init__`
        except OSError:
            return None
        return stat if (stat.st_dev, stat.st_ino) == self._identities[path] else None
