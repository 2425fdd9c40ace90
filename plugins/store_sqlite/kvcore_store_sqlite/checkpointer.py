"""Keeps checkpoints from losing or stalling writes when a reader, such as a backup, holds them back.

A checkpoint copies pages from the write-ahead log (WAL) into the database file, but only the pages that are older than
every reader. See https://www.sqlite.org/wal.html#concurrency. That causes two problems:

* If a reader or a commit keeps a checkpoint from reaching the end of the WAL, SQLite counts the pages as copied without
  a flush. If the disk then fails to write them, Linux may drop them, and SQLite reuses their place in the WAL. So this
  module flushes such pages. If the flush fails, it resets SQLite's count, so that all pages are copied again.
* When a long reader ends, the next commit would copy all that was written meanwhile. For 1 GB, all writes would wait
  for several seconds. So a second connection takes over the checkpoints, and copies in *rounds*. Each round copies what
  was written during the previous round, so the rounds get shorter. Then the commits get the checkpoints back, because
  SQLite reuses the WAL only after a checkpoint that no commit has overlapped.

Three threads take part:

* The *writer* is whichever thread has the write connection. Only the writer calls the public methods.
* The *round's thread* runs `_run_round`. It starts the copy, and flushes the database file until the copy has ended.
* The *copy's thread* runs one checkpoint on the second connection, and nothing else.
"""

import logging
import os
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import BinaryIO, Final

import apsw

logger = logging.getLogger(__name__)

_READER_POLL_S: Final = 0.25
_FLUSH_INTERVAL_S: Final = 0.05
_WAL_STEP_BYTES: Final = 128 << 20
_BACKFILL_COUNT_OFFSET: Final = 96
"""Where the -shm file counts the pages that are already copied: https://www.sqlite.org/walformat.html."""


class Checkpointer:
    """Runs the checkpoints of `writer` on `connection`. `file` is a descriptor of the database file.

    This class checks no file itself. So call `assign`, `advance`, `flush` and `shrink_wal` only between transactions,
    after a check that no file was replaced or truncated. If a later check fails, call `interrupt`.

    The last three raise `OSError` if a flush has failed. Commits then run no checkpoint until the next `assign`,
    because they would leave the pages on the failing disk without a flush again.
    """

    def __init__(self, writer: apsw.Connection, connection: apsw.Connection, file: int, close_last: ExitStack) -> None:
        self._writer = writer
        self._connection = connection
        self._file = file
        self._close_last = close_last
        self.max_pages: int = writer.pragma("wal_autocheckpoint")
        self._max_wal_bytes: int = writer.pragma("journal_size_limit")
        self._must_shrink = False
        self._round_thread = ThreadPoolExecutor(1, "kvcore-checkpoint-round")
        self._copy_thread = ThreadPoolExecutor(1, "kvcore-checkpoint-copy")
        self._round: Future[bool] | None = None
        self._round_pages = 0
        self._flushed_state = (0, 0)

        connection.pragma("checkpoint_fullfsync", writer.pragma("checkpoint_fullfsync"))
        connection.pragma("schema_version")  # SQLite opens the WAL at the first read

    @property
    def is_active(self) -> bool:
        """True from the start of a round until `advance` notices the end of the last round."""
        return self._round is not None

    def assign(self, waiting_pages: int) -> None:
        """Start a round if more pages wait in the WAL than a commit normally copies. Otherwise let commits copy."""
        if waiting_pages > self.max_pages:
            with suppress(RuntimeError):  # an executor takes no work after the main thread has ended
                self._round = self._round_thread.submit(self._run_round)

        self._writer.wal_autocheckpoint(0 if self.is_active else self.max_pages)
        if self.is_active:
            self._round_pages = waiting_pages
            self._must_shrink = True
            self._writer.pragma("journal_size_limit", -1)  # no commit may truncate the WAL before `shrink_wal`

    def advance(self) -> None:
        """If a round has ended, start the next round, or give the checkpoints back to the commits."""
        if self._round is None or not self._round.done():
            return

        ended_round, self._round = self._round, None
        was_held_back = ended_round.result()

        # If the rounds fail, or do not gain on the writes, only the commits can keep the WAL from growing forever.
        pages, copied_pages = self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        needs_round = was_held_back or pages - copied_pages < self._round_pages
        self.assign(pages - copied_pages if needs_round else 0)

    def flush(self) -> None:
        """Flush the pages of a checkpoint that has not reached the end of the WAL, whoever has run that checkpoint."""
        # Linux reports an error once to each descriptor, so a flush here could hide the error from a running round.
        if self._round is not None and not self._round.done():
            return

        # The count alone would not show a new checkpoint, because it begins again whenever the WAL does.
        pages, copied_pages = self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        state = (copied_pages, os.fstat(self._file).st_mtime_ns)
        if copied_pages in (0, pages) or state == self._flushed_state:
            return

        try:
            os.fsync(self._file)
        except OSError as error:
            self._writer.wal_autocheckpoint(0)
            self._forget_copied_pages(error)
            raise
        self._flushed_state = state

    def shrink_wal(self, wal_bytes: int) -> None:
        """After the last round, free one step of the WAL, because freeing 1 GB at once can take most of a second."""
        if self._must_shrink and not self.is_active:
            self._writer.pragma("journal_size_limit", max(wal_bytes - _WAL_STEP_BYTES, self._max_wal_bytes))
            self._must_shrink = wal_bytes > self._max_wal_bytes

            # SQLite truncates the WAL only at the first commit after a complete checkpoint, and no client may write for
            # hours. So make a commit that changes nothing, unless a reader has held back the checkpoint.
            pages, copied_pages = self._writer.wal_checkpoint()
            self.flush()
            if copied_pages == pages:
                self._writer.pragma("user_version", self._writer.pragma("user_version"))

    def interrupt(self) -> None:
        """Make a running round stop before its next page. A later checkpoint copies its pages again."""
        if self.is_active:
            self._connection.interrupt()

    def close(self) -> None:
        """Stop a running round, and wait for its threads."""
        self.interrupt()
        self._round_thread.shutdown()
        self._copy_thread.shutdown()

    def _run_round(self) -> bool:
        """Return True if a reader, another checkpoint or `interrupt` has held back the round."""
        try:
            pages, copied_pages = self._copy_and_flush()
            is_held_back = pages - copied_pages > self.max_pages
        except (apsw.BusyError, apsw.InterruptError):
            is_held_back = True
        except RuntimeError:  # the main thread has ended before the copy could start
            return False
        except apsw.Error as error:
            logger.warning("a checkpoint beside the writes has failed, so the next commit repeats it: %s", error)
            return False

        if is_held_back:
            time.sleep(_READER_POLL_S)  # SQLite does not say when a reader ends, and each write could start a round
        return is_held_back

    def _copy_and_flush(self) -> tuple[int, int]:
        """Run a checkpoint. Return the pages in the WAL, and how many of them are copied.

        As soon as the copy ends, commits read its pages from the database file. If Linux has dropped a page by then, a
        commit builds on the old content of that page. So flush during the copy too, and stop the copy at an error.
        """
        copy = self._copy_thread.submit(self._connection.wal_checkpoint)
        has_ended = False
        try:
            while not has_ended:
                has_ended = copy in wait([copy], _FLUSH_INTERVAL_S).done
                os.fsync(self._file)
        except OSError as error:
            self._connection.interrupt()
            wait([copy])  # a copy that ended after the reset would set the count again
            self._forget_copied_pages(error)
            raise
        return copy.result()

    def _forget_copied_pages(self, error: OSError) -> None:
        """After a failed flush, reset SQLite's count of copied pages, so that the next checkpoint copies all pages."""
        os.pwrite(self._shm.fileno(), bytes(4), _BACKFILL_COUNT_OFFSET)
        logger.error("a flush of the database file has failed, so the -wal file is copied again: %s", error.strerror)

    @cached_property
    def _shm(self) -> BinaryIO:
        """The -shm file. It must outlast all connections, because closing it releases SQLite's locks: see `locking`."""
        return self._close_last.enter_context(Path(f"{self._connection.filename}-shm").open("r+b"))
