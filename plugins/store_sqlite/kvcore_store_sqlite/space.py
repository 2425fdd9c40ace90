"""Keeps enough disk space to start and to delete keys when the disk is full.

A delete needs space too: for the write-ahead log, its tombstone and its record. And the write-ahead log can only be
emptied if the database file can grow by the log's new pages. So the reserve holds space for these pages, and some spare
space.

A transaction that does not fit is repeated, and borrows the reserve for its write-ahead log. Puts may not keep a part
of it, but deletes may. The pages that they free count as spare space, and so let puts work again.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import apsw

from kvcore_store_sqlite.disk_reserve import DiskReserve

__all__ = ("DiskSpace",)

_MIN_SPARE_BYTES: Final = 256 << 10
"""Enough to start and to commit a small transaction. The database file never grows into this."""
_DEFAULT_SPARE_BYTES: Final = 2 << 20
_MAX_SPARE_BYTES: Final = 256 << 20
_STEP_BYTES: Final = 256 << 10
_READER_TIMEOUT_MS: Final = 100


class DiskSpace:
    """The disk space of an open database. `file` is a descriptor of its file. All methods use the writer."""

    def __init__(self, file: int, writer: apsw.Connection, disk_reserve: DiskReserve) -> None:
        self._file = file
        self._writer = writer
        self._disk_reserve = disk_reserve
        self._wal = Path(writer.filename_wal)
        self._page_bytes: int = writer.pragma("page_size")

    def adjust_disk_reserve(self) -> bool:
        """Size the reserve for the database, including the open transaction. Return False if the disk is too full."""
        needed = sum(self._required_bytes())
        if not needed <= self._disk_reserve.size_bytes <= needed + 2 * _STEP_BYTES:
            self._disk_reserve.resize(needed + _STEP_BYTES)
        return self._disk_reserve.size_bytes >= needed

    def has_space(self, size_bytes: int) -> bool:
        """Return True if this much new data would leave the spare space untouched."""
        free_bytes = self._writer.pragma("freelist_count") * self._page_bytes
        return self._disk_reserve.grow_to(
            sum(self._required_bytes(free_bytes)) + size_bytes - free_bytes - self._wal_bytes()
        )

    def has_half_the_spare_space(self) -> bool:
        """Return True if the open transaction leaves at least half of the spare space."""
        _, spare = self._required_bytes()
        return self.has_space(-spare // 2)

    def may_borrow(self, *, frees_space: bool) -> bool:
        """Return True if the open transaction leaves enough space. One that `frees_space` may use the spare space."""
        growth, _ = self._required_bytes()
        return (not growth or self._disk_reserve.grow_to(growth + _MIN_SPARE_BYTES)) and (
            frees_space or self.has_space(0)
        )

    @contextmanager
    def borrow_disk_reserve(self) -> Iterator[None]:
        """Lend the spare space to the commit of the open transaction."""
        growth, _ = self._required_bytes()
        with self._disk_reserve.released(keep_bytes=growth):
            yield

    def truncate_wal(self) -> None:
        """Try to move the write-ahead log into the database file, and to free its space.

        A running backup prevents this.
        """
        if not self._wal_bytes():
            return
        self._writer.set_busy_timeout(_READER_TIMEOUT_MS)
        with suppress(apsw.Error):
            with self._disk_reserve.released():
                self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            self.adjust_disk_reserve()
        self._writer.set_busy_timeout(0)

    def _required_bytes(self, free_bytes: int = 0) -> tuple[int, int]:
        """Return how many bytes the database file has yet to grow, and the spare space for all but `free_bytes`."""
        size = self._writer.execute("PRAGMA page_count").get * self._page_bytes
        used = size - free_bytes
        spare = max(min(used + _MIN_SPARE_BYTES, _DEFAULT_SPARE_BYTES), min(used // 16, _MAX_SPARE_BYTES))
        return max(size - os.fstat(self._file).st_size, 0), spare

    def _wal_bytes(self) -> int:
        with suppress(OSError):
            return self._wal.stat().st_size
        return 0
