"""What a listing costs, and what its index costs the writes."""

import itertools

import apsw
import pytest

from kvcore.backends.key_range import KeyRange
from kvcore.model import Entry, Mutation
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.store import SqliteStore
from tests.support.listing_cost import REMOVALS, add_live_keys, add_removed_keys, list_in_every_way

paddings = pytest.mark.parametrize("padding", ["", "x" * 400], ids=["short", "long"])


async def count_work(store: SqliteStore, database: DatabaseFile) -> tuple[int, int]:
    """Return the steps of SQLite's virtual machine and the pages that the listings take."""
    await list_in_every_way(store)  # loads the schema and prepares the statements
    steps = itertools.count()
    kinds = (apsw.SQLITE_DBSTATUS_CACHE_HIT, apsw.SQLITE_DBSTATUS_CACHE_MISS)
    before = sum(database.reader.status(kind)[0] for kind in kinds)
    database.reader.set_progress_handler(lambda: next(steps) < 0, 1)  # True would interrupt the statement
    await list_in_every_way(store)
    database.reader.set_progress_handler(None)
    return next(steps), sum(database.reader.status(kind)[0] for kind in kinds) - before


@pytest.mark.slow
@paddings
@pytest.mark.parametrize("removal", REMOVALS)
async def test_tombstones_cost_a_listing_nothing(
    store: SqliteStore, database: DatabaseFile, removal: str, padding: str
) -> None:
    """It takes the same steps. Only the way to a row may have more pages."""
    await add_live_keys(store)
    steps, pages = await count_work(store, database)
    await add_removed_keys(store, removal, padding)
    later_steps, later_pages = await count_work(store, database)
    assert later_steps == steps
    assert later_pages < 2 * pages


async def test_a_listing_reads_no_values(store: SqliteStore, database: DatabaseFile) -> None:
    """Large values take the same work as small ones."""
    await add_live_keys(store)
    work = await count_work(store, database)
    await add_live_keys(store, bytes(1 << 20), 2)
    assert await count_work(store, database) == work


@paddings
async def test_a_key_that_is_written_again_is_listed_again(store: SqliteStore, padding: str) -> None:
    """It keeps its large value while it moves into the index."""
    key = f"key{padding}"
    for number, value in enumerate((None, bytes(1000), None, None, b"x" * 1000, b"small"), start=1):
        entry = Entry(version(number), value)
        await store.apply([Mutation(key, entry)])
        assert list(await store.get([key])) == [entry]
        assert len((await store.scan(KeyRange(), 9)).items) == (value is not None)


async def test_an_overwrite_changes_no_index(store: SqliteStore, database: DatabaseFile) -> None:
    """It writes the page of its row and that of the change log, also in a transaction."""
    await store.apply([Mutation("key", Entry(version(1), b"first"))])
    before, _ = database.writer.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE)
    await store.apply([Mutation("key", Entry(version(2), b"second"))])
    await commit_entries(store, {"key": Entry(version(3), b"third")})
    assert database.writer.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE)[0] - before == 2 * 2
