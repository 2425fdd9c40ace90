"""The store in memory: the conformance suite, its clock and its listing."""

from typing import ClassVar

import pytest

from kvcore.backends.factory import BackendFactory
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.model import Entry, Mutation
from kvcore.testing import StoreConformance
from kvcore.testing.samples import version
from kvcore_store_memory import FACTORY, MemoryStore
from kvcore_store_memory import store as module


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


async def test_keeps_nothing_of_replaced_and_purged_entries() -> None:
    """Renewing a key does not grow the memory, and a purge frees all of it."""
    now_ms = 0
    store = MemoryStore(now_ms=lambda: now_ms)
    for number in range(1, 100):
        await store.apply([Mutation("key", Entry(version(number), b"", expires_at_ms=number))])
    assert len(store._expiring._sorted) == 1
    now_ms = 99
    await store.purge(version(2**96 - 1), 9)
    assert not any((store._entries, store._live_keys, store._expiring._sorted, store._tombstones._sorted))
