"""Keeps enough disk space to start and to delete keys when the disk is full.

A delete needs space too: for its tombstone, for its record in the change log, and for the write-ahead log (WAL). And
SQLite can only empty the WAL if the database file can grow by the new pages in it. So the file `<path>-reserve`, the
*disk reserve*, occupies space for two purposes:

* *growth*: the bytes by which the database file will grow when the WAL is moved into it;
* *spare space*: an allowance for deletes, which is about 2 MiB or a sixteenth of the database.

If a transaction does not fit, the writer repeats the transaction, and shrinks the reserve during the commit so that the
WAL can use the spare space. A put may only borrow that space: the put is refused unless the reserve can be refilled
afterwards. A delete may use the space up. The pages that deletes free inside the database file count as spare space, so
puts work again after enough deletes.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import apsw

from kvcore_store_sqlite.disk_reserve import DiskReserve

_MIN_SPARE_BYTES: Final = 256 << 10
"""The spare space that even deletes must leave. It is enough to start a node and to commit a small transaction."""
_DEFAULT_SPARE_BYTES: Final = 2 << 20
_MAX_SPARE_BYTES: Final = 256 << 20
_STEP_BYTES: Final = 256 << 10
_READER_TIMEOUT_MS: Final = 100


class DiskSpace:
    """Manages the disk reserve of an open database.

    `file` is a descriptor of the database file. All methods use the write connection, so they see its open transaction.
    """

    def __init__(self, file: int, writer: apsw.Connection, disk_reserve: DiskReserve) -> None:
        self._file = file
        self._writer = writer
        self._disk_reserve = disk_reserve
        self._wal = Path(writer.filename_wal)
        self._page_bytes: int = writer.pragma("page_size")

    def adjust_disk_reserve(self) -> bool:
        """Resize the reserve to cover growth and spare space. Return False if the disk is too full for that."""
        needed = sum(self._required_bytes())
        if not needed <= self._disk_reserve.size_bytes <= needed + 2 * _STEP_BYTES:
            self._disk_reserve.resize(needed + _STEP_BYTES)
        return self._disk_reserve.size_bytes >= needed

    def has_space(self, size_bytes: int) -> bool:
        """Return True if `size_bytes` of new data fit without using the spare space. This may grow the reserve."""
        free_bytes = self._writer.pragma("freelist_count") * self._page_bytes
        growth, spare = self._required_bytes(free_bytes)
        reusable_bytes = free_bytes + self._wal_bytes()
        return self._disk_reserve.grow_to(growth + spare + size_bytes - reusable_bytes)

    def has_half_the_spare_space(self) -> bool:
        """Return True if the open transaction leaves at least half of the spare space."""
        _, spare = self._required_bytes()
        return self.has_space(-spare // 2)

    def may_borrow(self, *, frees_space: bool) -> bool:
        """Return True if the open transaction may commit with space that it borrows from the reserve.

        A transaction that `frees_space` must leave only `_MIN_SPARE_BYTES`. Others must leave all of the spare space.
        """
        # `growth` is what the database file will grow by when the WAL is moved into it. That space is never lent.
        growth, _ = self._required_bytes()
        if growth:
            covers_growth = self._disk_reserve.grow_to(growth + _MIN_SPARE_BYTES)
            if not covers_growth:
                return False

        return frees_space or self.has_space(0)

    @contextmanager
    def borrow_disk_reserve(self) -> Iterator[None]:
        """Give the spare space back to the file system during the block, so that the open transaction can commit."""
        growth, _ = self._required_bytes()
        with self._disk_reserve.released(keep_bytes=growth):
            yield

    def truncate_wal(self) -> None:
        """Try to move the write-ahead log into the database file, and to free its space.

        This has no effect while another program, such as a backup, is reading the database.
        """
        if not self._wal_bytes():
            return

        # Wait for readers only here. At other times the event loop uses this connection, and must not block.
        self._writer.set_busy_timeout(_READER_TIMEOUT_MS)
        with suppress(apsw.Error):
            with self._disk_reserve.released():
                self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            self.adjust_disk_reserve()
        self._writer.set_busy_timeout(0)

    def _required_bytes(self, free_bytes: int = 0) -> tuple[int, int]:
        """Return the growth and the spare space that the reserve must cover, in bytes.

        The spare space depends on the size of the database, not counting `free_bytes` of unused pages.
        """
        size = self._writer.execute("PRAGMA page_count").get * self._page_bytes
        growth = max(size - os.fstat(self._file).st_size, 0)

        used = size - free_bytes
        basic_spare = min(used + _MIN_SPARE_BYTES, _DEFAULT_SPARE_BYTES)
        proportional_spare = min(used // 16, _MAX_SPARE_BYTES)
        return growth, max(basic_spare, proportional_spare)

    def _wal_bytes(self) -> int:
        with suppress(OSError):
            return self._wal.stat().st_size
        return 0
