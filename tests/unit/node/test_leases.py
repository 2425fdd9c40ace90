"""A lease ends with the request that took it, and a request ends no lease that it need not."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import pytest

from kvcore.backends.operations import ABSENT, PRESENT, Check, Get, Patch, Write
from kvcore.backends.slots import Lease
from kvcore.errors import KvcoreError
from kvcore.model import Entry
from kvcore.node.transactions.operations import TransactionOperation
from tests.support.fake_cluster import FakeCluster, SingleKeyService, write_status
from tests.support.fakes import FakeStore, Fault

REQUESTS: dict[str, Callable[[SingleKeyService], Awaitable[object]]] = {
    "read": lambda node: node.get("key"),
    "accepted write": lambda node: node.put("key", b"1", ack="accepted"),
    "stored write": lambda node: node.put("key", b"1", ack="stored"),
    "conditional write": lambda node: node.put("key", b"1", condition=ABSENT),
    "failing condition": lambda node: node.put("key", b"1", condition=PRESENT),
    "patch": lambda node: node.batch.patch([Patch("key", increment=1)]),
    "transaction": lambda node: node.batch.transact([Get("other"), Write("key", b"1")]),
}


class SlowStore(FakeStore):
    """A store whose replies to `get` take 0.5 s."""

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        entries = await super().get(keys)
        await asyncio.sleep(0.5)
        return entries


async def leased_keys(cluster: FakeCluster) -> list[str]:
    """Return the keys that have a lease when the node has nothing left to do."""
    await asyncio.sleep(0.001)
    return [key for key in cluster.cache.slots if isinstance(cluster.cache.slot(key), Lease)]


@pytest.mark.parametrize("fault", [None, "before", "after", "hang", "full", "bug"])
@pytest.mark.parametrize("name", REQUESTS)
async def test_no_lease_outlives_a_request_whose_store_call_fails(name: str, fault: Fault | None) -> None:
    """Otherwise each read of the key would wait for it."""
    cluster = FakeCluster()
    cluster.fail(store=fault, queue=fault)
    with suppress(KvcoreError):
        await REQUESTS[name](cluster.service)
    assert await leased_keys(cluster) == []


@pytest.mark.parametrize("faults", [["after"], [None, "before"]], ids=["reply to reserve is lost", "next call fails"])
@pytest.mark.parametrize("name", ["read", "accepted write", "stored write", "conditional write", "patch"])
async def test_no_lease_outlives_a_request_whose_cache_call_fails(name: str, faults: list[Fault | None]) -> None:
    """The request succeeds without the cache, and releases its lease."""
    cluster = FakeCluster()
    cluster.invalidators[0].cancel()  # it would clear the cache
    cluster.cache.faults.planned.extend([None, *faults] if name == "read" else faults)
    await REQUESTS[name](cluster.service)
    assert await leased_keys(cluster) == []


@pytest.mark.parametrize("waits_for", ["store", "cache"])
async def test_a_cancelled_write_releases_its_lease(waits_for: str) -> None:
    """Its task cannot wait for the cache any more."""
    cluster = FakeCluster()
    cluster.fail(store="hang")
    if waits_for == "cache":
        cluster.invalidators[0].cancel()  # it would take the fault
        cluster.cache.faults.planned.append("hang after")
    write = asyncio.create_task(cluster.service.put("key", b"1", ack="stored"))
    assert await leased_keys(cluster) == ["key"]
    write.cancel()
    assert await leased_keys(cluster) == []


async def test_a_failed_read_keeps_the_lease_of_a_writer() -> None:
    """While the store is down, an accepted write needs its lease to become visible."""
    cluster = FakeCluster()
    cluster.fail(store="hang")
    read = asyncio.create_task(cluster.service.batch.read(["key"]))
    assert await leased_keys(cluster) == ["key"]
    cluster.cache.slots["key"] = (Lease("writer"), cluster.cache.slots["key"][1])
    await read
    assert await leased_keys(cluster) == ["key"]


@pytest.mark.parametrize("idempotency_key", [b"", b"once"])
@pytest.mark.parametrize(
    "operations",
    [[Get("key")], [Check("key", PRESENT)], [Check("key", PRESENT), Write("other", b"1")]],
    ids=["get", "check", "check and write another key"],
)
async def test_a_transaction_does_not_cancel_the_fill_of_a_key_that_it_only_reads(
    operations: list[TransactionOperation], idempotency_key: bytes
) -> None:
    """Otherwise a key that transactions read often would never be cached."""
    cluster = FakeCluster(store=SlowStore())
    await cluster.service.put("key", b"1", ack="stored")
    cluster.cache.slots.clear()
    read = asyncio.create_task(cluster.service.get("key"))
    assert await leased_keys(cluster) == ["key"]
    await cluster.node().batch.transact(operations, idempotency_key=idempotency_key)
    assert (await read).entry == cluster.cache.slot("key") == cluster.store.entries["key"]


async def test_an_accepted_write_that_no_tier_can_show_leaves_no_lease() -> None:
    """The store is down, and the reply to `reserve` is lost."""
    cluster = FakeCluster()
    cluster.invalidators[0].cancel()
    cluster.cache.faults.planned.append("after")
    cluster.fail(store="before")
    assert await write_status(cluster.node().put("key", b"1", ack="accepted")) == "unknown"
    assert await leased_keys(cluster) == []


async def test_a_reader_does_not_wait_for_a_writer() -> None:
    """The writers of a hot key take its lease from each other, so no fill may ever come."""
    cluster, loop = FakeCluster(), asyncio.get_running_loop()
    await cluster.service.put("key", b"1", ack="stored")
    cluster.cache.slots.clear()
    cluster.store.faults.planned.append("hang")
    write = asyncio.create_task(cluster.node().batch.write([Write("key", b"2", condition=ABSENT)]))
    assert await leased_keys(cluster) == ["key"]
    started_at = loop.time()
    assert (await cluster.service.get("key")).entry == cluster.store.entries["key"]
    assert loop.time() == started_at
    assert await leased_keys(cluster) == ["key"]
    await write
