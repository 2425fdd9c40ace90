"""Fixtures that open a store and fill it, for all parts of its suite."""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import ClassVar

import msgspec
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import ChangeLog, HighWatermarks, RecordId
from kvcore.backends.factory import BackendFactory, require
from kvcore.backends.store import PurgeResult, Store
from kvcore.backends.transactions import Commit, SavedResult, Snapshot, Transaction
from kvcore.model import ZERO, ApplyStatus, Entry, Mutation, Version
from kvcore.testing.backend import BackendConformance

Write = Callable[[Store, Mapping[str, Entry]], Awaitable[object]]
"""A function that writes entries to a store."""


class StoreFixtures(BackendConformance):
    """Opens the store for each test."""

    factory: ClassVar[BackendFactory[Store]]

    @pytest.fixture
    async def store(self, settings: msgspec.Struct) -> AsyncIterator[Store]:
        """Yield the open store after it has connected, so that it knows the limits of its server."""
        async with self._open(settings) as store:
            await store.ping()
            purge_horizon = (await read_snapshot(store, [], read_only=True)).purge_horizon
            assert purge_horizon == ZERO, (
                "this store has purged rows before: the fixture `settings` must give an empty store"
            )
            yield store

    @pytest.fixture(params=["apply", "transact"])
    def write(self, request: pytest.FixtureRequest) -> Write:
        """Run the test once for each way to write. A store has separate code for them, and must treat both alike."""
        return self.write_entries if request.param == "apply" else commit_entries

    async def write_entries(self, store: Store, entries: Mapping[str, Entry]) -> None:
        """Write entries with `apply`."""
        results = await store.apply([Mutation(key, entry) for key, entry in entries.items()])
        refused = [result for result in results if result.status is not ApplyStatus.APPLIED]
        assert not refused, f"not applied: {refused}"

    async def open_reader(self, store: Store) -> _Reader | None:
        """Return a reader at the end of the log, or None if the store does not have the capability."""
        return await follow_log(store) if Capability.CHANGES in self.factory.capabilities else None


async def follow_log(store: Store) -> _Reader:
    """Return a reader at the end of the log."""
    log = require(store, Capability.CHANGES)
    watermarks = await log.log_watermarks()
    assert 1 <= len(watermarks.numbers) <= 64
    return _Reader(log, watermarks)


class _Reader(msgspec.Struct):
    log: ChangeLog
    watermarks: HighWatermarks

    async def advance(self) -> list[RecordId]:
        """Return the ids of all records since the last call, and check that each has a header."""
        before, self.watermarks = self.watermarks, await self.log.log_watermarks()
        assert self.watermarks.epoch == before.epoch

        ids: list[RecordId] = []
        for partition, (read, end) in enumerate(zip(before.numbers, self.watermarks.numbers, strict=True)):
            assert end >= read
            ids += [RecordId(partition, number + 1) for number in range(read, end)]

        gaps = [id_ for id_, header in zip(ids, await self.log.log_headers(ids), strict=True) if header is None]
        assert not gaps, "the log has a gap: number the records in the order of their commits, not with a sequence"
        return ids

    async def read_new(self) -> dict[str, Version]:
        """Return the keys of all records since the last call."""
        ids = await self.advance()
        keys: dict[str, Version] = {}
        for id_, record in zip(ids, await self.log.log_records(ids), strict=True):
            assert record, f"{id_} has a header, but is missing or empty"
            keys |= record
        return keys


async def transact(
    store: Store,
    keys: Iterable[str],
    decide: Callable[[Snapshot], Commit],
    digests: Sequence[bytes] = (),
    **fields: object,
) -> Snapshot:
    """Run a transaction, and return its last snapshot. It reads all values, unless `fields` say otherwise."""
    snapshots: list[Snapshot] = []

    def record(snapshot: Snapshot) -> Commit:
        snapshots.append(snapshot)
        return decide(snapshot)

    ordered = sorted(keys)
    transaction = Transaction(keys=ordered, value_keys=frozenset(ordered), max_bytes=64 << 20, digests=sorted(digests))
    await store.transact(msgspec.structs.replace(transaction, **fields), record)
    return snapshots[-1]


async def read_snapshot(store: Store, keys: Iterable[str], digests: Sequence[bytes] = (), **fields: object) -> Snapshot:
    """Run a transaction that writes nothing."""
    return await transact(store, keys, lambda _: Commit(), digests, **fields)


def to_save(results: Mapping[bytes, bytes], ttl_s: int = 600) -> dict[bytes, SavedResult]:
    """Return the results of a commit that have this data, by digest."""
    return {digest: SavedResult(data, ttl_s) for digest, data in results.items()}


async def commit_entries(
    store: Store, entries: Mapping[str, Entry], results: Mapping[bytes, bytes] | None = None, ttl_s: int = 600
) -> Snapshot:
    """Write entries and results in one transaction."""
    commit = Commit([Mutation(key, entry) for key, entry in entries.items()], to_save(results or {}, ttl_s))
    return await transact(store, entries, lambda _: commit, list(commit.results))


def unique_version(ms: int) -> Version:
    """Return a version with this timestamp and a random suffix, so that fences of different tests do not collide."""
    return Version(f"{ms:012x}{secrets.token_hex(6)}")


async def purge_all(store: Store, before: Version) -> None:
    """Purge everything that was deleted or expired before a version."""
    while (await store.purge(before, 1000)).more:
        pass


async def purge_up_to(store: Store, before: Version, limit: int) -> PurgeResult:
    """Purge until the limit or the end is reached. A call of a slow store may return before either."""
    removed, more = 0, True
    while more and removed < limit:
        purged = await store.purge(before, limit - removed)
        removed, more = removed + purged.removed, purged.more
    return PurgeResult(removed, more)
