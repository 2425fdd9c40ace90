"""The read path and the write path, step by step."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest

from kvcore.backends import Channel, Message
from kvcore.config.settings import LimitSettings, StoreSettings
from kvcore.errors import (
    ConditionFailedError,
    InvalidKeyError,
    KeyTooLongError,
    OverloadedError,
    RejectedError,
    RequestError,
    UnavailableError,
    ValueTooLargeError,
    VersionNotReachedError,
)
from kvcore.model import PRESENT, ZERO, Ack, Entry, Mutation, Outcome, Version
from kvcore.node.service import Found
from kvcore.slots import Lease
from tests.unit.core.fakes import FakeStore, Fault
from tests.unit.core.given_plugins import ForgetfulQueue, ForgetfulStore
from tests.unit.core.stage import OneByOne, Stage, fate_of, settings_of

# --- reading ----------------------------------------------------------------------------------------------------------


async def test_a_thousand_readers_of_one_missing_key_cost_the_store_one_read() -> None:
    """This holds for readers that come at once or in turn, on one node or several."""
    stage = Stage()
    nodes = [stage.service, stage.node()]

    async def read(number: int) -> Found:
        for _ in range(number % 4):
            await asyncio.sleep(0)
        return await nodes[number % 2].get("missing")

    found = await asyncio.gather(*map(read, range(1000)))
    assert all(one.entry is None for one in found)
    assert stage.store.faults.calls["get"] == 1


async def test_long_keys_are_asked_for_in_several_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thousand keys of 64 KiB would be more than a server takes in one request."""
    stage = Stage()
    sizes: list[int] = []

    def noting(call: Callable[[Sequence[Any]], Any]) -> Callable[[Sequence[Any]], Any]:
        def noted(asked: Sequence[Any]) -> Any:
            sizes.append(sum(len(getattr(one, "key", one)) for one in asked))
            return call(asked)

        return noted

    for backend, name in ((stage.cache, "read"), (stage.cache, "reserve"), (stage.store, "get")):
        monkeypatch.setattr(backend, name, noting(getattr(backend, name)))
    service = stage.node()
    keys = [f"{number:060000}" for number in range(100)]
    await asyncio.gather(*map(service.get, keys), *(service.put(key, b"value") for key in keys))
    assert max(sizes) <= stage.settings.store.batch_bytes


async def test_a_reader_asks_the_store_if_nobody_fills_the_cache() -> None:
    """The holder of the lease may have crashed, so a reader waits for it only briefly."""
    stage = Stage()
    await stage.store.apply([Mutation("key", Entry(Version("1" * 24), b"value"))])
    stage.cache.slots["key"] = (Lease("of a crashed node"), 1 << 60)
    began = asyncio.get_running_loop().time()
    assert (await stage.service.get("key")).entry is not None
    assert 0.1 < asyncio.get_running_loop().time() - began < 0.5  # of virtual time


async def test_a_reader_takes_over_a_dropped_lease() -> None:
    """When a worker drops the lease that a reader waits for, the reader fills the slot itself at once."""
    stage = Stage()
    stage.cache.slots["key"] = (Lease("a writer's"), 1 << 60)
    began = asyncio.get_running_loop().time()
    reading = asyncio.ensure_future(stage.service.get("key"))
    while not stage.cache.faults.calls["reserve"]:
        await asyncio.sleep(0)
    stage.cache.slots.clear()
    await reading
    assert asyncio.get_running_loop().time() - began < 0.1  # of virtual time
    assert stage.cache.slot("key") == Entry(ZERO)


async def test_a_missing_key_is_cached_for_a_short_time() -> None:
    """The next reader does not ask the store; a later one does."""
    stage = Stage()
    await stage.service.get("missing")
    assert (await stage.service.get("missing")).cache == "hit"
    await asyncio.sleep(stage.settings.cache.missing_ttl_s)
    assert (await stage.service.get("missing")).cache == "miss"


@pytest.mark.parametrize("expected", [None, PRESENT], ids=["plain", "if present"])
async def test_no_write_to_a_hot_key_waits_long(expected: Version | None) -> None:
    """A write that loses to other nodes' writes is sent again at most once, whatever their clocks say."""
    stage, draw, longest_s = Stage(with_queue=False), random.Random(1), 0.0
    await stage.service.put("hot", b"0")
    apply = stage.store.apply

    async def apply_slowly(mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        await asyncio.sleep(draw.uniform(0.001, 0.004))
        return await apply(mutations)

    stage.store.apply = apply_slowly  # type: ignore[method-assign]  # a network

    async def write(node: OneByOne) -> None:
        nonlocal longest_s
        for _ in range(20):
            began_s = asyncio.get_running_loop().time()
            await node.put("hot", b"1", expected=expected, ack="stored")
            longest_s = max(longest_s, asyncio.get_running_loop().time() - began_s)

    nodes = [stage.node(ahead_ms=draw.randrange(10)) for _ in range(12)]
    await asyncio.gather(*(write(node) for node in nodes for _ in range(4)))
    assert longest_s < 0.1


async def test_min_version_waits_for_the_worker() -> None:
    """The read waits until the store has the version, and never returns an older one."""
    stage = Stage()
    written = await stage.service.put("key", b"value")
    stage.cache.slots.clear()
    with pytest.raises(VersionNotReachedError):
        await stage.service.get("key", min_version=written.version, wait_s=0.5)
    async with stage.working():
        found = await stage.service.get("key", min_version=written.version, wait_s=5)
    assert found.entry is not None
    assert found.entry.version == written.version
    with pytest.raises(RequestError):  # it lies in the future
        await stage.service.get("key", min_version=Version("f" * 24))


async def test_a_read_that_has_waited_for_its_version_keeps_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store has the version, and does not return the value."""
    stage = Stage(settings=settings_of(store=StoreSettings(backend="fake", deadline_s=60)))
    written = await stage.service.put("key", b"value")

    async def versions(keys: Sequence[str]) -> Sequence[Version]:
        stage.fail(store="hang")
        return [written.version] * len(keys)

    monkeypatch.setattr(stage.store, "versions", versions)
    service = stage.node()
    began = asyncio.get_running_loop().time()
    with pytest.raises(UnavailableError):
        await service.get("key", min_version=written.version, from_store=True)
    assert asyncio.get_running_loop().time() - began <= stage.settings.limits.read_deadline_s + 0.1  # of virtual time


async def test_min_version_is_not_satisfied_by_an_older_entry_in_the_cache() -> None:
    """The store is asked instead."""
    stage = Stage(with_queue=False)
    await stage.service.put("key", b"old")
    stale = stage.cache.slots["key"]
    new = await stage.service.put("key", b"new")
    stage.cache.slots["key"] = stale
    found = await stage.service.get("key", min_version=new.version)
    assert found == Found(stage.store.entries["key"], "stale")


async def test_reads_that_wait_for_a_version_leave_room_for_others() -> None:
    """At most half of the concurrent requests may wait for a version; further ones are refused at once."""
    stage = Stage(settings=settings_of(limits=LimitSettings(concurrent_requests=4)))
    written = await stage.service.put("key", b"value")
    stage.cache.slots.clear()
    read = partial(stage.service.get, "key", min_version=written.version, wait_s=1e6)
    waiting = [asyncio.create_task(read()) for _ in range(2)]
    await asyncio.sleep(0.1)  # of virtual time
    with pytest.raises(OverloadedError):
        await asyncio.wait_for(read(), 1)
    async with stage.working():
        found = [await task for task in waiting]
    assert [one.entry and one.entry.version for one in found] == [written.version] * 2
    with pytest.raises(VersionNotReachedError):
        await stage.service.get("other", min_version=written.version, wait_s=0.1)


async def test_an_expired_key_reads_as_missing_at_once() -> None:
    """From that millisecond on, neither the cache nor the store shows it."""
    stage = Stage(with_queue=False)
    await stage.service.put("key", b"value", ttl_s=2)
    await asyncio.sleep(1.9)
    assert (await stage.service.get("key")).entry is not None
    await asyncio.sleep(0.1)  # of virtual time
    assert (await stage.service.get("key")).entry is None
    assert (await stage.service.get("key", from_store=True)).entry is None


# --- writing ----------------------------------------------------------------------------------------------------------


async def test_a_write_is_visible_from_its_confirm_on() -> None:
    """Until the queue confirms, readers see the old value; then the new one, even if no worker runs."""
    stage = Stage()
    stage.cache.slots["key"] = (Lease("a reader's"), 1 << 60)
    await stage.service.put("key", b"old")
    stage.queue.faults.planned.append("hang")
    writing = asyncio.ensure_future(fate_of(stage.service.put("key", b"unconfirmed")))
    await asyncio.sleep(0.01)
    found = await stage.service.get("key")
    assert found.entry is not None
    assert found.entry.value == b"old"
    await writing
    written = await stage.service.put("key", b"new", ack="accepted")
    assert not written.stored
    await asyncio.sleep(stage.settings.cache.ttl_s + 1)
    found = await stage.service.get("key", min_version=written.version)
    assert found.entry is not None
    assert found.entry.value == b"new"


@pytest.mark.parametrize("with_queue", [True, False])
async def test_a_write_is_newer_than_one_of_a_node_with_a_fast_clock(with_queue: bool) -> None:
    """A slow clock loses no write, whether the cache or only the store shows the newer version."""
    stage = Stage(with_queue=with_queue)
    first = await stage.node(ahead_ms=30_000).put("key", b"first")
    if not with_queue:
        stage.cache.slots.clear()
    second = await stage.service.put("key", b"second")
    assert second.version > first.version
    async with stage.working():
        await stage.drained()
    assert stage.store.entries["key"].value == b"second"


@pytest.mark.parametrize("store", [FakeStore, ForgetfulStore])
async def test_a_write_is_stored_by_default_if_the_queue_may_lose_it(store: type[FakeStore]) -> None:
    """A client may ask for less only if the store may lose the write as well."""
    stage = Stage()
    stage.queue, stage.store = ForgetfulQueue(), store()
    node = stage.node()
    async with stage.working():
        assert (await node.put("key", b"1")).stored
        assert (await node.put("key", b"2", ack="accepted")).stored is (store is FakeStore)


async def test_deleting_a_missing_key_succeeds() -> None:
    """A delete is idempotent, and has a new version each time."""
    stage = Stage(with_queue=False)
    first, second = await stage.service.delete("key"), await stage.service.delete("key")
    assert second.version > first.version
    assert (await stage.service.get("key")).entry is None


async def test_a_write_that_may_have_had_its_effect_is_not_repeated_over_a_newer_one() -> None:
    """The confirm is lost, a worker applies the write, and another node overwrites it: the write must not come back."""
    stage = Stage()
    await stage.service.put("key", b"0", ack="stored")
    put = stage.queue._put

    def put_and_work(channel: Channel, place: int, messages: Sequence[Message]) -> None:
        put(channel, place, messages)
        (message,) = stage.queue.waiting["writes"]
        stage.queue.waiting["writes"].clear()
        stage.store._apply(message.mutation)
        newer = Version(f"{int(message.mutation.version[:16], 16) + 1:016x}ffffffff")
        stage.store._apply(Mutation("key", Entry(newer, b"2")))

    stage.queue._put = put_and_work  # type: ignore[method-assign]  # a worker and another node act between two steps
    stage.queue.faults.planned.append("after")
    assert await fate_of(stage.service.put("key", b"1")) == "unknown"
    assert [mutation.entry.value for mutation in stage.store.history] == [b"0", b"1", b"2"]


# --- conditions -------------------------------------------------------------------------------------------------------


async def test_of_many_conditional_writes_on_one_version_one_wins() -> None:
    """One of fifty is stored, and the others learn the new version."""
    stage = Stage()
    async with stage.working():
        first = await stage.service.put("key", b"0", ack="stored")
        writes = (stage.service.put("key", str(i).encode(), expected=first.version) for i in range(1, 51))
        results = await asyncio.gather(*writes, return_exceptions=True)
    failed = [result for result in results if isinstance(result, ConditionFailedError)]
    assert len(failed) == 49
    assert {error.version for error in failed} == {stage.store.entries["key"].version}


@pytest.mark.parametrize("with_queue", [True, False])
@pytest.mark.parametrize("exists", [True, False])
async def test_conditions_on_existence(with_queue: bool, exists: bool) -> None:
    """`ZERO` requires that the key does not exist, `PRESENT` that it does."""
    stage = Stage(with_queue=with_queue)
    holds, fails = (PRESENT, ZERO) if exists else (ZERO, PRESENT)
    async with stage.working():
        if exists:
            await stage.service.put("key", b"value", ack="stored")
        with pytest.raises(ConditionFailedError):
            await stage.service.put("key", b"new", expected=fails)
        assert (await stage.service.put("key", b"new", expected=holds)).stored


@pytest.mark.parametrize("exists", [False, True], ids=["deleted", "created"])
async def test_conditions_on_existence_count_accepted_writes(exists: bool) -> None:
    """A condition that reaches the store before an accepted write or delete still takes it into account."""
    stage = Stage()
    if exists:
        await stage.service.put("key", b"first", ack="accepted")
    else:
        async with stage.working():
            await stage.service.put("key", b"first", ack="stored")
        await stage.service.delete("key", ack="accepted")
    holds, fails = (PRESENT, ZERO) if exists else (ZERO, PRESENT)
    with pytest.raises(ConditionFailedError):
        await stage.service.put("key", b"second", expected=fails)
    assert (await stage.service.put("key", b"third", expected=holds)).stored
    async with stage.working():
        await stage.drained()
    assert stage.store.entries["key"].value == b"third"


async def test_any_number_of_missing_keys_is_created_at_once() -> None:
    """Checking that the store has caught up with the cache does not count as waiting for a version, which is limited."""
    stage = Stage(settings=settings_of(limits=LimitSettings(concurrent_requests=4)))
    keys = [f"key {number}" for number in range(100)]
    async with stage.working():
        for key in keys:
            await stage.service.delete(key, ack="stored")
            await stage.service.get(key)
        asked = stage.store.faults.calls["get"]
        created = await asyncio.gather(*(stage.service.put(key, b"value", expected=ZERO) for key in keys))
    assert all(written.stored for written in created)
    assert stage.store.faults.calls["get"] - asked <= 2


@pytest.mark.parametrize("request_id", [b"", b"r" * 32])
async def test_a_condition_on_an_accepted_write_needs_no_worker(request_id: bytes) -> None:
    """The node stores the cached entry itself, and the conditional write never enters the queue."""
    stage = Stage()
    first = await stage.service.put("key", b"first", ack="accepted")
    assert (await stage.service.put("key", b"second", expected=first.version, request_id=request_id)).stored
    assert [message.mutation.version for message in stage.queue.waiting["writes"]] == [first.version]


@pytest.mark.parametrize("condition", ["version", "present", "absent"])
async def test_a_conditional_write_does_not_undo_a_write_that_it_has_not_seen(condition: str) -> None:
    """The accepted write is still queued, and the cache has lost it."""
    stage = Stage()
    expected = ZERO if condition == "absent" else (await stage.service.put("key", b"old", ack="stored")).version
    accepted = await (stage.service.put("key", b"plain") if condition == "absent" else stage.service.delete("key"))
    stage.cache.slots.clear()
    await stage.service.put("key", b"conditional", expected=PRESENT if condition == "present" else expected)
    async with stage.working():
        await stage.drained()
    assert stage.store.entries["key"].version == accepted.version


async def test_a_key_that_is_created_again_after_a_purge_gets_a_higher_version() -> None:
    """This holds even if the node's clock is behind that of the node that purged."""
    stage = Stage(with_queue=False)
    deleted = await stage.service.delete("key")
    await asyncio.sleep(stage.settings.store.tombstone_retention_s)  # of virtual time
    stage.store.entries.clear()
    assert (await stage.node(ahead_ms=-59_000).put("key", b"new", expected=ZERO)).version > deleted.version


@pytest.mark.parametrize("request_id", [b"", b"r" * 32])
async def test_a_condition_on_an_evicted_accepted_write_waits_for_the_worker(request_id: bytes) -> None:
    """A client may build on an accepted version that it has read, although the store does not have it yet."""
    stage = Stage()
    first = await stage.service.put("key", b"first", ack="accepted")
    stage.cache.slots.clear()
    writing = asyncio.ensure_future(stage.service.put("key", b"second", expected=first.version, request_id=request_id))
    await asyncio.sleep(0.05)  # of virtual time
    async with stage.working():
        assert (await writing).stored
    assert stage.store.entries["key"].value == b"second"


@pytest.mark.parametrize("with_queue", [True, False])
async def test_a_condition_on_a_version_that_the_key_never_had_fails(with_queue: bool) -> None:
    """The node waits for it briefly, and only if it could be queued."""
    stage = Stage(with_queue=with_queue)
    await stage.service.put("key", b"1", ack="stored")
    elsewhere = await stage.service.put("other", b"1", ack="stored")
    began = asyncio.get_running_loop().time()
    with pytest.raises(ConditionFailedError):
        await stage.service.put("key", b"2", expected=elsewhere.version)
    assert asyncio.get_running_loop().time() - began == pytest.approx(0.5 if with_queue else 0, abs=0.01)


async def test_a_failed_condition_names_no_version_of_a_deleted_key() -> None:
    """The client learns that the key does not exist, also if the answer comes from the cache."""
    stage = Stage(with_queue=False)
    written = await stage.service.put("key", b"1")
    await stage.service.delete("key")
    with pytest.raises(ConditionFailedError) as refused:
        await stage.service.put("key", b"2", expected=written.version)
    assert refused.value.version is None


@pytest.mark.parametrize(
    ("expected", "request_id", "advice"),
    [(None, b"", "is safe"), (ZERO, b"r" * 32, "same Idempotency-Key"), (ZERO, b"", "read the key")],
)
async def test_a_write_without_an_answer_says_what_to_do(
    expected: Version | None, request_id: bytes, advice: str
) -> None:
    """A conditional write without a request id must not be repeated blindly: its own effect might make it fail."""
    stage = Stage(with_queue=False, settings=settings_of(limits=LimitSettings(write_deadline_s=0.1)))
    stage.fail(store="hang")
    with pytest.raises(UnavailableError, match=advice) as raised:
        await stage.service.put("key", b"1", expected=expected, request_id=request_id)
    assert raised.value.outcome == "unknown"


# --- deleting by prefix -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("evicted", [False, True])
async def test_deleting_by_prefix_covers_queued_writes(evicted: bool) -> None:
    """The keys are gone at once and stay gone. Other keys and later writes are kept."""
    stage = Stage()
    await stage.service.put("a/stored", b"0", ack="stored")
    for key in ("a/stored", "a/queued", "a/created", "a/written", "b"):
        await stage.service.put(key, b"before")
    if evicted:
        stage.cache.slots.clear()
    await stage.service.many.delete_prefix("a/", limit=10)
    assert [(await stage.service.get(key)).entry for key in ("a/stored", "a/queued")] == [None, None]
    await stage.service.put("a/created", b"after", expected=ZERO)
    await stage.service.put("a/written", b"after")
    async with stage.working():
        await stage.drained()
    values = {key: entry.value for key, entry in stage.store.entries.items() if entry.value}
    assert values == {"a/created": b"after", "a/written": b"after", "b": b"before"}


@pytest.mark.parametrize(("ack", "evicted"), [("accepted", False), ("stored", False), ("stored", True)])
async def test_a_write_after_a_deletion_by_prefix_is_not_lost_to_its_fence(ack: Ack, evicted: bool) -> None:
    """The deletion came from a node whose clock is ahead."""
    stage = Stage()
    fast = stage.node(ahead_ms=500)
    await fast.delete("a/key", ack="stored")
    await asyncio.sleep(0.01)  # of virtual time
    await fast.many.delete_prefix("a/", limit=10)
    if evicted:
        stage.cache.slots.clear()
    await stage.service.put("a/key", b"value", ack=ack)
    async with stage.working():
        await stage.drained()
    assert stage.store.entries["a/key"].value == b"value"


@pytest.mark.parametrize(("tier", "fault", "outcome"), [("cache", "hang", "not-applied"), ("queue", "full", "unknown")])
async def test_a_deletion_by_prefix_that_fails_says_whether_it_has_begun(tier: str, fault: Fault, outcome: str) -> None:
    """Its fence may already stop queued writes."""
    stage = Stage()
    await stage.service.put("a/key", b"value")
    stage.fail(**{tier: fault})
    assert await fate_of(stage.service.many.delete_prefix("a/", limit=10)) == outcome
    assert bool(stage.store.fences) is (outcome == "unknown")


# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "error"),
    [("", InvalidKeyError), ("a\0b", InvalidKeyError), ("\ud800", InvalidKeyError), ("a" * 65_537, KeyTooLongError),
     ("\u20ac" * 21_846, KeyTooLongError)],
    ids=["empty", "NUL", "half a surrogate", "long", "long in UTF-8"],
)  # fmt: skip
async def test_an_invalid_key_is_refused(key: str, error: type[Exception]) -> None:
    """Every operation refuses it before it asks any tier."""
    stage = Stage()
    restoring = stage.service.restore(key, Entry(Version("1" * 24), b""))
    for asked in (stage.service.get(key), stage.service.put(key, b""), stage.service.delete(key), restoring):
        with pytest.raises(error):
            await asked
    assert not stage.cache.faults.calls + stage.store.faults.calls + stage.queue.faults.calls


async def test_the_limits_of_values_and_lifetimes() -> None:
    """The longest key, the largest value and the longest ttl are accepted; anything beyond is refused."""
    stage = Stage(with_queue=False)
    largest = stage.service.many.bounds.limits.max_value_bytes
    await stage.service.put("k" * 65_536, b"x" * largest, ttl_s=1)
    with pytest.raises(ValueTooLargeError) as refused:
        await stage.service.put("key", b"x" * (largest + 1))
    assert refused.value.limit_bytes == largest
    for ttl_s in (0, -1, 10**12):
        with pytest.raises(RequestError):
            await stage.service.put("key", b"value", ttl_s=ttl_s)


async def test_a_write_that_the_store_rejects_says_why() -> None:
    """The store's reason reaches the client."""
    stage = Stage()
    stage.store.poison.add(b"poison")
    async with stage.working():
        with pytest.raises(RejectedError, match="poison"):
            await stage.service.put("key", b"poison", ack="stored")
        with pytest.raises(RejectedError, match="poison"):
            await stage.service.restore("key", Entry(Version("0001".ljust(24, "0")), b"poison"))
