"""Listings of large tables: many short statements, each along the primary key."""

from __future__ import annotations

import pytest

from kvcore.backends import KeyRange
from kvcore.model import Entry, Mutation, Version
from kvcore_store_cockroach import CockroachSettings, scan
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.store import PgwireStore
from tests.plugins.store_cockroach.calls import postgresql_only
from tests.support.folder_cost import assert_folder_cost_is_constant

pytestmark = pytest.mark.slow

OLD = Version(f"{99:012x}" + "f" * 12)


async def test_a_listing_continues_after_its_time_limit(store: PgwireStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Among many deleted keys a call may find nothing; the next calls find every key that exists, in order."""
    monkeypatch.setattr(scan, "_MAX_CALL_S", -1.0)
    await store.apply([Mutation(f"{n:04}", Entry(OLD, None if n % 100 else b"")) for n in range(1000)])
    page = await store.scan(KeyRange().after("0001"), 2)
    assert (page.items, page.after) == ([], "0004")
    keys, after = [], page.after
    while after is not None:
        page = await store.scan(KeyRange().after(after), 40)
        keys += [item.key for item in page.items]
        after = page.after
    assert keys == [f"{n:04}" for n in range(100, 1000, 100)]


@postgresql_only
async def test_the_cost_of_folders_does_not_depend_on_their_keys(
    store: PgwireStore, test_db: CockroachSettings
) -> None:
    """Listing 100 folders over a million keys takes at most three times as long as over a thousand."""

    async def load(per_folder: int) -> None:
        async with await connect(test_db, test_db.hosts[0]) as connection:
            await connection.execute(
                "ALTER TABLE kvcore_entries DISABLE TRIGGER USER; DELETE FROM kvcore_entries"
            )  # no change log
            await connection.execute(
                """
                INSERT INTO kvcore_entries (key, version, media_type, value)
                SELECT lpad((n / %(count)s)::text, 2, '0') || '/' || lpad(n::text, 6, '0'), %(version)s, '', ''
                FROM generate_series(0, 100 * %(count)s - 1) AS n
                """,
                {"count": per_folder, "version": OLD},
            )

    await assert_folder_cost_is_constant(store, load)
