"""Saved results are small and short-lived. A retry gets its first values or none, and changes nothing."""

import asyncio
import random

import pytest

from kvcore.backends.operations import ABSENT, PRESENT, Check, Get, Patch, TransactionRequest, Write
from kvcore.backends.transactions import SavedResult
from kvcore.errors import ConditionFailedError, WrongTypeError
from kvcore.model import Entry
from kvcore.node.transactions.operations import TransactionOperation
from kvcore.wire.idempotency import generate_idempotency_key
from tests.support.fake_cluster import FakeCluster
from tests.unit.node.test_idempotency import describe


def text(size_bytes: int, seed: int = 0) -> bytes:
    """Return a JSON string of this size that does not compress well."""
    return b'"%s"' % random.Random(seed).randbytes(size_bytes).hex()[: size_bytes - 2].encode()


def saved(cluster: FakeCluster) -> SavedResult:
    """Return the only saved result."""
    (result,) = cluster.store.transaction_results.values()
    return result


LARGE, OTHER = text(50_000), text(50_000, 1)
LONG_TYPE = "text/" + text(252).decode().strip('"')
KEYS = [f"{number}/{text(500, number).decode()}" for number in range(1000)]
CASES: dict[str, tuple[list[Write], list[TransactionOperation], int]] = {
    "increment": ([], [Patch("a", increment=1)], 53),
    "renewal": ([Write("a", LARGE)], [Patch("a", ttl_s=60)], 80),
    "merge": ([Write("a", b'{"x":%s}' % LARGE)], [Patch("a", merge=b'{"y":1}')], 80),
    "read": ([Write("a", LARGE, "text/plain")], [Get("a"), Get("missing"), Check("a", PRESENT), Write("b", LARGE)], 90),
    "read of its own write": ([], [Write("a", LARGE), Get("a")], 100),
    "medium values": ([Write(key, text(100, n)) for n, key in enumerate(KEYS)], [Get(key) for key in KEYS], 5000),
    "media types": ([Write(key, b"", LONG_TYPE) for key in KEYS], [Get(key) for key in KEYS], 5000),
    "counters": ([], [Patch(key, increment=n) for n, key in enumerate(KEYS)], 10_000),
    "failed conditions": ([Write(key, b"1") for key in KEYS], [Check(key, ABSENT) for key in KEYS], 8000),
    "failed on a missing key": ([], [Get("a"), Write(KEYS[0], LARGE, condition=PRESENT)], 20),
    "message": ([Write("a", b"", LONG_TYPE)], [Patch("a", increment=1)], 400),
}


@pytest.mark.parametrize("name", CASES)
async def test_a_small_result_gives_a_retry_its_whole_response(name: str) -> None:
    """This holds on any node, whatever the request has read or written."""
    writes, operations, max_bytes = CASES[name]
    cluster, request = FakeCluster(with_queue=False), TransactionRequest(operations, b"once")
    await cluster.service.batch.write(writes)
    (first,) = await cluster.service.batch.transact_many([request])
    assert isinstance(first, list | ConditionFailedError | WrongTypeError)
    assert len(saved(cluster).data) <= max_bytes
    history = list(cluster.store.history)
    assert list(map(describe, await cluster.node().batch.transact_many([request]))) == [describe(first)]
    assert cluster.store.history == history


@pytest.mark.parametrize(
    "change",
    [Write("a", OTHER), Write("a", b"1"), Write("a", LARGE, "text/plain"), Write("a")],
    ids=["same size", "other size", "other type", "deleted"],
)
async def test_a_retry_gets_no_large_value_that_has_changed(change: Write) -> None:
    """It still gets the versions, the small values and the counters, even if those have changed too."""
    cluster = FakeCluster(with_queue=False)
    service = cluster.service.batch
    await service.write([Write("a", LARGE), Write("small", text(512))])
    operations: list[TransactionOperation] = [
        Patch("a", ttl_s=60),
        Get("small"),
        Patch("n", increment=5),
        Write("b", b"1"),
    ]
    renewed, *others = await service.transact(operations, idempotency_key=b"once")
    await service.write([change, Write("small"), Write("n", b"7")])
    history = list(cluster.store.history)
    assert renewed is not None
    assert await service.transact(operations, idempotency_key=b"once") == [Entry(renewed.version), *others]
    assert cluster.store.history == history


async def test_a_retry_gets_a_value_that_others_have_only_renewed() -> None:
    """It has the version and the expiry of the first attempt. Requests of one session often overlap like this."""
    service, renewal = FakeCluster(with_queue=False).service.batch, Patch("a", ttl_s=60, idempotency_key=b"once")
    await service.write([Write("a", LARGE)])
    first = await service.patch([renewal])
    await asyncio.sleep(1)
    await service.patch([Patch("a", ttl_s=90)])
    assert await service.patch([renewal]) == first


async def test_a_retry_gets_no_later_value_with_the_same_version() -> None:
    """A transaction gives all its writes of a key one version."""
    service = FakeCluster().service.batch
    operations: list[TransactionOperation] = [Write("a", LARGE), Get("a"), Write("a", OTHER)]
    written, read, _ = await service.transact(operations, idempotency_key=b"once")
    assert read is not None
    assert read.value == LARGE
    assert await service.transact(operations, idempotency_key=b"once") == [written] * 3


async def test_a_retry_succeeds_although_its_values_have_outgrown_a_transaction() -> None:
    """A new request would get `ResponseTooLargeError`, which says that nothing was changed."""
    service, keys = FakeCluster(with_queue=False).service.batch, "abcdefghij"
    await service.write([Write(key, LARGE) for key in keys])
    operations: list[TransactionOperation] = [Patch("n", increment=1), *map(Get, keys)]
    first = await service.transact(operations, idempotency_key=b"once")
    for key in keys:
        await service.write([Write(key, bytes(1_000_000), "text/plain")])
    retry = await service.transact(operations, idempotency_key=b"once")
    assert retry == [first[0], *(entry and Entry(entry.version) for entry in first[1:])]


@pytest.mark.parametrize(
    ("key", "ttl_s"), [(generate_idempotency_key(), 600), ("order-1", 86_400), ("kvcore-10m", 86_400)], ids=range(3)
)
async def test_the_idempotency_key_decides_how_long_a_result_lasts(key: str, ttl_s: int) -> None:
    """Only the whole prefix makes it short-lived."""
    cluster = FakeCluster()
    await cluster.service.batch.patch([Patch("n", increment=1, idempotency_key=key.encode())])
    assert saved(cluster).ttl_s == ttl_s
