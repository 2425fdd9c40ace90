"""With the short deadlines and a slow link to the store, paged work finishes and fails no other request."""

import asyncio
import math
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from kvcore.backends.operations import ABSENT, DeletionPosition, Patch, Write
from kvcore.backends.transactions import Transaction
from kvcore.config.settings import HistorySettings
from kvcore.errors import UnavailableError, unwrap
from kvcore.model import ApplyResult, Entry, Mutation
from kvcore.node.changes.feed import Feed
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.testing.samples import version
from tests.support.fake_cluster import FakeCluster, make_settings, settings_with_deadline
from tests.support.fakes import ChangeLogStore, loop_ms

PACKET_BYTES = 32 << 10
ROW_BYTES = 1500
"""A row takes the store as long as the transfer of this many bytes."""


class DistantStore(ChangeLogStore):
    """A store whose calls share a link. The default is 20 Mbit/s.

    Attributes:
        latency_s: The time that a read or a commit takes, whatever its size.
        transactions: All transactions so far.
        durations_s: How long each finished transaction took.
    """

    def __init__(self, bytes_per_s: float = 2_500_000) -> None:
        super().__init__()
        self.bytes_per_s = bytes_per_s
        self.latency_s = 0.0
        self.transactions: list[Transaction] = []
        self.durations_s: list[float] = []
        self._link = asyncio.Lock()

    async def _transfer(self, entries: Iterable[Entry | None]) -> None:
        await asyncio.sleep(self.latency_s)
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
        self.transactions.append(transaction)
        loop = asyncio.get_running_loop()
        started_at = loop.time()

        await self._transfer(
            self.entries.get(key) if key in transaction.value_keys else None for key in transaction.keys
        )
        await super().transact(transaction, decide)
        self.durations_s.append(loop.time() - started_at)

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


@pytest.mark.parametrize(("count", "value_bytes"), [(60, 130_000), (10, 130_000), (10, 600_000), (2, 600_000)])
async def test_a_batch_that_replaces_large_versions_succeeds_when_it_is_repeated(count: int, value_bytes: int) -> None:
    """The batch is small, but reads the values that it replaces. The client repeats the writes that have failed."""
    store = DistantStore()
    writes = [Write(key, b"1") for key in store.fill(count, value_bytes)]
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
    assert not any(store.entries[key].value for key in keys)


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
    assert not any(store.entries[key].value for key in keys)


async def test_the_feed_reads_fewer_keys_after_a_timeout() -> None:
    """The log does not have the sizes of the values, so the feed cannot know that a page is too large."""
    store = DistantStore()
    keys = store.fill(200, 100_000)
    settings = make_settings()
    feed = Feed(settings, Tier("store", store, settings.store), Metrics(), loop_ms)

    with suppress(UnavailableError):
        await feed.entries(keys)

    assert await feed.entries(keys)


def make_cluster_with_history(store: DistantStore, deadline_s: float = 3) -> FakeCluster:
    """Return a cluster in which the keys of `DistantStore.fill` have a history."""
    settings = settings_with_deadline(deadline_s, history=HistorySettings(prefixes=("a/",)))
    return FakeCluster(settings=settings, store=store)


async def test_a_large_batch_of_patches_with_a_history_fails_no_small_write() -> None:
    """A patch locks as many rows as a put."""
    cluster = make_cluster_with_history(DistantStore(), deadline_s=0.8)

    async with second_client(cluster):
        results = await cluster.service.batch.patch([Patch(f"a/{number}", increment=1) for number in range(1000)])

    unwrap(results[0])


@pytest.mark.parametrize(("history_keys", "other_keys", "repeats"), [(1, 29, 1), (30, 0, 1), (1, 200, 1), (1, 0, 200)])
async def test_increments_do_not_wait_behind_a_large_batch(history_keys: int, other_keys: int, repeats: int) -> None:
    """A client combines concurrent increments into a batch, although the application sends none."""
    store = DistantStore()
    service = make_cluster_with_history(store).service.batch
    keys = [f"a/counter-{number}" for number in range(history_keys)] + [f"b/{number}" for number in range(other_keys)]
    large = asyncio.create_task(service.write([Write(key, b"1") for key in store.fill(500, 1)]))
    await asyncio.sleep(0.1)

    async with asyncio.timeout(1):
        results = await service.patch([Patch(key, increment=1) for key in keys * repeats])

    assert not any(isinstance(result, Exception) for result in results)
    await large


@pytest.mark.parametrize(("count", "old_bytes", "new_bytes"), [(1000, 1, 1), (4, 1 << 20, 20_000)])
async def test_a_small_batch_with_a_history_does_not_wait_behind_a_large_batch(
    count: int, old_bytes: int, new_bytes: int
) -> None:
    """The large batch needs the link for more than a second."""
    store = DistantStore()
    service = make_cluster_with_history(store).service.batch
    large = asyncio.create_task(service.write([Write(key, bytes(new_bytes)) for key in store.fill(count, old_bytes)]))
    await asyncio.sleep(0.1)

    async with asyncio.timeout(0.5):
        results = await service.write([Write(f"a/small-{number}", b"1") for number in range(10)])

    assert all(unwrap(result).stored for result in results)
    await large


@pytest.mark.parametrize("deadline_s", [0.8, 3])
@pytest.mark.parametrize("work", ["deletion", "restore"])
async def test_a_page_ends_within_the_deadline_of_a_small_write(work: str, deadline_s: float) -> None:
    """A small write may have to wait for the locks of a page. A longer deadline allows larger pages."""
    store = DistantStore(bytes_per_s=500_000)

    if work == "deletion":
        store.fill(400, 10_000)
        service = FakeCluster(settings=settings_with_deadline(deadline_s), store=store).service.batch
        page = await service.delete_prefix("a/", limit=1000)
        while page.after:
            page = await service.delete_prefix("a/", after=page.after, limit=1000)
    else:
        service = make_cluster_with_history(store, deadline_s).service.batch
        await service.restore(dict.fromkeys(store.fill(400, 1), Entry(version(2), b"1")))

    # The first pages find out how fast the link is.
    assert deadline_s / 4 < max(store.durations_s[3:]) < deadline_s


async def test_a_restore_keeps_large_pages_if_the_latency_exceeds_the_deadline() -> None:
    """Pages of one key would release their locks no sooner."""
    store = DistantStore(bytes_per_s=math.inf)
    store.latency_s = 0.9
    service = make_cluster_with_history(store, deadline_s=0.8).service.batch

    await service.restore(dict.fromkeys(store.fill(400, 1), Entry(version(2), b"1")))

    assert len(store.transactions) <= 4


@pytest.mark.parametrize(("value_bytes", "deadline_s"), [(1000, 2), (900_000, 5)])
async def test_only_a_value_above_the_size_of_a_page_may_keep_its_locks_longer(
    value_bytes: int, deadline_s: float
) -> None:
    """PostgreSQL counts the transfer of the value as idle time."""
    store = DistantStore()
    (key,) = store.fill(1, value_bytes)

    await FakeCluster(store=store).service.batch.delete_prefix("a/", limit=1000)

    assert store.entries[key].value is None
    assert store.transactions[-1].deadline_s == deadline_s


@pytest.mark.parametrize(
    ("deadline_s", "first_s", "later_s"), [(0.8, 1.2, 0.6), (3, 1.2, 0.6), (3, 9, 0.6), (3, 2.9, 2.9)]
)
async def test_batches_with_a_history_succeed_after_a_stall(deadline_s: float, first_s: float, later_s: float) -> None:
    """Smaller commits would be no quicker, so a batch would need too many of them for its deadline."""
    store = DistantStore(bytes_per_s=math.inf)
    service = make_cluster_with_history(store, deadline_s).service.batch
    writes = [Write(f"a/{number}", b"1") for number in range(100)]
    store.latency_s = first_s
    await service.write(writes)

    store.latency_s = later_s
    for _ in range(5):
        assert all(unwrap(result).stored for result in await service.write(writes))


@pytest.mark.parametrize("stall_s", [0, 4, 60])
@pytest.mark.parametrize("latency_s", [0.6, 2.0])
@pytest.mark.parametrize("work", ["deletion", "feed", "restore"])
async def test_pages_regain_their_size_on_a_store_with_latency(work: str, latency_s: float, stall_s: float) -> None:
    """In the end, a single page covers all 100 keys."""
    store = DistantStore(bytes_per_s=math.inf)
    cluster = make_cluster_with_history(store)
    service = cluster.service.batch
    feed = Feed(cluster.settings, Tier("store", store, cluster.settings.store), Metrics(), loop_ms)

    async def fits_one_page() -> bool:
        keys = store.fill(100, 9000)
        if work == "deletion":
            return (await service.delete_prefix("a/", limit=1000)).after is None
        if work == "feed":
            return len(await feed.entries(keys)) == len(keys)

        store.transactions.clear()
        await service.restore(dict.fromkeys(keys, Entry(version(2), b"1")))
        return len(store.transactions) == 1

    store.latency_s = latency_s + stall_s
    with suppress(UnavailableError):
        await fits_one_page()

    store.latency_s = latency_s
    results = [await fits_one_page() for _ in range(8)]
    assert results[-2:] == [True, True]
