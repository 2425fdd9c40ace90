"""The read path and the write path, step by step."""

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any

import msgspec
import pytest

from kvcore.backends.key_range import KeyRange
from kvcore.backends.operations import ABSENT, PRESENT, Condition, ReadResult
from kvcore.backends.queue import Channel, Message
from kvcore.backends.slots import Lease
from kvcore.config.settings import HistorySettings, LimitSettings, StoreSettings
from kvcore.errors import (
    ConditionFailedError,
    InvalidKeyError,
    KeyTooLongError,
    OverloadedError,
    RejectedByStoreError,
    RequestError,
    UnavailableError,
    ValueTooLargeError,
    VersionNotReachedError,
)
from kvcore.model import RESERVED_PREFIX, ZERO, Ack, ApplyResult, Entry, Mutation, Version
from tests.support.fake_cluster import FakeCluster, SingleKeyService, make_settings, write_status
from tests.support.fake_plugins import VolatileQueue, VolatileStore
from tests.support.fakes import FakeStore, Fault

# --- reading ----------------------------------------------------------------------------------------------------------


async def test_a_thousand_readers_of_one_missing_key_cost_the_store_one_read() -> None:
    """This holds for readers that come at once or in turn, on one node or several."""
    cluster = FakeCluster()
    nodes = [cluster.service, cluster.node()]

    async def read(number: int) -> ReadResult:
        for _ in range(number % 4):
            await asyncio.sleep(0)
        return await nodes[number % 2].get("missing")

    results = await asyncio.gather(*map(read, range(1000)))
    assert all(result.entry is None for result in results)
    assert cluster.store.faults.calls["get"] == 1


async def test_long_keys_are_sent_in_several_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thousand keys of 64 KiB would be more than a server takes in one request."""
    cluster = FakeCluster()
    sizes: list[int] = []

    def record_sizes(call: Callable[[Sequence[Any]], Any]) -> Callable[[Sequence[Any]], Any]:
        def wrapper(items: Sequence[Any]) -> Any:
            sizes.append(sum(len(getattr(item, "key", item)) for item in items))
            return call(items)

        return wrapper

    for backend, name in ((cluster.cache, "read"), (cluster.cache, "reserve"), (cluster.store, "get")):
        monkeypatch.setattr(backend, name, record_sizes(getattr(backend, name)))
    service = cluster.node()
    keys = [f"{number:060000}" for number in range(100)]
    await asyncio.gather(*map(service.get, keys), *(service.put(key, b"value") for key in keys))
    assert max(sizes) <= cluster.tuning.store.batch_bytes


async def test_a_reader_asks_the_store_if_nobody_fills_the_cache() -> None:
    """The holder of the lease may have crashed, so a reader waits for it only briefly."""
    cluster = FakeCluster()
    await cluster.store.apply([Mutation("key", Entry(Version("1" * 24), b"value"))])
    cluster.cache.slots["key"] = (Lease("of a crashed node"), 1 << 60)
    started_at = asyncio.get_running_loop().time()
    assert (await cluster.service.get("key")).entry is not None
    assert 0.1 < asyncio.get_running_loop().time() - started_at < 0.5  # of virtual time


async def test_a_reader_takes_over_a_dropped_lease() -> None:
    """When a worker drops the lease that a reader waits for, the reader fills the slot itself at once."""
    cluster = FakeCluster()
    cluster.cache.slots["key"] = (Lease("a writer's"), 1 << 60)
    started_at = asyncio.get_running_loop().time()
    read_task = asyncio.ensure_future(cluster.service.get("key"))
    while not cluster.cache.faults.calls["reserve"]:
        await asyncio.sleep(0)
    cluster.cache.slots.clear()
    await read_task
    assert asyncio.get_running_loop().time() - started_at < 0.1  # of virtual time
    assert cluster.cache.slot("key") == Entry(ZERO)


async def test_a_missing_key_is_cached_for_a_short_time() -> None:
    """The next reader does not ask the store; a later one does."""
    cluster = FakeCluster()
    await cluster.service.get("missing")
    assert (await cluster.service.get("missing")).cache == "hit"
    await asyncio.sleep(cluster.settings.cache.missing_ttl_s)
    assert (await cluster.service.get("missing")).cache == "miss"


@pytest.mark.parametrize("condition", [None, PRESENT], ids=["unconditional", "if present"])
async def test_no_write_to_a_hot_key_waits_long(condition: Condition | None) -> None:
    """A write that loses to other nodes' writes is sent again at most once, whatever their clocks say."""
    cluster, rng, max_latency_s = FakeCluster(with_queue=False), random.Random(1), 0.0
    await cluster.service.put("hot", b"0")
    apply = cluster.store.apply

    async def apply_slowly(mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        await asyncio.sleep(rng.uniform(0.001, 0.004))
        return await apply(mutations)

    cluster.store.apply = apply_slowly  # type: ignore[method-assign]  # a network

    async def write(node: SingleKeyService) -> None:
        nonlocal max_latency_s
        for _ in range(20):
            started_at = asyncio.get_running_loop().time()
            await node.put("hot", b"1", condition=condition, ack="stored")
            max_latency_s = max(max_latency_s, asyncio.get_running_loop().time() - started_at)

    nodes = [cluster.node(ahead_ms=rng.randrange(10)) for _ in range(12)]
    await asyncio.gather(*(write(node) for node in nodes for _ in range(4)))
    assert max_latency_s < 0.1


async def test_min_version_waits_for_the_worker() -> None:
    """The read waits until the store has the version, and never returns an older one."""
    cluster = FakeCluster()
    write_result = await cluster.service.put("key", b"value")
    cluster.cache.slots.clear()
    with pytest.raises(VersionNotReachedError):
        await cluster.service.get("key", min_version=write_result.version, wait_s=0.5)
    async with cluster.run_worker():
        result = await cluster.service.get("key", min_version=write_result.version, wait_s=5)
    assert result.entry is not None
    assert result.entry.version == write_result.version
    with pytest.raises(RequestError):  # it lies in the future
        await cluster.service.get("key", min_version=Version("f" * 24))


async def test_a_read_that_has_waited_for_its_version_keeps_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store has the version, and does not return the value."""
    cluster = FakeCluster(settings=make_settings(store=StoreSettings(backend="fake", deadline_s=60)))
    write_result = await cluster.service.put("key", b"value")
    cluster.cache.slots.clear()

    async def versions(keys: Sequence[str]) -> Sequence[Version]:
        cluster.fail(store="hang")
        return [write_result.version] * len(keys)

    monkeypatch.setattr(cluster.store, "versions", versions)
    service = cluster.node_without_queue()
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(UnavailableError):
        await service.get("key", min_version=write_result.version, from_store=True)
    assert (
        asyncio.get_running_loop().time() - started_at <= cluster.settings.limits.read_deadline_s + 0.1
    )  # of virtual time

    cluster.heal()  # the call would otherwise hang for a minute after the test


async def test_min_version_is_not_satisfied_by_an_older_entry_in_the_cache() -> None:
    """The store is asked instead."""
    cluster = FakeCluster(with_queue=False)
    await cluster.service.put("key", b"old")
    stale = cluster.cache.slots["key"]
    new = await cluster.service.put("key", b"new")
    cluster.cache.slots["key"] = stale
    result = await cluster.service.get("key", min_version=new.version)
    assert result == ReadResult(cluster.store.entries["key"], "stale")


async def test_reads_that_wait_for_a_version_leave_room_for_others() -> None:
    """At most half of the concurrent requests may wait for a version; further ones are refused at once."""
    cluster = FakeCluster(settings=make_settings(limits=LimitSettings(concurrent_requests=4)))
    write_result = await cluster.service.put("key", b"value")
    cluster.cache.slots.clear()
    read = partial(cluster.service.get, "key", min_version=write_result.version, wait_s=1e6)
    waiting = [asyncio.create_task(read()) for _ in range(2)]
    await asyncio.sleep(0.1)  # of virtual time
    with pytest.raises(OverloadedError):
        await asyncio.wait_for(read(), 1)
    async with cluster.run_worker():
        results = [await task for task in waiting]
    assert [result.entry and result.entry.version for result in results] == [write_result.version] * 2
    with pytest.raises(VersionNotReachedError):
        await cluster.service.get("other", min_version=write_result.version, wait_s=0.1)


async def test_an_expired_key_reads_as_missing_at_once() -> None:
    """From that millisecond on, neither the cache nor the store shows it."""
    cluster = FakeCluster(with_queue=False)
    await cluster.service.put("key", b"value", ttl_s=2)
    await asyncio.sleep(1.9)
    assert (await cluster.service.get("key")).entry is not None
    await asyncio.sleep(0.1)  # of virtual time
    assert (await cluster.service.get("key")).entry is None
    assert (await cluster.service.get("key", from_store=True)).entry is None


# --- writing ----------------------------------------------------------------------------------------------------------


async def test_a_write_is_visible_from_its_confirm_on() -> None:
    """Until the queue confirms, readers see the old value; then the new one, even if no worker runs."""
    cluster = FakeCluster()
    cluster.cache.slots["key"] = (Lease("a reader's"), 1 << 60)
    await cluster.service.put("key", b"old")
    cluster.queue.faults.planned.append("hang")
    write_task = asyncio.ensure_future(write_status(cluster.service.put("key", b"unconfirmed")))
    await asyncio.sleep(0.01)
    result = await cluster.service.get("key")
    assert result.entry is not None
    assert result.entry.value == b"old"
    await write_task
    write_result = await cluster.service.put("key", b"new", ack="accepted")
    assert not write_result.stored
    await asyncio.sleep(cluster.settings.cache.ttl_s + 1)
    result = await cluster.service.get("key", min_version=write_result.version)
    assert result.entry is not None
    assert result.entry.value == b"new"


@pytest.mark.parametrize("with_queue", [True, False])
async def test_a_write_is_newer_than_one_of_a_node_with_a_fast_clock(with_queue: bool) -> None:
    """A slow clock loses no write, whether the cache or only the store shows the newer version."""
    cluster = FakeCluster(with_queue=with_queue)
    first = await cluster.node(ahead_ms=30_000).put("key", b"first")
    if not with_queue:
        cluster.cache.slots.clear()
    second = await cluster.service.put("key", b"second")
    assert second.version > first.version
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert cluster.store.entries["key"].value == b"second"


@pytest.mark.parametrize("store", [FakeStore, VolatileStore])
async def test_a_write_is_stored_by_default_if_the_queue_may_lose_it(store: type[FakeStore]) -> None:
    """A client may ask for less only if the store may lose the write as well."""
    cluster = FakeCluster()
    cluster.queue, cluster.store = VolatileQueue(), store()
    node = cluster.node()
    async with cluster.run_worker():
        assert (await node.put("key", b"1")).stored
        assert (await node.put("key", b"2", ack="accepted")).stored is (store is FakeStore)


async def test_a_write_that_may_have_had_its_effect_is_not_repeated_over_a_newer_one() -> None:
    """The confirm is lost, a worker applies the write, and another node overwrites it: the write must not come back."""
    cluster = FakeCluster()
    await cluster.service.put("key", b"0", ack="stored")
    put = cluster.queue._put

    def put_and_work(channel: Channel, index: int, messages: Sequence[Message]) -> None:
        put(channel, index, messages)
        (message,) = cluster.queue.waiting["writes"]
        cluster.queue.waiting["writes"].clear()
        cluster.store._apply(message.mutation)
        newer = Version(f"{int(message.mutation.version[:16], 16) + 1:016x}ffffffff")
        cluster.store._apply(Mutation("key", Entry(newer, b"2")))

    cluster.queue._put = put_and_work  # type: ignore[method-assign]  # a worker and another node act between two steps
    cluster.queue.faults.planned.append("after")
    assert await write_status(cluster.service.put("key", b"1")) == "unknown"
    assert [mutation.entry.value for mutation in cluster.store.history] == [b"0", b"1", b"2"]


# --- conditions -------------------------------------------------------------------------------------------------------


async def test_of_many_conditional_writes_on_one_version_one_wins() -> None:
    """One of fifty is stored, and the others learn the new version."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        first = await cluster.service.put("key", b"0", ack="stored")
        writes = (cluster.service.put("key", str(i).encode(), condition=Condition(first.version)) for i in range(1, 51))
        results = await asyncio.gather(*writes, return_exceptions=True)
    failed = [result for result in results if isinstance(result, ConditionFailedError)]
    assert len(failed) == 49
    assert {error.version for error in failed} == {cluster.store.entries["key"].version}


@pytest.mark.parametrize("exists", [False, True], ids=["deleted", "created"])
async def test_conditions_on_existence_count_accepted_writes(exists: bool) -> None:
    """A condition that reaches the store before an accepted write or delete still takes it into account."""
    cluster = FakeCluster()
    if exists:
        await cluster.service.put("key", b"first", ack="accepted")
    else:
        async with cluster.run_worker():
            await cluster.service.put("key", b"first", ack="stored")
        await cluster.service.delete("key", ack="accepted")
    true_condition, false_condition = (PRESENT, ABSENT) if exists else (ABSENT, PRESENT)
    with pytest.raises(ConditionFailedError):
        await cluster.service.put("key", b"second", condition=false_condition)
    assert (await cluster.service.put("key", b"third", condition=true_condition)).stored
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert cluster.store.entries["key"].value == b"third"


async def test_any_number_of_missing_keys_is_created_at_once() -> None:
    """Checking that the store has caught up with the cache does not count towards the limit on waiting."""
    cluster = FakeCluster(settings=make_settings(limits=LimitSettings(concurrent_requests=4)))
    keys = [f"key {number}" for number in range(100)]
    async with cluster.run_worker():
        for key in keys:
            await cluster.service.delete(key, ack="stored")
            await cluster.service.get(key)
        gets_before = cluster.store.faults.calls["get"]
        created = await asyncio.gather(*(cluster.service.put(key, b"value", condition=ABSENT) for key in keys))
    assert all(write_result.stored for write_result in created)
    assert cluster.store.faults.calls["get"] - gets_before <= 2


@pytest.mark.parametrize("idempotency_key", [b"", b"r" * 32])
async def test_a_condition_on_an_accepted_write_needs_no_worker(idempotency_key: bytes) -> None:
    """The node stores the cached entry itself, and the conditional write never enters the queue."""
    cluster = FakeCluster()
    first = await cluster.service.put("key", b"first", ack="accepted")
    assert (
        await cluster.service.put("key", b"second", condition=Condition(first.version), idempotency_key=idempotency_key)
    ).stored
    assert [message.mutation.version for message in cluster.queue.waiting["writes"]] == [first.version]


@pytest.mark.parametrize("condition", ["version", "present", "absent"])
async def test_a_conditional_write_does_not_undo_a_write_that_it_has_not_seen(condition: str) -> None:
    """The accepted write is still queued, the cache has lost it, and the node has no queue to wait for."""
    cluster = FakeCluster()
    expected = ABSENT
    if condition != "absent":
        expected = Condition((await cluster.service.put("key", b"old", ack="stored")).version)
    accepted = await (cluster.service.put("key", b"plain") if condition == "absent" else cluster.service.delete("key"))
    cluster.cache.slots.clear()
    await cluster.node_without_queue().put(
        "key", b"conditional", condition=PRESENT if condition == "present" else expected
    )
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert cluster.store.entries["key"].version == accepted.version


async def test_a_key_that_is_created_again_after_a_purge_gets_a_higher_version() -> None:
    """This holds even if the node's clock is behind."""
    cluster = FakeCluster(with_queue=False)
    deleted = await cluster.service.delete("key")
    cluster.store.entries.clear()
    cluster.cache.slots.clear()
    cluster.store.purge_horizon = deleted.version
    assert (await cluster.node(ahead_ms=-59_000).put("key", b"new", condition=ABSENT)).version > deleted.version


@pytest.mark.parametrize("idempotency_key", [b"", b"r" * 32])
async def test_a_condition_on_an_evicted_accepted_write_waits_for_the_worker(idempotency_key: bytes) -> None:
    """A client may build on an accepted version that it has read, although the store does not have it yet."""
    cluster = FakeCluster()
    first = await cluster.service.put("key", b"first", ack="accepted")
    cluster.cache.slots.clear()
    write_task = asyncio.ensure_future(
        cluster.service.put("key", b"second", condition=Condition(first.version), idempotency_key=idempotency_key)
    )
    await asyncio.sleep(0.05)  # of virtual time
    async with cluster.run_worker():
        assert (await write_task).stored
    assert cluster.store.entries["key"].value == b"second"


@pytest.mark.parametrize("with_queue", [True, False])
async def test_a_condition_on_a_version_that_the_key_never_had_fails(with_queue: bool) -> None:
    """The cache has no gap, so that version cannot be queued, and the node does not wait for it."""
    cluster = FakeCluster(with_queue=with_queue)
    await cluster.service.put("key", b"1", ack="stored")
    other_write = await cluster.service.put("other", b"1", ack="stored")
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(ConditionFailedError):
        await cluster.service.put("key", b"2", condition=Condition(other_write.version))
    assert asyncio.get_running_loop().time() == started_at


@pytest.mark.parametrize(
    ("condition", "idempotency_key", "advice"),
    [(None, b"", "is safe"), (ABSENT, b"r" * 32, "same Idempotency-Key"), (ABSENT, b"", "read the key")],
)
async def test_a_write_without_a_response_says_what_to_do(
    condition: Condition | None, idempotency_key: bytes, advice: str
) -> None:
    """A conditional write without an idempotency key must not be repeated: its own effect might make it fail."""
    cluster = FakeCluster(with_queue=False, settings=make_settings(limits=LimitSettings(write_deadline_s=0.1)))
    cluster.fail(store="hang after")
    with pytest.raises(UnavailableError, match=advice) as exc_info:
        await cluster.service.put("key", b"1", condition=condition, idempotency_key=idempotency_key)
    assert exc_info.value.outcome == "unknown"


# --- deleting by prefix -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("undo", [False, True])
@pytest.mark.parametrize(("has_queue", "evicted"), [(True, False), (False, False), (False, True)])
async def test_deleting_by_prefix_covers_queued_writes(has_queue: bool, evicted: bool, undo: bool) -> None:
    """The keys are gone at once and stay gone, even if the deleting node has no queue. Later writes are kept."""
    cluster = FakeCluster()
    await cluster.service.put("a/stored", b"0", ack="stored")
    for key in ("a/stored", "a/queued", "a/created", "a/written", "b"):
        await cluster.service.put(key, b"before")
    if evicted:
        cluster.cache.slots.clear()
    cluster.with_queue = has_queue
    await asyncio.sleep(0.01)  # of virtual time: the clocks of the two nodes order the writes that the cache has lost
    await cluster.node().batch.delete_prefix("a/", limit=10, undo=undo)
    await asyncio.sleep(0.01)  # the same
    assert [(await cluster.service.get(key)).entry for key in ("a/stored", "a/queued")] == [None, None]
    await cluster.node().put("a/created", b"after", condition=ABSENT)
    await cluster.service.put("a/written", b"after")
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    values = {key: entry.value for key, entry in cluster.store.entries.items() if entry.value and key < RESERVED_PREFIX}
    assert values == {"a/created": b"after", "a/written": b"after", "b": b"before"}


@pytest.mark.parametrize("evicted", [False, True])
async def test_an_undo_restores_queued_writes_and_overwrites_none(evicted: bool) -> None:
    """If the cache has lost them, the deletion and the undo wait for the workers."""
    cluster = FakeCluster()
    service, batch = cluster.service, cluster.service.batch

    async def delete_prefix(*, undo: bool) -> str:
        async with workers_after_eviction():
            return (await batch.delete_prefix("a/", limit=10, undo=undo)).deletion_id or ""

    def workers_after_eviction() -> AbstractAsyncContextManager[object]:
        if not evicted:
            return nullcontext()
        cluster.cache.slots.clear()
        return cluster.run_worker()

    await service.put("a/gone for good", b"1")
    await delete_prefix(undo=False)
    for key in ("a/replaced", "a/deleted", "a/later"):
        await service.put(key, b"stored", ack="stored")
    await service.put("a/replaced", b"queued")
    await service.put("a/new", b"queued")
    await service.delete("a/deleted")
    deletion_id = await delete_prefix(undo=True)
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    await service.put("a/later", b"later")
    after = None
    async with workers_after_eviction():
        while after := (await batch.undo(deletion_id, after=after)).after:
            pass
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    values = {key: entry.value for key, entry in cluster.store.entries.items() if entry.value and key < RESERVED_PREFIX}
    assert values == {"a/replaced": b"queued", "a/new": b"queued", "a/later": b"later"}


async def test_a_history_begins_with_the_write_that_a_node_without_it_has_queued() -> None:
    """As while nodes restart with a new prefix."""
    cluster = FakeCluster()
    await cluster.service.put("key", b"queued")
    cluster.settings = msgspec.structs.replace(cluster.settings, history=HistorySettings(prefixes=("k",)))
    node = cluster.node()
    await node.put("key", b"new")
    versions = node.batch.versions
    values = [(await versions.read("key", record.version)).value for record in await versions.list("key")]
    assert values == [b"new", b"queued"]


@pytest.mark.parametrize(("ack", "evicted"), [("accepted", False), ("stored", False), ("stored", True)])
async def test_a_write_after_a_deletion_by_prefix_is_not_lost_to_its_fence(ack: Ack, evicted: bool) -> None:
    """The deletion came from a node whose clock is ahead."""
    cluster = FakeCluster()
    fast = cluster.node(ahead_ms=500)
    await fast.delete("a/key", ack="stored")
    await asyncio.sleep(0.01)  # of virtual time
    await fast.batch.delete_prefix("a/", limit=10)
    if evicted:
        cluster.cache.slots.clear()
    await cluster.service.put("a/key", b"value", ack=ack)
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert cluster.store.entries["a/key"].value == b"value"


@pytest.mark.parametrize(("tier", "fault", "outcome"), [("cache", "hang", "not-applied"), ("queue", "full", "unknown")])
async def test_a_deletion_by_prefix_that_fails_says_whether_it_has_begun(tier: str, fault: Fault, outcome: str) -> None:
    """Its fence may already stop queued writes."""
    cluster = FakeCluster()
    await cluster.service.put("a/key", b"value")
    cluster.fail(**{tier: fault})
    assert await write_status(cluster.service.batch.delete_prefix("a/", limit=10, undo=False)) == outcome
    assert bool(cluster.store.prefix_fences) is (outcome == "unknown")


async def test_keys_that_are_too_slow_to_list_can_be_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL lists long keys slowly if many of them begin alike."""
    cluster = FakeCluster()
    await cluster.service.put("a/key", b"value", ack="stored")
    scan = cluster.store.scan

    async def scan_slowly(key_range: KeyRange, limit: int) -> object:
        await asyncio.sleep(1.5)  # of virtual time
        return await scan(key_range, limit)

    monkeypatch.setattr(cluster.store, "scan", scan_slowly)
    await cluster.service.batch.delete_prefix("a/", limit=10)
    assert cluster.store.entries["a/key"].value is None


# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "error"),
    [("", InvalidKeyError), ("a\0b", InvalidKeyError), ("\ud800", InvalidKeyError), ("a" * 65_537, KeyTooLongError),
     ("\u20ac" * 21_846, KeyTooLongError)],
    ids=["empty", "NUL", "half a surrogate", "long", "long in UTF-8"],
)  # fmt: skip
async def test_an_invalid_key_is_refused(key: str, error: type[Exception]) -> None:
    """Every operation refuses it before it asks any tier."""
    cluster = FakeCluster()
    restore = cluster.service.restore(key, Entry(Version("1" * 24), b""))
    for call in (cluster.service.get(key), cluster.service.put(key, b""), cluster.service.delete(key), restore):
        with pytest.raises(error):
            await call
    assert not cluster.cache.faults.calls + cluster.store.faults.calls + cluster.queue.faults.calls


async def test_the_limits_of_values_and_ttls() -> None:
    """The longest key, the largest value and the longest ttl are accepted; anything beyond is refused."""
    cluster = FakeCluster(with_queue=False)
    largest = cluster.service.batch.validator.limits.max_value_bytes
    await cluster.service.put("k" * 65_536, b"x" * largest, ttl_s=1)
    with pytest.raises(ValueTooLargeError) as exc_info:
        await cluster.service.put("key", b"x" * (largest + 1))
    assert exc_info.value.limit_bytes == largest
    for ttl_s in (0, -1, 10**12):
        with pytest.raises(RequestError):
            await cluster.service.put("key", b"value", ttl_s=ttl_s)


async def test_a_write_that_the_store_rejects_says_why() -> None:
    """The store's reason reaches the client."""
    cluster = FakeCluster()
    cluster.store.rejected_values.add(b"poison")
    async with cluster.run_worker():
        with pytest.raises(RejectedByStoreError, match="poison"):
            await cluster.service.put("key", b"poison", ack="stored")
        with pytest.raises(RejectedByStoreError, match="poison"):
            await cluster.service.restore("key", Entry(Version("0001".ljust(24, "0")), b"poison"))
