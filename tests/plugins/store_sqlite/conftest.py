"""An open SQLite store, and the parts that it is made of."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import apsw
import pytest

from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.store import SqliteStore
from tests.plugins.store_sqlite.disk import Disk


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return the path of the database."""
    return tmp_path / "kv.db"


@pytest.fixture
def disk(path: Path) -> Iterator[Disk]:
    """Put the database on a simulated disk."""
    disk = Disk(path)
    yield disk
    disk.unregister()
    apsw.set_default_vfs("unix")


@pytest.fixture
def database(path: Path) -> DatabaseFile:
    """Return an open database; the store closes it."""
    return DatabaseFile(path)


@pytest.fixture
async def store(path: Path, database: DatabaseFile) -> AsyncIterator[SqliteStore]:
    """Yield a store on that database, with its clock at 1,000,000 ms."""
    store = SqliteStore(database, SqliteSettings(path=str(path)), now_ms=lambda: 1_000_000)
    yield store
    await store.aclose()
