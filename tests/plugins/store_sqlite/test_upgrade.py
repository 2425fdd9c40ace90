"""Databases of older schemas."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import apsw
import pytest

from kvcore.backends import RecordId, Snapshot
from kvcore.errors import SettingsError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation, version_at
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries
from kvcore_store_sqlite import SqliteSettings, rows
from kvcore_store_sqlite.database import Database
from kvcore_store_sqlite.doctor import diagnose
from kvcore_store_sqlite.sql import migrations
from kvcore_store_sqlite.store import open_sqlite

ENTRIES = {
    "small": Entry(version(2), b"value", "text/plain"),
    "long" * 200: Entry(version(3), bytes(10_000)),
    "expired": Entry(version(4), b"value", expires_at_ms=5000),
    "deleted": Entry(version(5)),
}


@pytest.fixture
def path(path: Path) -> Path:
    """Return the path of a database of schema 4."""
    with closing(apsw.Connection(str(path))) as connection, connection:
        connection.execute(migrations()[4])
        connection.execute("PRAGMA user_version = 4; UPDATE change_epoch SET epoch = 7")
        connection.execute("INSERT INTO changes VALUES (1, 0, ?)", (b'{"small":null}',))
        connection.execute("INSERT INTO answered VALUES (?, 9000, ?)", (b"request", '["conflict"]'))
        rows.write(connection, [Mutation(key, entry) for key, entry in ENTRIES.items()], 0)
    return path


async def test_an_upgrade_keeps_the_data_and_starts_a_new_log(path: Path) -> None:
    """Entries and remembered results are there, and a purge finds the old tombstones and expired values."""
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        assert list(await store.get(list(ENTRIES))) == list(ENTRIES.values())
        repeated = Mutation("new", Entry(version(9), b""), ZERO, b"request")
        assert list(await store.apply([repeated])) == [ApplyResult(ApplyStatus.CONFLICT)]
        assert (await store.log_watermarks()).epoch != 7
        assert (await store.purge(version_at(1000), 9)).removed == 2
        assert list(await store.log_records([RecordId(0, 1)])) == [{"expired": version(4)}]


async def test_an_upgrade_from_schema_5_keeps_the_log_and_the_fences(path: Path) -> None:
    """Transactions see the old data, and cursors stay valid."""
    with closing(apsw.Connection(str(path))) as connection, connection:
        connection.execute(migrations()[5])
        connection.execute("PRAGMA user_version = 5; UPDATE change_epoch SET epoch = 7")
        connection.execute("INSERT INTO changes VALUES (1, 0, ?)", (f'{{"small":"{version(2)}"}}'.encode(),))
        connection.execute("INSERT INTO fences VALUES (?, 'del')", (version(8),))
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        snapshot = await commit_entries(store, dict.fromkeys(ENTRIES, Entry(version(9))), {bytes(32): b"result"})
        assert snapshot == Snapshot(ENTRIES, fences={"deleted": version(8)})
        assert (await store.log_watermarks()).epoch == 7
        assert list(await store.log_records([RecordId(0, 1)])) == [{"small": version(2)}]


async def test_the_doctor_upgrades_no_database(path: Path) -> None:
    """After an upgrade an older kvcore could not open it any more."""
    before = path.read_bytes()
    (finding,) = (await diagnose(SqliteSettings(path=str(path)))).findings
    assert finding.level == "ok"
    assert path.read_bytes() == before


@pytest.mark.parametrize(
    "change", ["PRAGMA user_version = 1", "PRAGMA user_version = 3", "CREATE TABLE kv_before_3 (key)"]
)
def test_refuses_the_schemas_of_development_versions(path: Path, change: str) -> None:
    """The error says what to do, and the file is left as it was."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute(change)
    before = path.read_bytes()
    with pytest.raises(SettingsError, match=r"cannot upgrade it.*kvctl export"):
        Database(path)
    assert path.read_bytes() == before
    assert list(path.parent.iterdir()) == [path]
