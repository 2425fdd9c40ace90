"""The schema: its names, and later migrations."""

from contextlib import closing
from pathlib import Path

import pytest

from kvcore import __version__
from kvcore.errors import SettingsError
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.doctor import diagnose
from kvcore_store_sqlite.locking import InUseError
from kvcore_store_sqlite.migrate import migrate
from kvcore_store_sqlite.sql import migrations
from tests.plugins.store_sqlite.test_commands import fill
from tests.support.kvctl import kvctl

LATER = max(migrations()) + 1
ADD_TABLE = "CREATE TABLE kvcore_later (id INTEGER PRIMARY KEY)"


def test_all_names_begin_with_kvcore(database: DatabaseFile) -> None:
    """This includes the indexes that SQLite would name itself."""
    with closing(database):
        names = [name for (name,) in database.reader.execute("SELECT name FROM sqlite_schema")]
    assert "kvcore_entries" in names
    assert [name for name in names if not name.startswith("kvcore_")] == []


async def test_migrate_applies_a_later_migration_once(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The data stays. The doctor applies nothing, because the older version cannot open the database afterwards."""
    settings = SqliteSettings(path=str(path))
    await fill(path, 3)
    with monkeypatch.context() as later_version:
        later_version.setitem(migrations(), LATER, ADD_TABLE)
        later_version.setattr("kvcore.__version__", "99.0.0")
        before = path.read_bytes()
        assert [finding.level for finding in (await diagnose(settings)).findings] == ["ok"]
        assert path.read_bytes() == before
        assert [await migrate(settings), await migrate(settings)] == [[f"{LATER:04}"], []]
        assert "3 keys" in kvctl("sqlite", "check", "--path", str(path)).stdout
    with pytest.raises(SettingsError, match="a newer version of kvcore"):
        DatabaseFile(path)


async def test_a_release_can_be_taken_back_if_the_migration_allows_it(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The older release reads and writes, and leaves the later migration in place."""
    await fill(path, 3)
    with monkeypatch.context() as later_version:
        script = f"-- oldest version: {__version__}\nALTER TABLE kvcore_entries ADD COLUMN later TEXT"
        later_version.setitem(migrations(), LATER, script)
        later_version.setattr("kvcore.__version__", "99.0.0")
        DatabaseFile(path).close()
    await fill(path, 5)
    assert await migrate(SqliteSettings(path=str(path))) == []
    assert "5 keys" in kvctl("sqlite", "check", "--path", str(path)).stdout


def test_a_failed_migration_leaves_nothing(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """So a node applies it when it starts again."""
    DatabaseFile(path).close()
    monkeypatch.setitem(migrations(), LATER, f"{ADD_TABLE}; DROP TABLE missing")
    with pytest.raises(SettingsError, match="no such table"):
        DatabaseFile(path)
    monkeypatch.setitem(migrations(), LATER, ADD_TABLE)
    with closing(DatabaseFile(path)) as database:
        assert database.reader.table_exists("main", "kvcore_later")


async def test_migrate_leaves_a_database_to_its_node(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It creates none, and fails on one that is in use only if there is something to apply."""
    settings = SqliteSettings(path=str(path))
    assert await migrate(settings) == []
    assert list(path.parent.iterdir()) == []
    with closing(DatabaseFile(path)):
        assert await migrate(settings) == []
        monkeypatch.setitem(migrations(), LATER, ADD_TABLE)
        with pytest.raises(InUseError):
            await migrate(settings)


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE kvcore_entries DROP COLUMN value_checksum",
        "DROP INDEX kvcore_entries_live",
        "DROP TABLE kvcore_migrations",
    ],
)
async def test_another_layout_is_named(path: Path, change: str) -> None:
    """The start and `migrate` both refuse it, although no migration is missing. Tables of other tools are fine."""
    with closing(DatabaseFile(path)) as database:
        database.writer.execute("CREATE TABLE replication (position)")
    with closing(DatabaseFile(path)) as database:
        database.writer.execute(change)
    with pytest.raises(SettingsError, match="another layout"):
        DatabaseFile(path)
    with pytest.raises(SettingsError, match="another layout"):
        await migrate(SqliteSettings(path=str(path)))
