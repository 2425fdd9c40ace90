"""With the short deadlines and a slow link to the store, paged work finishes and fails no other request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from kvcore.backends.operations import ABSENT, DeletionPosition, Write
from kvcore.config.settings import HistorySettings
from kvcore.errors import UnavailableError, unwrap
from kvcore.model import ApplyResult, Entry, Mutation
from kvcore.node.changes.feed import Feed
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.testing.samples import version
from tests.support.fake_cluster import FakeCluster, make_settings
from tests.support.fakes import ChangeLogStore, loop_ms

PACKET_BYTES = 32 << 10
ROW_BYTES = 1500
"""A row takes the store as long as the transfer of this many bytes."""


class DistantStore(ChangeLogStore):
    """A store whose calls share a link. The default is 20 Mbit/s."""

    def __init__(self, bytes_per_s: float = 2_500_000) -> None:
        super().__init__()
        self.bytes_per_s = bytes_per_s
        self._link = asyncio.Lock()

    async def _transfer(self, entries: Iterable[Entry | None]) -> None:
        size_bytes = sum(ROW_BYTES + len((entry and entry.value) or b"") for entry in entries)
        for _ in range(size_bytes // PACKET_BYTES):
            async with self._link:
                await asyncio.sleep(PACKET_BYTES / self.bytes_per_s)

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        entries = await super().get(keys)
        await self._transfer(entries)
        return entries

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        await self._transfer(mutation.entry for mutation in mutations)
        return await super().apply(mutations)

    async def transact(self, transaction: Any, decide: Any) -> None:
        await self._transfer(
            self.entries.get(key) if key in transaction.value_keys else None for key in transaction.keys
        )
        await super().transact(transaction, decide)

    def fill(self, count: int, value_bytes: int) -> list[str]:
        """Store values without the link, and return their keys."""
        keys = [f"a/{number:04}" for number in range(count)]
        self.entries |= dict.fromkeys(keys, Entry(version(1), bytes(value_bytes)))
        return keys


@asynccontextmanager
async def second_client(cluster: FakeCluster) -> AsyncIterator[None]:
    """Send small requests while the block runs. An error of one of them fails the test."""

    async def send_requests() -> None:
        for number in range(1_000_000):
            await cluster.service.put("other", b"1", ack="stored")
            await cluster.service.put(f"other-{number}", b"1", condition=ABSENT)
            await cluster.service.get("other", from_store=True)
            await asyncio.sleep(0.05)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(send_requests())
        yield
        task.cancel()


@pytest.mark.parametrize(
    ("prefix", "count", "value_bytes"), [("a/", 8, 1 << 20), ("a/", 3000, 1), ("history/", 1000, 1)]
)
async def test_a_heavy_batch_fails_no_small_write(prefix: str, count: int, value_bytes: int) -> None:
    """The client has chosen the size of the batch, so a part of it may fail."""
    settings = make_settings(history=HistorySettings(prefixes=("history/",)))
    cluster = FakeCluster(settings=settings, store=DistantStore())
    writes = [Write(f"{prefix}{number}", bytes(value_bytes)) for number in range(count)]

    async with second_client(cluster):
        results = await cluster.service.batch.write(writes, ack="stored")

    unwrap(results[0])
    errors = {str(result) for result in results if isinstance(result, UnavailableError)}
    assert all("raise store.deadline_s" in error for error in errors), errors


async def test_a_batch_that_replaces_large_versions_succeeds_when_it_is_repeated() -> None:
    """The batch is small, but reads the values that it replaces. The client repeats the writes that have failed."""
    store = DistantStore()
    writes = [Write(key, b"1") for key in store.fill(60, 130_000)]
    cluster = FakeCluster(settings=make_settings(history=HistorySettings(prefixes=("a/",))), store=store)
    store.bytes_per_s /= 2

    async with second_client(cluster):
        for _ in range(20):
            results = await cluster.service.batch.write(writes)
            writes = [write for write, result in zip(writes, results, strict=True) if isinstance(result, Exception)]

    assert not writes


async def test_a_deletion_without_an_undo_keeps_large_versions() -> None:
    """No page fails, although each value is read for the history."""
    store = DistantStore(bytes_per_s=1_000_000)
    keys = store.fill(20, 900_000)
    service = FakeCluster(settings=make_settings(history=HistorySettings(prefixes=("a/",))), store=store).service.batch

    pages = [await service.delete_prefix("a/", limit=1000, undo=False)]
    while pages[-1].after:
        pages.append(await service.delete_prefix("a/", after=pages[-1].after, limit=1000, undo=False))

    assert [key for page in pages for key in page.keys] == keys


async def test_the_values_of_a_listing_fail_no_small_read() -> None:
    """Two listings fill the link for longer than the deadline of an ordinary call."""
    store = DistantStore()
    keys = store.fill(4, 1 << 20)
    cluster = FakeCluster(store=store)
    read = cluster.service.batch.reads.read_listed

    async with second_client(cluster):
        pages = await asyncio.gather(read(keys[:2], max_bytes=1 << 30), read(keys[2:], max_bytes=1 << 30))

    assert all(unwrap(result).entry for page in pages for result in page)


async def test_a_deletion_finishes_on_a_link_that_is_too_slow_for_its_first_page() -> None:
    """At 0.64 Mbit/s, the first page times out. The retry is smaller."""
    store = DistantStore(bytes_per_s=80_000)
    keys = store.fill(40, 50_000)
    service = FakeCluster(store=store).service.batch

    with pytest.raises(UnavailableError, match=r"raise store\.deadline_s above 5"):
        await service.delete_prefix("a/", limit=1000)

    deleted: list[str] = []
    after: DeletionPosition | None = None
    while len(deleted) < len(keys):
        page = await service.delete_prefix("a/", after=after, limit=1000)
        deleted += page.keys
        after = page.after
    assert deleted == keys


async def test_the_feed_reads_fewer_keys_after_a_timeout() -> None:
    """The log does not have the sizes of the values, so the feed cannot know that a page is too large."""
    store = DistantStore()
    keys = store.fill(200, 100_000)
    settings = make_settings()
    feed = Feed(settings, Tier("store", store, settings.store), Metrics(), loop_ms)

    with suppress(UnavailableError):
        await feed.entries(keys)

    assert await feed.entries(keys)
