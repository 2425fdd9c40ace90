"""Listings of large tables: many short statements, each along the primary key."""

from __future__ import annotations

import pytest

from kvcore.model import Entry, Mutation, Version
from kvcore_store_cockroach import scan
from kvcore_store_cockroach.store import CockroachStore

pytestmark = pytest.mark.slow

OLD = Version(f"{99:012x}" + "f" * 12)


async def test_a_listing_continues_after_its_time_limit(store: CockroachStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Among many deleted keys a call may find nothing; the next calls find every key that exists, in order."""
    monkeypatch.setattr(scan, "_MAX_CALL_S", -1.0)
    await store.apply([Mutation(f"{n:04}", Entry(OLD, None if n % 100 else b"")) for n in range(1000)])
    page = await store.scan("", "0001", 2)
    assert (page.items, page.after) == ([], "0004")
    keys, after = [], page.after
    while after is not None:
        page = await store.scan("", after, 40)
        keys += [item.key for item in page.items]
        after = page.after
    assert keys == [f"{n:04}" for n in range(100, 1000, 100)]
