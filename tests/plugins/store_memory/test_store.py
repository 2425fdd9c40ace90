"""The store in memory: the conformance suite, its clock and its listing."""

from __future__ import annotations

import random
from typing import ClassVar

import pytest

from kvcore.backends import BackendFactory, KeyRange, Store
from kvcore.model import Entry, Mutation
from kvcore.testing import StoreConformance
from kvcore.testing.samples import version
from kvcore_store_memory import FACTORY, MemoryStore, sorted_keys
from kvcore_store_memory import store as module
from tests.support.listing_cost import REMOVALS, add_live_keys, add_removed_keys, list_in_every_way


class TestMemoryStore(StoreConformance):
    """The conformance suite."""

    factory: ClassVar[BackendFactory[Store]] = FACTORY


async def test_lists_a_key_until_the_millisecond_of_its_expiry() -> None:
    """A key exists before its expiry time, and no longer at that time."""
    now_ms = 1000
    store = MemoryStore(now_ms=lambda: now_ms)
    await store.apply([Mutation("key", Entry(version(1), b"value", expires_at_ms=2000))])
    now_ms = 1999
    assert len((await store.scan(KeyRange(), 9)).items) == 1
    now_ms = 2000
    assert len((await store.scan(KeyRange(), 9)).items) == 0


async def test_lists_in_order_after_writes_and_purges() -> None:
    """Keys written between two listings appear in their place, and purged keys do not."""
    store = MemoryStore()
    for key in "cab":
        await store.apply([Mutation(key, Entry(version(1), b""))])
        await store.scan(KeyRange(), 9)
    await store.apply([Mutation("b", Entry(version(2)))])
    await store.purge(version(2**96 - 1), 9)
    await store.apply([Mutation("aa", Entry(version(3), b""))])
    assert [item.key for item in (await store.scan(KeyRange(), 9)).items] == ["a", "aa", "c"]


async def test_one_call_scans_a_limited_number_of_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """A listing of many expired keys takes several calls, so that the event loop is never blocked for long."""
    monkeypatch.setattr(module, "_MAX_SCAN_KEYS", 3)
    store = MemoryStore()
    await store.apply([Mutation(key, Entry(version(1), b"", expires_at_ms=1)) for key in "0123456"])
    await store.apply([Mutation(key, Entry(version(1), b"")) for key in "789"])
    pages = [await store.scan(KeyRange().after(after), 2) for after in (None, "2", "5", "8")]
    assert [page.after for page in pages] == ["2", "5", "8", None]
    assert [[item.key for item in page.items] for page in pages] == [[], [], ["7", "8"], ["9"]]


@pytest.mark.parametrize("removal", REMOVALS)
async def test_tombstones_cost_a_listing_nothing(monkeypatch: pytest.MonkeyPatch, removal: str) -> None:
    """It reads only the two live keys."""
    store = MemoryStore()
    await add_live_keys(store)
    await add_removed_keys(store, removal)
    monkeypatch.setattr(module, "_MAX_SCAN_KEYS", 2)
    await list_in_every_way(store)


def test_sorted_keys_behave_like_a_sorted_set(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds while chunks split and go. No chunk grows long, and no empty ones pile up."""
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK_KEYS", 3)
    rng, keys, names = random.Random(1), sorted_keys.SortedKeys(), [f"{number:02}" for number in range(40)]
    model: set[str] = set()
    for _ in range(2000):
        key = rng.choice(names)
        (keys.remove if key in model else keys.add)(key)
        model ^= {key}
        key_range = KeyRange(rng.choice(["", *names]), rng.choice([None, "", *names]), rng.random() < 0.5)
        expected = sorted((key for key in model if key in key_range), reverse=key_range.reverse)
        assert list(keys.within(key_range)) == expected
        assert all(0 < len(chunk) <= 3 for chunk in keys._chunks[1:])


async def test_keeps_nothing_of_replaced_and_purged_entries() -> None:
    """Renewing a key does not grow the memory, and a purge frees all of it."""
    now_ms = 0
    store = MemoryStore(now_ms=lambda: now_ms)
    for number in range(1, 100):
        await store.apply([Mutation("key", Entry(version(number), b"", expires_at_ms=number))])
    assert len(store._expiring._heap) <= 2
    now_ms = 99
    await store.purge(version(2**96 - 1), 9)
    assert not any((store._entries, *store._live_keys._chunks, store._expiring._heap, store._tombstones._heap))
