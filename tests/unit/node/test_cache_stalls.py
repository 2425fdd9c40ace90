"""A cache that stalls for a moment hides no accepted write, and a cache that stays silent gives way to the store."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from types import SimpleNamespace

import pytest

from kvcore.backends.operations import ABSENT, PRESENT, Get, Patch
from kvcore.errors import KvcoreError, OverloadedError
from kvcore.node.items import ReadItem
from kvcore.node.tuning import TierTuning, Tuning
from tests.support.fake_cluster import FakeCluster, SingleKeyService
from tests.support.fakes import ChangeLogStore, Fault, Faults

# All waits in this file take virtual time. No worker runs, so only the cache has the accepted write of "key".


REQUESTS: dict[str, Callable[[SingleKeyService], Awaitable[object]]] = {
    "read": lambda node: node.get("other"),
    "accepted write": lambda node: node.put("other", b"1"),
    "stored write": lambda node: node.put("other", b"1", ack="stored"),
    "transaction": lambda node: node.batch.transact([Get("other")]),
}


class Stall(Faults):
    """Holds all calls back for a while, beginning with the next call of one operation, or of any."""

    def __init__(self, duration_s: float, operation: str = "") -> None:
        super().__init__()
        self._duration_s = duration_s
        self._operation = operation
        self._ends_at: float | None = None

    async def call[T](self, name: str, operation: Callable[[], T]) -> T:
        now_s = asyncio.get_running_loop().time()
        if self._ends_at is None and self._operation in ("", name):
            self._ends_at = now_s + self._duration_s
        await asyncio.sleep((self._ends_at or now_s) - now_s)
        return await super().call(name, operation)


async def make_cluster(*, reader_has_queue: bool = True) -> tuple[FakeCluster, SingleKeyService]:
    """Return a cluster with an accepted write, and a second node."""
    cluster = FakeCluster(store=ChangeLogStore())
    cluster.with_queue = reader_has_queue
    node = cluster.node()
    await asyncio.sleep(1)
    assert not (await cluster.service.put("key", b"1")).stored
    assert not cluster.store.entries
    return cluster, node


async def read_value(node: SingleKeyService, key: str = "key") -> bytes | None:
    """Return the value of a key."""
    entry = (await node.get(key)).entry
    return None if entry is None else entry.value


@pytest.mark.parametrize("has_queue", [True, False])
@pytest.mark.parametrize("stall_s", [0.15, 0.6])
async def test_reads_that_meet_a_stall_see_accepted_writes(stall_s: float, has_queue: bool) -> None:
    """This holds for a single read, a batch, and the hits that the fast path asks for."""
    cluster, node = await make_cluster(reader_has_queue=has_queue)
    cluster.cache.faults = Stall(stall_s)
    item = ReadItem("key")
    single, batch, _ = await asyncio.gather(
        node.get("key"), node.batch.read(["key", "other"]), node.batch.reads.serve_hits([item])
    )
    assert single.cache == "hit"
    assert single == batch[0] == item.result


async def test_requests_that_find_no_place_behind_a_stall_are_refused() -> None:
    """The cache is not down, so the store must not answer in its place."""
    cluster = FakeCluster(store=ChangeLogStore(), tuning=Tuning(cache=TierTuning(failures=1, batch=1, waiting=1)))
    await asyncio.sleep(1)
    node = cluster.service
    assert not (await node.put("key", b"1")).stored
    cluster.cache.faults = Stall(0.5)
    tasks: list[asyncio.Future[object]] = []
    for number in range(4):  # two calls of each kind run, and one more item can wait
        key = f"other {number}"
        tasks += map(asyncio.ensure_future, (node.get(key), node.put(key, b"1"), node.get(key, from_store=True)))
        await asyncio.sleep(0.01)
    with pytest.raises(OverloadedError):
        await node.get("key")
    with pytest.raises(OverloadedError):
        await node.put("key", b"2", condition=ABSENT)
    with pytest.raises(OverloadedError):
        await node.batch.transact([Get("another"), Get("key")])
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.parametrize("fault", ["hang", "after"])
async def test_a_read_is_sent_again_if_one_connection_fails(fault: Fault) -> None:
    """The cache itself works."""
    cluster, node = await make_cluster()
    cluster.cache.faults.planned.append(fault)
    assert await read_value(node) == b"1"


async def test_a_write_that_times_out_alone_opens_no_breaker(caplog):
    """A pause of the node can end just after the deadline of a reservation, which must not be sent twice."""
    cluster, node = await make_cluster()
    for task in cluster.invalidators:
        task.cancel()  # so that the write meets the fault
    cluster.cache.faults.planned.append("hang")
    await node.put("other", b"1")
    assert "circuit breaker is open" not in caplog.text


async def test_a_read_is_sent_again_if_the_node_was_paused_during_its_last_attempt(monkeypatch):
    """The tier measures with the real clock how late it has noticed a timeout."""
    cluster, node = await make_cluster()
    for task in cluster.invalidators:
        task.cancel()  # so that the read meets the faults
    monkeypatch.setattr("kvcore.node.tiers.tier.time", SimpleNamespace(perf_counter=count(step=3).__next__))
    cluster.cache.faults.planned += ["hang", "hang"]
    assert await read_value(node) == b"1"


@pytest.mark.parametrize("operation", ["read", "reserve", "install", "refresh", "checkpoint"])
@pytest.mark.parametrize("name", REQUESTS)
async def test_no_call_that_meets_a_stall_hides_accepted_writes(name: str, operation: str) -> None:
    """Reads during and after the stall are hits: the breaker stays closed, and the cache stays trusted."""
    cluster, node = await make_cluster()
    cluster.cache.faults = Stall(0.3, operation)
    request = asyncio.ensure_future(REQUESTS[name](node))
    reads = []
    for _ in range(20):
        await asyncio.sleep(0.05)
        reads.append(asyncio.create_task(node.get("key")))
    await request
    assert {result.cache for result in await asyncio.gather(*reads)} == {"hit"}


@pytest.mark.parametrize("operation", ["reserve", "install", "refresh"])
@pytest.mark.parametrize("name", ["accepted write", "stored write"])
async def test_a_write_that_meets_a_stall_is_seen_by_other_nodes(name: str, operation: str) -> None:
    """They do not have to wait for an invalidator."""
    cluster, node = await make_cluster()
    assert await read_value(cluster.service, "other") is None
    for invalidator in cluster.invalidators:
        invalidator.cancel()
    cluster.cache.faults = Stall(0.3, operation)
    await REQUESTS[name](node)
    assert await read_value(cluster.service, "other") == b"1"


@pytest.mark.parametrize("has_queue", [True, False])
@pytest.mark.parametrize("kind", ["condition", "patch", "get"])
async def test_transactions_that_meet_a_stall_see_accepted_writes(kind: str, has_queue: bool) -> None:
    """They ask the cache for the pinned writes of the keys that they read."""
    cluster, node = await make_cluster(reader_has_queue=has_queue)
    cluster.cache.faults = Stall(0.3)
    if kind == "condition":
        assert (await node.put("key", b"2", condition=PRESENT)).stored
    elif kind == "patch":
        assert not isinstance((await node.batch.patch([Patch("key", increment=1)]))[0], KvcoreError)
        assert await read_value(node) == b"2"
    else:
        assert await node.batch.transact([Get("key")]) == [(await node.get("key")).entry] != [None]


@pytest.mark.parametrize(("fault", "first_s", "later_s"), [("hang", 0.7, 0.35), ("before", 0.01, 0.01)])
@pytest.mark.parametrize("name", REQUESTS)
async def test_a_cache_that_is_down_delays_only_the_first_request(
    name: str, fault: Fault, first_s: float, later_s: float
) -> None:
    """The next read does not ask the cache. Later requests wait only for the short deadline of their calls."""
    (cluster, node), now_s = await make_cluster(), asyncio.get_running_loop().time
    async with cluster.run_worker():  # without the cache, a transaction waits for the earlier writes
        await cluster.wait_until_drained()
    cluster.fail(cache=fault)

    async def measure(request: Awaitable[object]) -> float:
        started_at = now_s()
        await request
        return now_s() - started_at

    assert await measure(REQUESTS[name](node)) < first_s + (0 if name == "read" else 0.1)  # a second call
    assert await measure(node.get("key")) == 0
    for _ in range(10):
        await asyncio.sleep(0.3)
        assert await measure(REQUESTS[name](node)) < later_s
