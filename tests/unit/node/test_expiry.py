"""A key that is renewed in time exists at every moment, however slowly a server replies."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import pytest

from kvcore.backends.operations import Get, Patch
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.config.settings import CacheSettings
from kvcore.errors import KeyNotFoundError, unwrap
from kvcore.model import Entry
from kvcore.node.changes.feed import Feed
from kvcore.node.items import ReadItem
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from tests.support.fake_cluster import FakeCluster, make_settings
from tests.support.fakes import ChangeLogStore, FakeCache, FakeStore, loop_ms

REPLY_DELAY_S = 0.5


class DistantStore(ChangeLogStore):
    """Another store's entries, with slow replies."""

    def __init__(self, store: FakeStore) -> None:
        super().__init__()
        self.entries = store.entries
        self.capabilities = store.capabilities  # type: ignore[misc]  # no invalidator follows its log

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        entries = await super().get(keys)
        await asyncio.sleep(REPLY_DELAY_S)
        return entries

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        snapshot = self._read_snapshot(transaction)
        await asyncio.sleep(REPLY_DELAY_S)
        self._commit(transaction, decide(snapshot))


class DistantCache(FakeCache):
    """Another cache's slots, with slow replies to `read`."""

    def __init__(self, cache: FakeCache) -> None:
        super().__init__()
        self.slots = cache.slots

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        entries = await super().read(keys)
        await asyncio.sleep(REPLY_DELAY_S)
        return entries


async def read_from_store(cluster: FakeCluster) -> Entry | None:
    """Read with `Cache-Control: no-cache`."""
    return (await cluster.node(store=DistantStore(cluster.store)).get("key", from_store=True)).entry


async def read_after_miss(cluster: FakeCluster) -> Entry | None:
    """Read a key that is not cached."""
    cluster.cache.slots.clear()
    return (await cluster.node(store=DistantStore(cluster.store)).get("key")).entry


async def read_from_cache(cluster: FakeCluster) -> Entry | None:
    """Read a cached key."""
    return (await cluster.node(cache=DistantCache(cluster.cache)).get("key")).entry


async def read_hit(cluster: FakeCluster) -> Entry | None:
    """Read a cached key as the fast path does."""
    node = cluster.node(cache=DistantCache(cluster.cache))
    item = ReadItem("key")
    misses = await node.batch.reads.serve_hits([item])
    return (await node.get("key") if misses else unwrap(item.result)).entry


async def read_in_transaction(cluster: FakeCluster) -> Entry | None:
    """Read a key in a transaction."""
    return (await cluster.node(store=DistantStore(cluster.store)).batch.transact([Get("key")]))[0]


async def read_for_watcher(cluster: FakeCluster) -> Entry | None:
    """Read a key as the change feed does."""
    store = DistantStore(cluster.store)
    store.capabilities = ChangeLogStore.capabilities  # type: ignore[misc]  # the feed needs a log
    feed = Feed(cluster.settings, Tier("store", store, cluster.settings.store), Metrics(), loop_ms)
    (entry,) = await feed.entries(["key"])
    return entry if entry and entry.value else None


Read = Callable[[FakeCluster], Awaitable[Entry | None]]
READS = [read_from_store, read_after_miss, read_from_cache, read_hit, read_in_transaction, read_for_watcher]


async def start_cluster(age_s: float) -> FakeCluster:
    """Return a cluster whose key was written `age_s` ago, with a TTL of 2 s."""
    cluster = FakeCluster(with_queue=False, settings=make_settings(cache=CacheSettings(backend="fake", deadline_s=1)))
    await cluster.service.put("key", b"1", ttl_s=2)
    await asyncio.sleep(age_s)
    return cluster


@pytest.mark.parametrize("read", READS)
async def test_a_slow_reply_does_not_expire_a_key(read: Read) -> None:
    """The key is renewed while the reply with its old expiry is on its way."""
    cluster = await start_cluster(age_s=1.7)
    reading = asyncio.ensure_future(read(cluster))
    await asyncio.sleep(0.1)
    await cluster.service.batch.transact([Patch("key", ttl_s=600)])
    assert await reading is not None


@pytest.mark.parametrize("read", READS)
async def test_a_read_that_begins_after_the_expiry_misses_the_key(read: Read) -> None:
    """Nothing has purged the entry."""
    assert await read(await start_cluster(age_s=2.001)) is None


async def test_a_renewal_that_begins_in_time_succeeds_despite_a_slow_store() -> None:
    """Its snapshot arrives after the expiry."""
    cluster = await start_cluster(age_s=1.7)
    await cluster.node(store=DistantStore(cluster.store)).batch.transact([Patch("key", ttl_s=600)])
    assert (await cluster.service.get("key")).entry is not None


async def test_a_cached_read_sees_a_renewal_whose_reply_is_still_on_its_way() -> None:
    """The store has committed it in time, but the cache has the old expiry."""
    cluster = await start_cluster(age_s=1.7)
    await cluster.node(cache=FakeCache()).batch.transact([Patch("key", ttl_s=600)])
    await asyncio.sleep(0.5)
    item = ReadItem("key")
    assert await cluster.service.batch.reads.serve_hits([item]) == [item]
    assert (await cluster.service.get("key")).entry == cluster.store.entries["key"]


async def test_a_value_that_expires_during_a_slow_reply_of_the_cache_is_a_hit() -> None:
    """It was live when the read began, so the store is not asked."""
    cluster = await start_cluster(age_s=1.7)
    result = await cluster.node(cache=DistantCache(cluster.cache)).get("key")
    assert result.entry == cluster.store.entries["key"]
    assert result.cache == "hit"


async def test_a_key_that_has_expired_long_ago_is_a_hit() -> None:
    """By then the cache has followed every renewal, so the store is not asked."""
    cluster = await start_cluster(age_s=2 + 5)
    cluster.store.faults.calls.clear()
    assert (await cluster.service.get("key")).entry is None
    assert not cluster.store.faults.calls


async def test_a_late_renewal_does_not_undo_a_deletion_by_prefix() -> None:
    """The deletion has not found the key, because it had expired. Its fence stops the renewal."""
    cluster = FakeCluster()
    await cluster.service.put("a/key", b"1", ttl_s=2, ack="stored")
    await asyncio.sleep(1.7)
    transact = cluster.store.transact

    async def transact_late(transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        await asyncio.sleep(REPLY_DELAY_S)
        await transact(transaction, decide)

    cluster.store.transact = transact_late  # type: ignore[method-assign]  # the request is slow, not the reply
    renewal = asyncio.create_task(cluster.node().batch.patch([Patch("a/key", ttl_s=600)]))
    await asyncio.sleep(0.4)
    await cluster.service.batch.delete_prefix("a/", limit=10)
    assert list(map(type, await renewal)) == [KeyNotFoundError]
