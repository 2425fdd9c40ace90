"""Power losses and errors of the disk, simulated by a virtual file system (VFS) under SQLite."""

import shutil
import sqlite3
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import apsw
import pytest

from deploy.servers.nodes import running_node
from kvcore.backends.wrapper import is_damaged
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, Entry, Mutation, Version, version_at
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.api.calls import make_client, put
from tests.plugins.store_sqlite.disk import Disk

# If a VFS raises several errors during one call, the driver reports all but the first as unraisable.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


@pytest.mark.slow
async def test_failing_checkpoints_are_reported(disk: Disk, path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The log and `/health` say so after the next purge, and the warning ends when the disk works again."""

    def fail(_: str, name: str) -> None:
        if name == str(path):
            raise apsw.IOError

    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        disk.before = fail
        with suppress(UnavailableError):  # SQLite ignores the error of its checkpoint, but the driver raises it
            await store.apply([Mutation("key", Entry(version_at(1), bytes(17 << 20)))])
        await store.purge(ZERO, 1)
        (warning,) = store.warnings()
        assert "checkpoints fail" in warning
        assert warning in caplog.messages
        disk.before = lambda *_: None
        await store.purge(ZERO, 1)
        assert not store.warnings()


class Scenario:
    """Writes with backups and failed flushes, and saves the files that power losses at random moments would leave.

    SQLite itself can lose pages in one case. A checkpoint that a backup holds back copies some pages without flushing
    them. If the flush of the next checkpoint fails, the system drops those pages too, and SQLite never copies them
    again. From then on, `losses` has no acknowledged writes that SQLite must recover.
    """

    def __init__(self, disk: Disk, path: Path, seed: int) -> None:
        self._disk, self._path, self._random = disk, path, Random(seed)
        self._acknowledged: dict[str, Version] = {}
        self._is_backing_up = self._has_failed_flush = self._has_partial_checkpoint = self._has_lost_pages = False
        self.written: dict[Version, Entry] = {}
        self.losses: list[tuple[Path, dict[str, Version]]] = []
        self.counts = Counter[str]()

    async def run(self) -> None:
        """Write until 100 power losses are saved."""
        database = DatabaseFile(self._path)
        database.writer.pragma("wal_autocheckpoint", 30)  # most of the risk is around checkpoints
        store = SqliteStore(database, SqliteSettings())
        with closing(apsw.Connection(str(self._path), flags=apsw.SQLITE_OPEN_READONLY)) as backup:
            self._disk.before = self._before
            while len(self.losses) < 100:
                if self._random.random() < 0.15:
                    self._is_backing_up = not self._is_backing_up
                    backup.execute("BEGIN; SELECT * FROM kvcore_store" if self._is_backing_up else "END").fetchall()
                await self._write(store)
        self._disk.before = lambda *_: None
        await store.aclose()

    async def _write(self, store: SqliteStore) -> None:
        size = self._random.choice([None, 10, 200, 5000])
        entry = Entry(version_at(len(self.written) + 1), None if size is None else self._random.randbytes(size))
        self.written[entry.version] = entry
        keys = [f"key {number}" for number in self._random.sample(range(20), 2)]
        self._has_partial_checkpoint = bool(self._disk.pending[str(self._path)])
        with suppress(UnavailableError):
            await store.apply([Mutation(key, entry) for key in keys])
            self._acknowledged |= dict.fromkeys(keys, entry.version)

    def _before(self, action: str, name: str) -> None:
        if self._random.random() < (0.15 if action == "flush" else 0.01):
            self._lose_power()
        if action == "flush" and len(self.losses) >= 50 and self._random.random() < 0.1:
            self._has_failed_flush = True
            self._has_lost_pages |= name == str(self._path) and self._has_partial_checkpoint
            raise apsw.IOError

    def _lose_power(self) -> None:
        folder = self._path.with_name(f"loss {len(self.losses)}")
        folder.mkdir()
        share = self._random.choice([0, 0.5, 0.95, 1])
        for name in self._disk.flushed:
            (folder / Path(name).name).write_bytes(self._disk.read(name, lambda: self._random.random() < share))
        self.losses.append((folder / self._path.name, {} if self._has_lost_pages else self._acknowledged.copy()))
        self.counts.update(during_backup=self._is_backing_up, after_failed_flush=self._has_failed_flush)


def recover_with_plain_sqlite(path: Path) -> dict[str, Entry]:
    """Return the entries that Python's own SQLite finds in a copy of the files, before any damaged page."""
    copy = shutil.copytree(path.parent, path.parent.with_name("plain"))
    query = """
        SELECT key, version, coalesce(entry.value, external.value)
        FROM kvcore_entries AS entry LEFT JOIN kvcore_external_values AS external ON external.id = external_id
    """
    entries = {}
    with closing(sqlite3.connect(copy / path.name)) as connection, suppress(sqlite3.DatabaseError):
        for key, version, value in connection.execute(query):
            entries[key] = Entry(version, value)
    shutil.rmtree(copy)
    return entries


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_a_power_loss_loses_no_acknowledged_write(disk: Disk, path: Path, seed: int) -> None:
    """After each of 100 power losses, the store opens and has all that SQLite recovers. A real node starts too."""
    scenario = Scenario(disk, path, seed)
    await scenario.run()
    assert min(scenario.counts["during_backup"], scenario.counts["after_failed_flush"]) >= 20
    for_node = shutil.copytree(scenario.losses[-1][0].parent, path.with_name("node"))
    for file, acknowledged in scenario.losses:
        recovered = recover_with_plain_sqlite(file)
        intact = {key: entry for key, entry in recovered.items() if entry == scenario.written[entry.version]}
        assert all(key in intact and intact[key].version >= version for key, version in acknowledged.items())
        async with open_sqlite(SqliteSettings(path=str(file))) as store:
            for key, entry in recovered.items():
                (found,) = await store.get([key])
                assert found == entry if key in intact else is_damaged(found)
            await store.ping()
        shutil.rmtree(file.parent)
    with running_node({"store.sqlite.path": str(for_node / path.name)}) as node, make_client(node) as client:
        assert put(client, "key", 1).is_success
