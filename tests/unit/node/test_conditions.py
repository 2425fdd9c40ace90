"""A condition means the same in a put, a patch and a transaction."""

import asyncio

import pytest

from kvcore.backends.operations import ABSENT, Check, Condition, Patch, TransactionRequest, Write, WriteResult
from kvcore.errors import ConditionFailedError, KvcoreError
from kvcore.node.items import WriteItem
from tests.support.fake_cluster import FakeCluster

KINDS = ("put", "delete", "patch", "transaction", "check")


async def send(cluster: FakeCluster, kind: str, condition: Condition) -> object:
    """Send a request with a condition on "key", and return its result or its error."""
    service, write = cluster.service.batch, Write("key", None if kind == "delete" else b"2", condition=condition)
    if kind in ("put", "delete"):
        return (await service.write([write]))[0]
    if kind == "patch":
        return (await service.patch([Patch("key", increment=1, condition=condition)]))[0]
    operation = write if kind == "transaction" else Check("key", condition)
    return (await service.transact_many([TransactionRequest([operation])]))[0]


@pytest.mark.parametrize("kind", KINDS)
async def test_a_condition_sees_an_accepted_write_without_a_worker(kind: str) -> None:
    """The node stores the cached entry itself."""
    cluster = FakeCluster()
    accepted = await cluster.service.put("key", b"1")
    assert isinstance(await send(cluster, kind, ABSENT), ConditionFailedError)
    assert not isinstance(await send(cluster, kind, Condition(accepted.version)), KvcoreError)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_condition_waits_for_an_accepted_write_that_the_cache_has_lost(kind: str) -> None:
    """The client names the newest acknowledged version, so it must not get 412 while the queue is a little behind."""
    cluster = FakeCluster()
    accepted = await cluster.service.put("key", b"1")
    cluster.cache.slots.clear()
    request = asyncio.create_task(send(cluster, kind, Condition(accepted.version)))
    await asyncio.sleep(0.2)
    async with cluster.run_worker():
        assert not isinstance(await request, KvcoreError)


async def test_a_condition_that_waits_delays_no_other_request() -> None:
    """Others of its group can respond at once, also one that needs an accepted write from the cache."""
    cluster, loop = FakeCluster(), asyncio.get_running_loop()
    lost = await cluster.service.put("key", b"1")
    cluster.cache.slots.clear()
    cached = await cluster.service.put("cached", b"1")
    node = cluster.node_without_queue()
    started_at = loop.time()
    early: dict[int, tuple[WriteResult | KvcoreError, float]] = {}

    class TimedItem(WriteItem):
        def finish(self, result: WriteResult | KvcoreError) -> None:
            self.result = result
            early[items.index(self)] = result, loop.time() - started_at

    items = [
        TimedItem(Write("key", b"2", condition=Condition(lost.version))),
        TimedItem(Write("other", b"1", condition=ABSENT)),
        TimedItem(Write("cached", b"2", condition=Condition(cached.version))),
    ]
    await node.batch.serve_writes(items, None, "")

    results = [item.result for item in items]
    assert isinstance(results[0], ConditionFailedError)
    assert [type(result) for result in results[1:]] == [WriteResult] * 2
    assert [early[1], early[2]] == [(results[1], 0), (results[2], 0)]


async def test_writers_that_compete_for_a_key_share_a_commit() -> None:
    """So with a distant store, the losers get 412 after one round trip, and writes of other keys do not wait."""
    cluster = FakeCluster()
    writes = [Write("leader", b"%d" % client, condition=ABSENT, idempotency_key=b"%d" % client) for client in range(64)]
    results = await asyncio.gather(*(cluster.service.batch.write([write]) for write in writes))
    assert [type(result) for (result,) in results] == [WriteResult] + [ConditionFailedError] * 63
    assert cluster.store.faults.calls == {"transact": 1}
