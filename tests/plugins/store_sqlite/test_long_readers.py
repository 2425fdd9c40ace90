"""The checkpoints after a long reader, such as a backup, and what must hold while they run."""

import asyncio
import errno
import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from concurrent import futures
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from kvcore.errors import ReadOnlyError, UnavailableError
from kvcore.model import ZERO, Entry, Mutation, version_at
from kvcore.testing import eventually
from kvcore_store_sqlite import SqliteSettings, checkpointer
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.plugins.store_sqlite.disk import Disk

# If a VFS raises several errors during one call, the driver reports all but the first as unraisable.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

MIB = 1 << 20
SMALL = Entry(version_at(2), b"1")
LARGE = Entry(version_at(1), Random(0).randbytes(17 * MIB))
"""More than the 16 MiB that a commit normally copies."""


def is_checkpointer() -> bool:
    """Return True in the thread that runs checkpoints beside the writer."""
    return threading.current_thread().name.startswith("kvcore-checkpoint")


def begin_reading(path: Path) -> apsw.Connection:
    """Return a connection that holds a snapshot until it is closed."""
    reader = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)
    reader.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)  # it would fail, because the connection cannot write
    reader.execute("BEGIN; SELECT * FROM kvcore_store").fetchall()
    return reader


async def write_during_a_read(store: SqliteStore, path: Path, count: int = 1) -> apsw.Connection:
    """Begin to read, write large values, and let the store notice that. Return the reader."""
    reader = begin_reading(path)
    await store.apply([Mutation(f"large/{number}", LARGE) for number in range(count)])
    await store.purge(ZERO, 1)
    return reader


async def purge_until(store: SqliteStore, condition: Callable[[], object], what: str) -> None:
    """Do the store's periodic work, as a node does, until the condition holds."""

    async def holds() -> bool:
        await store.purge(ZERO, 1)
        return bool(condition())

    await eventually(holds, what=what, timeout_s=30)


def count_waiting_pages(path: Path) -> int:
    """Return how many pages of the WAL are not yet in the database file."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.pragma("schema_version")
        pages, copied_pages = connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
    return pages - copied_pages


class Copying:
    """A store whose checkpoint after a reader pauses at its hundredth page, until `resume` is set.

    Attributes:
        pages: How many pages were written to the database file, by whether the checkpoint's own thread wrote them.
        error: What each further write to the database file raises.
    """

    def __init__(self, store: SqliteStore, path: Path) -> None:
        self.store = store
        self.pages = Counter[bool]()
        self.error: type[Exception] | None = None
        self.paused = threading.Event()
        self.resume = threading.Event()
        self._path = path

    def before(self, action: str, name: str) -> None:
        """Count, pause or fail a write: see `Disk.before`."""
        if (action, name) != ("write", str(self._path)):
            return

        self.pages[is_checkpointer()] += 1
        if is_checkpointer() and self.pages[True] == 100:
            self.paused.set()
            self.resume.wait()
        if self.error:
            raise self.error


@pytest.fixture
async def copying(disk: Disk, path: Path) -> AsyncIterator[Copying]:
    """Yield a store in the middle of the checkpoint after a reader."""
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        copying = Copying(store, path)
        reader = await write_during_a_read(store, path)
        disk.before = copying.before
        reader.close()

        try:
            await purge_until(store, copying.paused.is_set, "the checkpoint has begun in its own thread")
            yield copying
        finally:
            copying.resume.set()


async def test_writes_go_on_while_the_wal_is_copied_and_flushed(
    copying: Copying, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer is left with only the few pages that it has written meanwhile."""
    flushing, flushed = threading.Event(), threading.Event()

    def flush(file: int) -> None:
        if os.path.samestat(os.fstat(file), path.stat()):
            flushing.set()
            flushed.wait(30)

    monkeypatch.setattr(os, "fsync", flush)
    await copying.store.apply([Mutation("during the copy", SMALL)])
    copying.resume.set()

    await purge_until(copying.store, flushing.is_set, "the file is being flushed")
    await copying.store.apply([Mutation("during the flush", SMALL)])
    flushed.set()

    await purge_until(copying.store, lambda: copying.pages[False], "the writer has the checkpoints back")
    assert copying.pages[False] < 20


async def test_commits_get_the_checkpoints_back_without_a_purge(copying: Copying) -> None:
    """Under heavy writes, the second until the next purge would leave the writer too much to copy."""
    await copying.store.apply([Mutation("small", SMALL)])
    copying.resume.set()
    versions = map(version_at, range(3, 1 << 30))

    async def has_caught_up() -> bool:
        await copying.store.apply([Mutation("small", Entry(next(versions), b"1"))])
        return copying.pages[False] > 0

    await eventually(has_caught_up, what="a commit has run a checkpoint", timeout_s=30)


async def test_without_a_reader_only_the_writer_runs_checkpoints(store: SqliteStore, path: Path) -> None:
    """A large commit copies its own pages, and no thread starts."""
    threads = set(threading.enumerate())

    await store.apply([Mutation("large", LARGE)])
    assert count_waiting_pages(path) == 0
    await store.purge(ZERO, 1)

    assert set(threading.enumerate()) <= threads


@pytest.mark.parametrize("writes_per_purge", [0, 20])
async def test_the_wal_shrinks_in_steps(
    store: SqliteStore, path: Path, monkeypatch: pytest.MonkeyPatch, writes_per_purge: int
) -> None:
    """That happens whether clients write or not."""
    monkeypatch.setattr(checkpointer, "_WAL_STEP_BYTES", 8 * MIB)
    wal = Path(f"{path}-wal")
    (await write_during_a_read(store, path, count=5)).close()
    versions = map(version_at, range(2, 1 << 30))

    async def has_shrunk() -> bool:
        size_bytes = wal.stat().st_size
        for _ in range(writes_per_purge):
            await store.apply([Mutation("small", Entry(next(versions), b"1"))])
        await store.purge(ZERO, 1)
        assert size_bytes - wal.stat().st_size <= 8 * MIB
        return wal.stat().st_size == 64 * MIB

    await eventually(has_shrunk, what="the WAL has its usual size", timeout_s=30)


@pytest.mark.parametrize("share", [0, 0.5, 1], ids=["power cut", "power cut with torn pages", "kill"])
@pytest.mark.parametrize("moment", ["during the copy", "after the WAL is reused"])
async def test_a_crash_loses_no_write(copying: Copying, disk: Disk, path: Path, share: float, moment: str) -> None:
    """`share` is the part of the sectors without a flush that reach the disk."""
    await copying.store.apply([Mutation("small", SMALL)])
    if moment == "after the WAL is reused":
        header = disk.flushed[f"{path}-wal"][:32]
        copying.resume.set()
        await purge_until(copying.store, lambda: disk.flushed[f"{path}-wal"][:32] != header, "the WAL begins again")

    folder = path.with_name("after")
    folder.mkdir()
    random = Random(0)
    for name in disk.flushed:
        (folder / Path(name).name).write_bytes(disk.read(name, lambda: random.random() < share))

    async with open_sqlite(SqliteSettings(path=str(folder / path.name))) as store:
        assert await store.get(["small"]) == [SMALL]
        assert await store.get(["large/0"]) == [LARGE]


@pytest.mark.parametrize(("error", "reason"), [(apsw.IOError, "returned an error"), (apsw.FullError, "is full")])
async def test_a_failing_copy_is_reported(copying: Copying, error: type[Exception], reason: str) -> None:
    """The warning ends when the disk works again."""
    store = copying.store
    copying.error = error
    copying.resume.set()

    async def has_warning() -> bool:
        with suppress(UnavailableError):
            await store.purge(ZERO, 1)
        return any("checkpoints fail" in warning and reason in warning for warning in store.warnings())

    await eventually(has_warning, what="the store warns", timeout_s=30)

    copying.error = None
    await purge_until(store, lambda: not store.warnings(), "the warning has ended")
    assert await store.get(["large/0"]) == [LARGE]


async def test_pages_are_copied_again_after_a_failed_flush(
    copying: Copying, path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Linux may drop the pages of a failed flush, although SQLite has counted them as copied."""

    def lose_pages(file: int) -> None:
        os.pwrite(file, bytes(MIB), MIB)
        raise OSError(errno.EIO, "Input/output error")

    await copying.store.apply([Mutation("small", SMALL)])
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", lose_pages)
        copying.resume.set()
        await purge_until(copying.store, lambda: "Input/output error" in caplog.text, "the failure is logged")
    await copying.store.aclose()

    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        assert await store.get(["large/0"]) == [LARGE]


async def test_a_failed_flush_stops_the_copy(copying: Copying, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the copy went on, commits would build on its pages, which Linux may have dropped."""
    store = copying.store
    has_failed = threading.Event()

    def fail(_file: int) -> None:
        has_failed.set()
        raise OSError(errno.EIO, "Input/output error")

    def wait(*arguments: Any) -> Any:
        if has_failed.is_set():  # the round now waits for the end of the copy
            copying.resume.set()
        return futures.wait(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(checkpointer, "wait", wait)
        patch.setattr(os, "fsync", fail)
        await purge_until(store, store.warnings, "the store warns")

    assert "checkpoints fail" in store.warnings()[0]
    assert copying.pages.total() == 100
    await purge_until(store, lambda: not store.warnings(), "the warning has ended")
    assert copying.pages[False] > 4000


async def begin_shrinking(store: SqliteStore, path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Let the store free the first of several steps of a large WAL. Return the path of the WAL."""
    monkeypatch.setattr(checkpointer, "_WAL_STEP_BYTES", 8 * MIB)
    wal = Path(f"{path}-wal")
    (await write_during_a_read(store, path, count=5)).close()
    size_bytes = wal.stat().st_size
    await purge_until(store, lambda: wal.stat().st_size < size_bytes, "the WAL has begun to shrink")
    return wal


async def test_an_idle_store_commits_nothing_beside_a_reader(
    store: SqliteStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reader begins while the WAL shrinks, and stays. The shrinking goes on after that reader."""
    wal = await begin_shrinking(store, path, monkeypatch)

    with closing(begin_reading(path)):
        await store.purge(ZERO, 1)  # only a commit can show the store that there is a reader
        waiting_pages = count_waiting_pages(path)
        for _ in range(5):
            await store.purge(ZERO, 1)
        assert count_waiting_pages(path) == waiting_pages

    await purge_until(store, lambda: wal.stat().st_size == 64 * MIB, "the WAL has its usual size")


async def test_an_idle_store_stops_committing_beside_readers_that_overlap(
    store: SqliteStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each checkpoint is complete, but one reader or another always uses the WAL, which keeps it from restarting."""
    wal = await begin_shrinking(store, path, monkeypatch)

    reader = begin_reading(path)
    written_at = []
    for _ in range(20):
        await store.purge(ZERO, 1)
        with closing(reader):
            reader = begin_reading(path)
        written_at.append(wal.stat().st_mtime_ns)
    reader.close()

    assert len(set(written_at[-5:])) == 1
    assert wal.stat().st_size == 64 * MIB


AFTER_THE_MAIN_THREAD = """
import asyncio, sys, threading
from pathlib import Path
from tests.plugins.store_sqlite.test_long_readers import *

async def serve(path, has_round):
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        reader = await write_during_a_read(store, path) if has_round else None
        opened.set()
        threading.main_thread().join()

        with closing(reader or await write_during_a_read(store, path)):
            await store.apply([Mutation("small", SMALL)])
            await store.purge(ZERO, 1)
        await purge_until(store, lambda: not count_waiting_pages(path), "the writer has copied the WAL")
    print("done")

opened = threading.Event()
work = serve(Path(sys.argv[1]), sys.argv[2] == "True")
threading.Thread(target=asyncio.new_event_loop().run_until_complete, args=[work]).start()
opened.wait()
"""


@pytest.mark.parametrize("has_round", [False, True])
def test_the_store_works_after_the_main_thread_has_ended(path: Path, has_round: bool) -> None:
    """An application may serve in a thread of its own, and let its main thread end."""
    command = [sys.executable, "-c", AFTER_THE_MAIN_THREAD, str(path), str(has_round)]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.stdout == "done\n", done.stderr


@pytest.mark.parametrize("noticed_by", ["write", "purge"])
async def test_the_copy_stops_when_the_file_is_truncated(copying: Copying, path: Path, noticed_by: str) -> None:
    """Only the page that is on its way reaches the file."""
    store = copying.store
    os.truncate(path, 0)

    with pytest.raises(ReadOnlyError):
        await (store.apply([Mutation("small", LARGE)]) if noticed_by == "write" else store.purge(ZERO, 1))
    copying.resume.set()
    await store.aclose()

    assert copying.pages.total() == 100


@pytest.mark.parametrize("change", ["truncate", "replace"])
async def test_no_copy_begins_after_the_file_was_changed(store: SqliteStore, path: Path, change: str) -> None:
    """The file changes while the reader still holds back the checkpoints."""
    with closing(await write_during_a_read(store, path)):
        if change == "replace":
            path.unlink()
        path.write_bytes(b"")

        with pytest.raises(ReadOnlyError):
            await store.purge(ZERO, 1)
    await store.aclose()

    assert path.read_bytes() == b""


async def test_a_removed_wal_is_saved_during_the_copy(copying: Copying, path: Path) -> None:
    """The next write stops the copy, and moves all pages into the database file, so that a kill loses nothing."""
    Path(f"{path}-wal").unlink()
    copying.store.set_deadline(30)

    writing = asyncio.create_task(copying.store.apply([Mutation("small", SMALL)]))
    await asyncio.sleep(0)  # the first attempt meets the running checkpoint
    copying.resume.set()
    with pytest.raises(ReadOnlyError, match="Restart this node with SIGTERM"):
        await writing

    assert copying.pages[False] > 4000


async def test_the_lock_stays_and_closing_leaves_no_wal(copying: Copying, path: Path) -> None:
    """The store is closed in the middle of the copy."""
    program = "import sys, pathlib, kvcore_store_sqlite.database as d; d.DatabaseFile(pathlib.Path(sys.argv[1]))"
    other = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-c", program, str(path)], capture_output=True, text=True, check=False
    )
    assert "InUseError" in other.stderr

    closed = asyncio.create_task(copying.store.aclose())
    await asyncio.sleep(0)  # hand the closing to the writer's thread
    copying.resume.set()
    await closed

    assert not Path(f"{path}-wal").exists()
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        assert await store.get(["large/0"]) == [LARGE]
