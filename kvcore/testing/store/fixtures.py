"""Fixtures that open a store and fill it, for all parts of its suite."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import ClassVar

import msgspec
import pytest

from kvcore.backends import BackendFactory, PurgeResult, Store
from kvcore.model import ApplyStatus, Entry, Mutation, Version
from kvcore.testing.backend import BackendConformance

__all__ = ("StoreFixtures", "purge_all", "purge_up_to")


class StoreFixtures(BackendConformance):
    """Opens the store for each test."""

    factory: ClassVar[BackendFactory[Store]]

    @pytest.fixture
    async def store(self, settings: msgspec.Struct) -> AsyncIterator[Store]:
        """Yield the open store after it has connected, so that it knows the limits of its server."""
        async with self.factory.open(settings) as store:
            await store.ping()
            yield store

    async def write_entries(self, store: Store, entries: Mapping[str, Entry]) -> None:
        """Write entries to the store."""
        results = await store.apply([Mutation(key, entry) for key, entry in entries.items()])
        refused = [result for result in results if result.status is not ApplyStatus.APPLIED]
        assert not refused, f"not applied: {refused}"


async def purge_all(store: Store, before: Version) -> None:
    """Remove all that ended before a version, such as earlier tests have left."""
    while (await store.purge(before, 1000)).more:
        pass


async def purge_up_to(store: Store, before: Version, limit: int) -> PurgeResult:
    """Purge until the limit or the end is reached. A call of a slow store may return before either."""
    removed, more = 0, True
    while more and removed < limit:
        purged = await store.purge(before, limit - removed)
        removed, more = removed + purged.removed, purged.more
    return PurgeResult(removed, more)
