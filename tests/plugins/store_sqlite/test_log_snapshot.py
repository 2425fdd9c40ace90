"""Snapshots of the SQLite store, which share their connection with all other reads."""

import asyncio

import pytest

from kvcore.backends.transactions import Commit
from kvcore.model import Entry, Mutation
from kvcore.testing.samples import version
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.snapshots import write_commit
from kvcore_store_sqlite.store import SqliteStore

ENTRY = Entry(version(1), b"x")


async def test_a_snapshot_does_not_see_a_commit_that_ends_meanwhile(store: SqliteStore, database: DatabaseFile) -> None:
    """The thread that commits can finish between any two reads. Later reads see that commit."""

    async def read(view):
        await view.log_watermarks()
        with database.writer:
            write_commit(database.writer, Commit([Mutation("key", ENTRY)]), now_ms=0)
        return await view.get(["key"])

    assert await store.log_snapshot(read) == [None]
    assert await store.get(["key"]) == [ENTRY]


async def test_a_reader_that_waits_for_something_else_is_refused(store: SqliteStore, database: DatabaseFile) -> None:
    """Other tasks would otherwise read from its snapshot."""
    with pytest.raises(RuntimeError, match="must wait for nothing but the snapshot"):
        await store.log_snapshot(lambda _: asyncio.sleep(0))
    assert not database.reader.in_transaction
