"""Checkpoints that a reader cuts short. SQLite counts their pages as copied, but does not flush them."""

import errno
import logging
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path

import apsw
import pytest

from kvcore.errors import UnavailableError
from kvcore.model import ZERO, Entry, Mutation, version_at
from kvcore_store_sqlite import SqliteSettings, database
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.plugins.store_sqlite.disk import Disk
from tests.plugins.store_sqlite.test_long_readers import LARGE, SMALL, begin_reading, count_waiting_pages

KEYS = [f"small/{number:03}" for number in range(300)]
ENTRY = Entry(version_at(1), b"new" * 60)


class Scene:
    """A store with writes that are only in the WAL, and a reader that has begun after these writes.

    Attributes:
        is_failing: Whether flushes of the database file fail.
        actions: How often the database file was written and flushed.
    """

    def __init__(self, store: SqliteStore, disk: Disk, path: Path) -> None:
        self.store, self.disk, self.path = store, disk, path
        self.reader = begin_reading(path)
        self.is_failing = False
        self.actions = Counter[str]()

    def before(self, action: str, name: str) -> None:
        """Count or fail an action: see `Disk.before`."""
        if name == str(self.path):
            self.actions[action] += 1
            if action == "flush" and self.is_failing:
                raise apsw.IOError

    def fsync(self, file: int) -> None:
        """Pass the store's own flushes to the simulated disk."""
        assert os.path.samestat(os.fstat(file), self.path.stat())
        try:
            self.disk.flush(str(self.path))
        except apsw.IOError:
            raise OSError(errno.EIO, "Input/output error") from None

    async def assert_nothing_is_lost(self) -> None:
        """Let the disk work again, close the store, and read only what has reached the disk."""
        self.is_failing = False
        self.reader.close()
        await self.store.aclose()
        async with open_sqlite(SqliteSettings(path=str(self.path))):
            pass  # a store that was closed beside the reader has left its WAL

        copy = self.path.with_name("copy.db")
        copy.write_bytes(self.disk.flushed[str(self.path)])
        async with open_sqlite(SqliteSettings(path=str(copy))) as store:
            assert await store.get(KEYS) == [ENTRY] * len(KEYS)


@pytest.fixture
async def scene(disk: Disk, path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """Yield the scene. A write after the start of the reader keeps each checkpoint from being complete."""
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await store.apply([Mutation(key, ENTRY) for key in KEYS])
        scene = Scene(store, disk, path)
        await store.apply([Mutation("after the reader", SMALL)])

        disk.before = scene.before
        monkeypatch.setattr(os, "fsync", scene.fsync)
        with closing(scene.reader):
            yield scene
            scene.is_failing = False


async def by_an_idle_store(scene: Scene) -> None:
    """Let the store copy its old writes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(database, "_IDLE_S", 0)
        await scene.store.purge(ZERO, 1)


async def by_a_commit(scene: Scene) -> None:
    """Fill the WAL, so that the commit runs a checkpoint."""
    await scene.store.apply([Mutation("large", LARGE)])
    await scene.store.purge(ZERO, 1)


async def by_a_commit_alone(scene: Scene) -> None:
    """The same, but the next commit comes before the next purge."""
    await scene.store.apply([Mutation("large", LARGE)])


async def by_another_program(scene: Scene) -> None:
    """Run a checkpoint as a replication tool does."""
    with closing(apsw.Connection(str(scene.path))) as connection:
        connection.pragma("wal_checkpoint")
    await scene.store.purge(ZERO, 1)


async def by_closing(scene: Scene) -> None:
    """Close the store, while the reader stays."""
    await scene.store.aclose()


Checkpoint = Callable[[Scene], Awaitable[None]]
CHECKPOINTS = [by_an_idle_store, by_a_commit, by_a_commit_alone, by_another_program, by_closing]


@pytest.mark.parametrize("checkpoint", CHECKPOINTS)
async def test_a_failed_flush_is_reported_and_loses_nothing(
    scene: Scene, checkpoint: Checkpoint, caplog: pytest.LogCaptureFixture
) -> None:
    """The pages are flushed soon, and after a failure they are copied again."""
    scene.is_failing = True
    await checkpoint(scene)

    (warning,) = scene.store.warnings()
    assert "checkpoints fail" in warning
    assert "Input/output error" in warning
    assert ("kvcore_store_sqlite.database", logging.ERROR, warning) in caplog.record_tuples
    await scene.assert_nothing_is_lost()


async def test_closing_flushes_the_checkpoint_of_a_commit(scene: Scene) -> None:
    """The node stops before its next purge."""
    await scene.store.apply([Mutation("large", LARGE)])
    scene.reader.close()

    def fail_once(action: str, name: str) -> None:
        if (action, name) == ("flush", str(scene.path)):
            scene.disk.before = scene.before
            raise apsw.IOError

    scene.disk.before = fail_once
    await scene.assert_nothing_is_lost()


async def test_commits_copy_nothing_until_a_flush_succeeds(scene: Scene) -> None:
    """Each commit would leave pages without a flush on the failing disk. Only the purge tries again."""
    scene.is_failing = True
    await by_a_commit(scene)

    scene.actions.clear()
    await scene.store.apply([Mutation("during the fault", SMALL)])
    assert not scene.actions
    await scene.store.purge(ZERO, 1)
    assert scene.store.warnings()

    scene.is_failing = False
    scene.reader.close()
    await scene.store.purge(ZERO, 1)
    assert not scene.store.warnings()

    await scene.store.apply([Mutation("after the fault", LARGE)])
    assert count_waiting_pages(scene.path) == 0
    await scene.assert_nothing_is_lost()


async def test_a_backup_may_begin_after_the_warning(scene: Scene) -> None:
    """The guide advises that backup. Its reader would cut short the checkpoint of the next commit."""
    scene.reader.close()
    scene.is_failing = True
    with suppress(UnavailableError):  # SQLite ignores the error of its checkpoint, but the driver raises it
        await scene.store.apply([Mutation("large", LARGE)])
    await scene.store.purge(ZERO, 1)
    assert scene.store.warnings()

    scene.actions.clear()
    with closing(begin_reading(scene.path)):
        await scene.store.apply([Mutation("during the backup", SMALL)])
    assert not scene.actions


async def test_the_warning_stays_until_a_checkpoint_has_worked(scene: Scene) -> None:
    """The store tries again although no checkpoint is due."""
    scene.is_failing = True
    await by_another_program(scene)

    await scene.store.purge(ZERO, 1)
    assert scene.store.warnings()


@pytest.mark.parametrize("has_reader", [True, False])
async def test_an_idle_store_flushes_only_once(scene: Scene, has_reader: bool) -> None:
    """A disk without work may go to sleep."""
    if not has_reader:
        scene.reader.close()

    for _ in range(3):
        await by_an_idle_store(scene)
    assert scene.actions["flush"] == 1
