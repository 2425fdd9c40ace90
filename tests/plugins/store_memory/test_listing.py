"""The index of live keys, from which the memory store lists."""

import pytest

from kvcore_store_memory import MemoryStore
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
