"""Keeps checkpoints from losing or stalling writes when a reader, such as a backup, holds them back.

A checkpoint copies the write-ahead log (WAL) into the database file: https://www.sqlite.org/wal.html#concurrency.
SQLite keeps a count of the copied pages, and later overwrites those pages in the WAL. But SQLite flushes only a
checkpoint that reaches the end of the WAL. So this module flushes the others, and resets the count if a flush fails.

When a long reader ends, the next commit would copy all that was written meanwhile, which can take seconds. So a second
connection copies in *rounds*, which get shorter, because each copies what was written during the previous round. Then
the commits get the checkpoints back, because SQLite reuses the WAL only after a checkpoint that no commit overlaps.

* The *writer* is whichever thread has the write connection. Only the writer calls the public methods.
* The *round's thread* starts the copy, and flushes the database file until the copy has ended. If a flush fails, it
  stops the copy and resets the count. It never uses the write connection. Meanwhile `flush_copied_pages` does nothing.
* The *copy's thread* runs one checkpoint on the second connection, and nothing else.
"""

import logging
import mmap
import os
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import apsw

logger = logging.getLogger(__name__)

_READER_POLL_S: Final = 0.25
_FLUSH_INTERVAL_S: Final = 0.05
_WAL_STEP_BYTES: Final = 128 << 20
_BACKFILL_COUNT: Final = slice(96, 100)
"""Where the -shm file counts the pages that are already copied: https://www.sqlite.org/walformat.html."""
_SALT: Final = slice(32, 40)
"""Where it has a number that changes whenever the WAL starts anew."""
_NO_PAGES: Final = bytes(4)


class Checkpointer:
    """Looks after the checkpoints of `writer`. Rounds use `connection`. `file` is a descriptor of the database file.

    This class checks no file itself. So call its methods only between transactions, after a check that no file was
    replaced or truncated. If a later check fails, call `interrupt`. A method raises `OSError` if a flush has failed.
    """

    def __init__(self, writer: apsw.Connection, connection: apsw.Connection, file: int, close_last: ExitStack) -> None:
        self._writer = writer
        self._connection = connection
        self._file = file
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

        # This file must outlast all connections, because closing it releases SQLite's locks: see `locking`.
        shm = close_last.enter_context(Path(f"{connection.filename}-shm").open("r+b"))  # noqa: SIM115 - as above
        self._shm = close_last.enter_context(mmap.mmap(shm.fileno(), _BACKFILL_COUNT.stop))
        self._seen_checkpoint = b""

    @property
    def is_active(self) -> bool:
        """True from the start of a round until `advance` notices the end of the last round."""
        return self._round is not None

    def schedule(self, waiting_pages: int) -> None:
        """Start a round if more pages wait in the WAL than a commit normally copies. Otherwise let commits copy."""
        self._writer.wal_autocheckpoint(self.max_pages)
        if waiting_pages > self.max_pages:
            with suppress(RuntimeError):  # after the main thread has ended, `submit` refuses all work
                self._round = self._round_thread.submit(self._run_round)
                self._round_pages = waiting_pages
                self._must_shrink = True
                self._writer.wal_autocheckpoint(0)
                self._writer.pragma("journal_size_limit", -1)  # no commit may truncate the WAL before `shrink_wal`

    def advance(self) -> None:
        """If a round has ended, start the next round, or give the checkpoints back to the commits."""
        if self._round is None or not self._round.done():
            return

        ended_round, self._round = self._round, None
        was_held_back = ended_round.result()  # raises if a flush has failed; commits then copy nothing until `schedule`

        # Go on only if a reader has held back the round, or the backlog has shrunk. Otherwise the WAL would only grow.
        pages, copied_pages = self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        needs_round = was_held_back or pages - copied_pages < self._round_pages
        self.schedule(pages - copied_pages if needs_round else 0)

    def flush_copied_pages(self) -> None:
        """Flush the pages of any checkpoint that has not reached the end of the WAL. Until then, they are at risk."""
        if self._round is not None and not self._round.done():
            return  # Linux reports an error once to each descriptor, so a flush here could hide it from the round

        # Flush each checkpoint only once. The count restarts with the WAL, so compare the file's mtime too.
        pages, copied_pages = self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        state = (copied_pages, os.fstat(self._file).st_mtime_ns)
        if copied_pages in (0, pages) or state == self._flushed_state:  # SQLite flushes a complete checkpoint itself
            return

        try:
            os.fsync(self._file)
        except OSError as error:
            self._forget_copied_pages(error)
            raise
        self._flushed_state = state

    def flush_after_commit(self) -> None:
        """Flush what a commit's own checkpoint has copied, before the next commit's checkpoint can hide the error.

        Most commits copy nothing. They only look at shared memory here, because a system call would release the GIL.
        """
        copied = self._shm[_BACKFILL_COUNT]
        if copied != _NO_PAGES and (checkpoint := copied + self._shm[_SALT]) != self._seen_checkpoint:
            self.flush_copied_pages()
            self._seen_checkpoint = checkpoint

    def shrink_wal(self, wal_bytes: int) -> None:
        """After the last round, free one step of the WAL, because freeing 1 GB at once can take most of a second."""
        if self._must_shrink and not self.is_active:
            self._writer.pragma("journal_size_limit", max(wal_bytes - _WAL_STEP_BYTES, self._max_wal_bytes))
            self._must_shrink = wal_bytes > self._max_wal_bytes

            # SQLite truncates the WAL only at the first commit after a complete checkpoint, and no client may write for
            # hours. So make a commit that changes nothing. RESTART fails if a reader would make that commit useless.
            with suppress(apsw.BusyError):
                self._writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_RESTART)
                self._writer.pragma("user_version", self._writer.pragma("user_version"))
            self.flush_copied_pages()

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
        except apsw.BusyError, apsw.InterruptError:
            is_held_back = True
        except (apsw.Error, RuntimeError) as error:  # the main thread may have ended before the copy could start
            logger.warning("a checkpoint beside the writes has failed, so the next commit repeats it: %s", error)
            return False

        if is_held_back:
            time.sleep(_READER_POLL_S)  # SQLite does not say when a reader ends, and each write could start a round
        return is_held_back

    def _copy_and_flush(self) -> tuple[int, int]:
        # As soon as the copy ends, commits read its pages from the database file. If Linux has dropped a page by then,
        # a commit builds on the old content of that page. So flush during the copy too, and stop the copy at an error.
        copy = self._copy_thread.submit(self._connection.wal_checkpoint)
        try:
            while wait([copy], _FLUSH_INTERVAL_S).not_done:
                os.fsync(self._file)
            os.fsync(self._file)
        except OSError as error:
            self._connection.interrupt()
            wait([copy])  # a copy that ended after the reset would set the count again
            self._forget_copied_pages(error)
            raise
        return copy.result()

    def _forget_copied_pages(self, error: OSError) -> None:
        """After a failed flush, reset SQLite's count of copied pages, so that the next checkpoint copies all pages."""
        logger.error("a flush of the database file has failed: %s", error.strerror)
        self._shm[_BACKFILL_COUNT] = _NO_PAGES
        self._seen_checkpoint = b""
