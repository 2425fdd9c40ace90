"""Runs the checkpoints after a long reader in a thread of their own, so that they stall no write.

A reader, such as a backup, holds back all checkpoints. When the reader ends, the next commit would copy all that was
written meanwhile from the write-ahead log (WAL) into the database file, and flush that file. For 1 GB, all writes would
wait for several seconds.

So a second connection takes over the checkpoints, and copies in *rounds*. Each round copies what was written during the
previous round, so the rounds get shorter. Then the writer gets the checkpoints back, because SQLite reuses the WAL only
after a checkpoint that no commit has overlapped. See https://www.sqlite.org/wal.html#concurrency.
"""

import logging
import os
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import BinaryIO, Final

import apsw

logger = logging.getLogger(__name__)

_READER_POLL_S: Final = 0.25
_WAL_STEP_BYTES: Final = 128 << 20
_BACKFILL_COUNT_OFFSET: Final = 96
"""Where the -shm file counts the pages that are already copied: https://www.sqlite.org/walformat.html."""


class Checkpointer:
    """Runs the checkpoints of `writer` on `connection`. `file` is a descriptor of the database file.

    A round checks no file itself. So call `take_over`, `advance` and `shrink_wal` only between transactions, after a
    check that no file was replaced or truncated. If a later check fails, call `interrupt`.
    """

    def __init__(self, writer: apsw.Connection, connection: apsw.Connection, file: int, close_last: ExitStack) -> None:
        self._writer = writer
        self._connection = connection
        self._file = file
        self._close_last = close_last
        self.max_pages: int = writer.pragma("wal_autocheckpoint")
        self._max_wal_bytes: int = writer.pragma("journal_size_limit")
        self._must_shrink = False
        self._thread = ThreadPoolExecutor(1, "kvcore-checkpoint")
        self._round: Future[bool] | None = None
        self._round_pages = 0

        connection.pragma("checkpoint_fullfsync", writer.pragma("checkpoint_fullfsync"))
        connection.pragma("schema_version")  # SQLite opens the WAL at the first read

    @property
    def is_active(self) -> bool:
        """True from `take_over` until `advance` gives the checkpoints back to the writer."""
        return self._round is not None

    def take_over(self, waiting_pages: int) -> None:
        """Start a round if more pages wait in the WAL than a commit normally copies."""
        if waiting_pages > self.max_pages:
            self._round = self._thread.submit(self._copy)
            self._round_pages = waiting_pages
            self._must_shrink = True
            self._writer.wal_autocheckpoint(0)
            self._writer.pragma("journal_size_limit", -1)  # no commit may truncate the WAL before `shrink_wal`

    def advance(self) -> None:
        """If a round has ended, start the next round, or give the checkpoints back to the writer."""
        if self._round is None or not self._round.done():
            return

        was_held_back = self._round.result()
        self._round = None
        self._writer.wal_autocheckpoint(self.max_pages)

        # If the rounds fail, or do not gain on the writes, only the writer can keep the WAL from growing forever.
        pages, copied_pages = self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        if was_held_back or pages - copied_pages < self._round_pages:
            self.take_over(pages - copied_pages)

    def shrink_wal(self, wal_bytes: int) -> None:
        """After the last round, free one step of the WAL, because freeing 1 GB at once can take most of a second."""
        if self._must_shrink and not self.is_active:
            self._writer.pragma("journal_size_limit", max(wal_bytes - _WAL_STEP_BYTES, self._max_wal_bytes))
            self._must_shrink = wal_bytes > self._max_wal_bytes

            # SQLite truncates the WAL only at the first commit after a checkpoint, and no client may write for hours.
            self._writer.wal_checkpoint()
            self._writer.pragma("user_version", self._writer.pragma("user_version"))  # a commit that changes nothing

    def interrupt(self) -> None:
        """Make a running round stop before its next page. A later checkpoint copies its pages again."""
        if self.is_active:
            self._connection.interrupt()

    def close(self) -> None:
        """Stop a running round, and wait for the thread."""
        self.interrupt()
        self._thread.shutdown()

    def _copy(self) -> bool:
        """Run a round. Return True if a reader, another checkpoint or `interrupt` has held it back."""
        try:
            pages, copied_pages = self._connection.wal_checkpoint()
            self._flush()
            is_held_back = pages - copied_pages > self.max_pages
        except (apsw.BusyError, apsw.InterruptError):
            is_held_back = True
        except (apsw.Error, OSError) as error:
            logger.warning("a checkpoint beside the writes has failed, so the next commit repeats it: %s", error)
            return False

        if is_held_back:
            time.sleep(_READER_POLL_S)  # SQLite does not say when a reader ends, and each write could start a round
        return is_held_back

    def _flush(self) -> None:
        """Flush the database file. If a commit has overlapped the round, SQLite leaves that to the writer."""
        try:
            os.fsync(self._file)
        except OSError:
            # The system may now drop the copied pages, but SQLite has counted them as safe, and would reuse their place
            # in the WAL. Reset that count, so that the next checkpoint copies all pages again.
            os.pwrite(self._shm.fileno(), bytes(4), _BACKFILL_COUNT_OFFSET)
            raise

    @cached_property
    def _shm(self) -> BinaryIO:
        """The -shm file. It must outlast all connections, because closing it releases SQLite's locks: see `locking`."""
        return self._close_last.enter_context(Path(f"{self._connection.filename}-shm").open("r+b"))
