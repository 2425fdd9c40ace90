"""Listings and purges of large tables: many short statements, each along the primary key."""

from __future__ import annotations

from hashlib import sha256

import pytest

from kvcore.model import ZERO, Entry, Mutation, Verdict, Version
from kvcore_store_cockroach import walking
from kvcore_store_cockroach.store import CockroachStore

pytestmark = pytest.mark.slow

BEFORE = Version(f"{100:012x}" + "0" * 12)
OLD, YOUNG = Version(f"{99:012x}" + "f" * 12), Version(f"{100:012x}" + "f" * 12)
DEAD = [Entry(OLD), Entry(OLD, b"expired", expires_at_ms=99)]
ALIVE = [Entry(OLD, b"value"), Entry(YOUNG), Entry(OLD, b"expired later", expires_at_ms=100), Entry(OLD, b"")]


async def test_a_listing_continues_where_its_time_was_up(
    store: CockroachStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Among many deleted keys a call may find nothing; the next calls find every key that exists, in order."""
    monkeypatch.setattr(walking, "_CALL_S", -1.0)
    await store.apply([Mutation(f"{n:04}", Entry(OLD, None if n % 100 else b"")) for n in range(1000)])
    found = await store.scan("", "0001", 2)
    assert (found.listed, found.after) == ([], "0004")
    keys, after = [], found.after
    while after is not None:
        found = await store.scan("", after, 40)
        keys += [line.key for line in found.listed]
        after = found.after
    assert keys == [f"{n:04}" for n in range(100, 1000, 100)]


@pytest.mark.parametrize(
    ("call_s", "limit", "removed"),
    [
        (60.0, 100, [10]),
        (60.0, 3, [3, 3, 3, 1]),
        # One call for each stretch of keys, one that finds no more of them, and one for the requests.
        (-1.0, 100, [*[2, 0] * 5, 0, 0]),
    ],
    ids=["whole", "limited", "interrupted"],
)
async def test_purges_go_through_all_keys_in_stretches(
    store: CockroachStore, monkeypatch: pytest.MonkeyPatch, call_s: float, limit: int, removed: list[int]
) -> None:
    """Each call continues where the last one stopped, and together they remove exactly what ended before the bound."""
    monkeypatch.setattr(walking, "_STEP_ROWS", 3)
    monkeypatch.setattr(walking, "_CALL_S", call_s)
    keys = [f"key {number:02}" for number in range(30)]
    await store.apply([Mutation(key, entry) for key, entry in zip(keys, [*DEAD, *ALIVE] * 5, strict=True)])
    calls = [await store.purge(BEFORE, limit) for _ in removed]
    assert [call.removed for call in calls] == removed
    assert [call.more for call in calls] == [True] * (len(removed) - 1) + [False]
    assert [entry for entry in await store.get(keys) if entry is not None] == ALIVE * 5


async def test_purges_forget_old_requests(store: CockroachStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Answers given before the bound are removed, up to the limit of each call; younger ones stay."""
    monkeypatch.setattr(walking, "_STEP_ROWS", 3)

    def create(number: int, stamp: Version) -> Mutation:
        return Mutation(f"new {number}", Entry(stamp, b""), ZERO, sha256(b"%d" % number).digest())

    await store.apply([create(number, (OLD, YOUNG)[number % 2]) for number in range(20)])
    assert [(await store.purge(BEFORE, 4)).removed for _ in range(4)] == [4, 4, 2, 0]
    outcomes = await store.apply([create(number, Version("f" * 24)) for number in range(20)])
    assert [outcome.verdict for outcome in outcomes] == [Verdict.CONFLICT, Verdict.APPLIED] * 10
