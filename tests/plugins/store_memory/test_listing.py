"""The index of live keys, from which the memory store lists."""

from __future__ import annotations

import random

import pytest

from kvcore.backends import KeyRange
from kvcore_store_memory import MemoryStore, sorted_keys
from kvcore_store_memory import store as module
from tests.support.listing_cost import REMOVALS, add_live_keys, add_removed_keys, list_in_every_way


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
