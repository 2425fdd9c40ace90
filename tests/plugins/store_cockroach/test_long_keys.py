"""Keys that are too long for an index of PostgreSQL. The conformance suite also uses such keys in every call."""

import random

import pytest

from kvcore.backends.changelog import RecordId
from kvcore.backends.key_range import KeyRange
from kvcore.backends.transactions import Commit
from kvcore.model import ZERO, Entry, Mutation
from kvcore.testing.samples import version
from kvcore_store_cockroach import CockroachSettings, purge, scan
from kvcore_store_cockroach.store import PgwireStore
from tests.plugins.store_cockroach.calls import locking, postgresql_only, put, query

pytestmark = postgresql_only

LONG = "k" * 3000
TAILS = ("", "\x01", "0", "f" * 64, "z", "é", "😀", "\U0010ffff")


async def list_keys(store: PgwireStore, key_range: KeyRange, limit: int) -> list[str]:
    """Return the keys of all pages."""
    page = await store.scan(key_range, limit)
    keys = [item.key for item in page.items]
    return keys if page.after is None else keys + await list_keys(store, key_range.after(page.after), limit)


@pytest.mark.parametrize("rounds", [5, pytest.param(300, marks=pytest.mark.slow)])
async def test_any_range_is_listed_in_order(store: PgwireStore, monkeypatch: pytest.MonkeyPatch, rounds: int) -> None:
    """Keys and bounds end just before, at and after the end of the head, which may be inside a character."""
    monkeypatch.setattr(scan, "_LONG_KEY_ROWS", 7)
    rng = random.Random(rounds)
    stems = [LONG[:size] for size in (1, 2044, 2046, 2047, 2048, 3000)] + ["😀" * 511]
    bounds = sorted({stem + first + second for stem in stems for first in TAILS for second in TAILS})
    written = rng.sample(bounds, 200)
    live, deleted, expired = written[:150], written[150:170], written[170:]
    await store.apply([put(key) for key in live] + [put(key, value=None) for key in deleted])
    await store.apply([Mutation(key, Entry(version(1), b"", expires_at_ms=1)) for key in expired])

    for _ in range(rounds):
        start, end = sorted(rng.sample(bounds, 2))
        key_range = KeyRange(start, rng.choice([end, end, None]), reverse=rng.random() < 0.5)
        expected = sorted((key for key in live if key in key_range), reverse=key_range.reverse)
        listed = await list_keys(store, key_range, rng.choice([1, 5, 1000]))
        assert list(map(bounds.index, listed)) == list(map(bounds.index, expected))


async def test_a_key_is_not_confused_with_an_index_key(store: PgwireStore, test_db: CockroachSettings) -> None:
    """A client may write the index key of another key. The format of index keys must never change."""
    await store.apply([put(LONG)])
    index_key = LONG[:2048] + "1e668e6b850b1eb4bb89dc81d727b07b973d7d19e8fc87bcc55ab21c0a88da7a"
    assert await query(test_db, "SELECT key, long_key FROM kvcore_entries") == [(index_key, LONG)]

    await store.apply([put(index_key, 2)])
    assert await store.versions([LONG, index_key, LONG[:2048]]) == [version(1), version(2), ZERO]


async def test_fences_transactions_and_the_log_see_the_whole_key(store: PgwireStore) -> None:
    """The keys differ only after their heads."""
    fenced, free, locked = (LONG + tail for tail in ("a/1", "b/1", "c/1"))
    await store.add_prefix_fence(f"{LONG}a/", version(5))
    await store.apply([put(fenced), put(free)])
    await store.transact(
        locking("a", fenced, locked), lambda snapshot: Commit([put(key, 6) for key in snapshot.prefix_fences])
    )
    assert await store.log_records([RecordId(0, 1), RecordId(0, 2)]) == [{free: version(1)}, {fenced: version(6)}]
    assert await store.get(["a", locked]) == [None, None]


async def test_the_purge_counts_the_whole_key(store: PgwireStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise one record of the change log could have 2,000 keys of 64 KiB."""
    monkeypatch.setattr(purge, "_MAX_BYTES", len(LONG))
    await store.apply([Mutation(LONG + tail, Entry(version(1), b"", expires_at_ms=1)) for tail in "ab"])
    assert (await store.purge(ZERO, 10)).more
