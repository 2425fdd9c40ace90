"""Listings of large tables: many short statements, each along the index of live keys."""

import random

import pytest

from kvcore.backends.key_range import KeyRange
from kvcore.model import Entry, Mutation, Version
from kvcore_store_cockroach import CockroachSettings, scan
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.store import PgwireStore
from tests.plugins.store_cockroach.calls import postgresql_only, query
from tests.support.folder_cost import assert_folder_cost_is_constant
from tests.support.listing_cost import REMOVALS, add_live_keys, add_removed_keys, list_in_every_way

pytestmark = pytest.mark.slow

OLD = Version(f"{99:012x}" + "f" * 12)
WORK = """
SELECT sum(pg_stat_get_xact_tuples_returned(oid)), sum(pg_stat_get_xact_blocks_fetched(oid))
FROM pg_class
WHERE relnamespace IN ('public'::regnamespace, 'pg_toast'::regnamespace)
"""


async def test_a_listing_continues_after_its_time_limit(store: PgwireStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Among many expired keys a call may find nothing; the next calls find every key that exists, in order."""
    monkeypatch.setattr(scan, "_MAX_CALL_S", -1.0)
    await store.apply([Mutation(f"{n:04}", Entry(OLD, b"", expires_at_ms=1 if n % 100 else None)) for n in range(1000)])
    page = await store.scan(KeyRange().after("0001"), 2)
    assert page.items == []
    keys, after = [], page.after
    assert page.after == "0004"
    while after is not None:
        page = await store.scan(KeyRange().after(after), 40)
        keys += [item.key for item in page.items]
        after = page.after
    assert keys == [f"{n:04}" for n in range(100, 1000, 100)]


async def count_work(store: PgwireStore, connection: Connection, listings=list_in_every_way) -> tuple[int, int]:
    """Return the rows and the pages that the listings read on a connection."""
    async with connection.transaction():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(store._database, "run", connection.run)
            ((rows, pages),) = await (await connection.execute(WORK)).fetchall()
            await listings(store)
            ((later_rows, later_pages),) = await (await connection.execute(WORK)).fetchall()
    return int(later_rows - rows), int(later_pages - pages)


@postgresql_only
@pytest.mark.parametrize("removal", REMOVALS)
async def test_tombstones_cost_a_listing_nothing(store: PgwireStore, test_db: CockroachSettings, removal: str) -> None:
    """The plans are from when there were none. Until a vacuum, only the first listing checks the deleted rows."""
    await add_live_keys(store)
    async with await connect(test_db, test_db.hosts[0]) as connection:
        await connection.execute("ALTER TABLE kvcore_entries SET (autovacuum_enabled = off)")
        await connection.execute("VACUUM ANALYZE kvcore_entries")
        rows, pages = await count_work(store, connection)
        await add_removed_keys(store, removal)
        await count_work(store, connection)
        later_rows, later_pages = await count_work(store, connection)
        assert later_rows == rows
        assert later_pages < 10 * pages  # each of the scans may still pass the dozen or two pages of the index
        await connection.execute("VACUUM kvcore_entries")
        later_rows, later_pages = await count_work(store, connection)
        assert later_rows == rows
        assert later_pages < 3 * pages


@postgresql_only
async def test_a_listing_reads_no_values(store: PgwireStore, test_db: CockroachSettings) -> None:
    """Large values take the same work as small ones."""
    await add_live_keys(store)
    async with await connect(test_db, test_db.hosts[0]) as connection:
        await count_work(store, connection)  # makes the plans
        work = await count_work(store, connection)
        await add_live_keys(store, random.Random(1).randbytes(1 << 20), 2)
        assert await count_work(store, connection) == work


@postgresql_only
async def test_a_vacuum_soon_removes_deleted_keys_from_the_index(test_db: CockroachSettings) -> None:
    """The table asks for it early, and does not let it skip the indexes."""
    ((options,),) = await query(test_db, "SELECT reloptions FROM pg_class WHERE relname = 'kvcore_entries'")
    assert options == ["autovacuum_vacuum_scale_factor=0.01", "vacuum_index_cleanup=on"]


@postgresql_only
async def test_the_cost_of_folders_does_not_depend_on_their_keys(
    store: PgwireStore, test_db: CockroachSettings
) -> None:
    """Listing 100 folders over a million keys needs at most three times the work of a thousand."""

    async def load(per_folder: int) -> None:
        async with await connect(test_db, test_db.hosts[0]) as connection:
            await connection.execute(
                "ALTER TABLE kvcore_entries DISABLE TRIGGER USER; DELETE FROM kvcore_entries"
            )  # no change log
            await connection.execute("SET statement_timeout = 0")  # a million rows take long on a busy machine
            await connection.execute(
                """
                INSERT INTO kvcore_entries (key, version, media_type, value)
                SELECT lpad((n / %(count)s)::text, 2, '0') || '/' || lpad(n::text, 6, '0'), %(version)s, '', ''
                FROM generate_series(0, 100 * %(count)s - 1) AS n
                """,
                {"count": per_folder, "version": OLD},
            )

    async def count_rows(listing) -> int:
        async with await connect(test_db, test_db.hosts[0]) as connection:
            await count_work(store, connection, listing)  # makes the plans
            rows, _ = await count_work(store, connection, listing)
        return rows

    await assert_folder_cost_is_constant(load, count_rows)
