"""Requests that a client repeats with the same idempotency key, and other requests with that key."""

import asyncio
from typing import Any

import pytest

from kvcore.backends.operations import ABSENT, PRESENT, Condition, Patch, TransactionRequest, Write, WriteResult
from kvcore.errors import ConditionFailedError, IdempotencyKeyReusedError, KvcoreError, RequestError, UnavailableError
from kvcore.model import Version
from kvcore.node.transactions.operations import TransactionOperation
from tests.support.fake_cluster import FakeCluster, SingleKeyService
from tests.support.fakes import Fault

IDEMPOTENCY_KEY = b"r" * 32
Result = tuple[str, Version | str | None]


async def conditional_put(
    node: SingleKeyService, condition: Condition, *, idempotency_key: bytes = IDEMPOTENCY_KEY
) -> Result:
    """Send the request, and return its result."""
    try:
        return "written", (await node.put("key", b"mine", condition=condition, idempotency_key=idempotency_key)).version
    except ConditionFailedError as error:
        return "failed", error.version


@pytest.mark.parametrize("with_queue", [True, False])
async def test_a_successful_request_gets_its_result_again(with_queue: bool) -> None:
    """This holds on any node, also after others have overwritten or deleted the key; the write is applied once."""
    cluster = FakeCluster(with_queue=with_queue)
    other = cluster.node()
    async with cluster.run_worker():
        etag = (await cluster.service.put("key", b"old", ack="stored")).version
        first = await conditional_put(cluster.service, Condition(etag))
        assert first[0] == "written"
        await cluster.service.get("key")  # puts the new version into the cache
        assert await conditional_put(other, Condition(etag)) == first
        await other.put("key", b"theirs", ack="stored")
        assert await conditional_put(other, Condition(etag)) == first
        await other.delete("key", ack="stored")
        assert await conditional_put(cluster.service, Condition(etag)) == first
        result = await other.get("key", from_store=True)
    assert result.entry is None
    assert [mutation.entry.value for mutation in cluster.store.history].count(b"mine") == 1


async def test_a_failed_request_gets_its_result_again() -> None:
    """This holds even if its condition has become true since."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        write_result = await cluster.service.put("key", b"theirs", ack="stored")
        for _ in range(2):
            assert await conditional_put(cluster.service, ABSENT) == ("failed", write_result.version)
            await cluster.service.delete("key", ack="stored")
        assert (await conditional_put(cluster.service, ABSENT, idempotency_key=b"s" * 32))[0] == "written"


async def test_an_accepted_write_is_not_lost_to_a_condition_on_the_one_before() -> None:
    """The store does not have it yet and would find the condition true, but the cache shows it."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        etag = (await cluster.service.put("key", b"old", ack="stored")).version
    accepted = await cluster.service.put("key", b"new", ack="accepted")
    assert await conditional_put(cluster.service, Condition(etag)) == ("failed", accepted.version)
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert cluster.store.entries["key"].value == b"new"


async def test_a_refusal_is_final_even_if_the_expected_version_arrives_later() -> None:
    """A delayed copy of the request must not succeed after the client got 412."""
    cluster = FakeCluster()
    accepted = await cluster.service.put("key", b"queued", ack="accepted")
    cluster.cache.slots.clear()
    assert await conditional_put(cluster.node_without_queue(), Condition(accepted.version)) == ("failed", None)
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert await conditional_put(cluster.node(), Condition(accepted.version)) == ("failed", None)


async def test_an_idempotency_key_needs_a_condition() -> None:
    """Otherwise the write is refused before anything is done."""
    cluster = FakeCluster()
    with pytest.raises(RequestError):
        await cluster.service.put("key", b"value", idempotency_key=IDEMPOTENCY_KEY)
    assert not cluster.queue.faults.calls + cluster.store.faults.calls


@pytest.mark.parametrize("value", [b"mine", None], ids=["put", "delete"])
@pytest.mark.parametrize("condition_name", ["absent", "present", "current", "old"])
@pytest.mark.parametrize("state", ["missing", "live", "deleted", "expired"])
async def test_a_retry_gets_the_first_result_whatever_has_happened_since(
    state: str, condition_name: str, value: bytes | None
) -> None:
    """The retry changes nothing, whether the first attempt has succeeded or failed."""
    cluster = FakeCluster(with_queue=False)
    node = cluster.service
    old = current = (await node.put("other" if state == "missing" else "key", b"old")).version
    if state != "missing":
        current = (await node.put("key", b"current", ttl_s=1 if state == "expired" else None)).version
    if state == "deleted":
        await node.delete("key")
    await asyncio.sleep(2)
    conditions = {"absent": ABSENT, "present": PRESENT, "current": Condition(current), "old": Condition(old)}
    write = Write("key", value, condition=conditions[condition_name], idempotency_key=IDEMPOTENCY_KEY)
    (first,) = await node.batch.write([write])
    holds = condition_name in (("present", "current") if state == "live" else ("absent",))
    assert isinstance(first, WriteResult if holds else ConditionFailedError)
    for change in (Write("key", b"theirs"), Write("key")):
        await node.batch.write([change])
        history = list(cluster.store.history)
        assert list(map(describe, await cluster.node().batch.write([write]))) == [describe(first)]
        assert cluster.store.history == history


def describe(result: object) -> object:
    """Return what a client sees of a result."""
    return (type(result), str(result), vars(result)) if isinstance(result, KvcoreError) else result


async def test_each_write_of_a_mixed_call_gets_its_own_result() -> None:
    """New requests, retries and unconditional writes keep their order."""
    service = FakeCluster().service.batch
    retry = Write("a", b"1", condition=ABSENT, idempotency_key=b"a")
    (first,) = await service.write([retry])
    new, failing = Write("c", b"3", condition=ABSENT, idempotency_key=b"c"), Write("d", b"4", condition=PRESENT)
    accepted, repeated, created, failed = await service.write([Write("b", b"2"), retry, new, failing])
    assert repeated == first
    assert [result.stored for result in (accepted, created) if isinstance(result, WriteResult)] == [False, True]
    assert isinstance(failed, ConditionFailedError)


@pytest.mark.parametrize("condition", [ABSENT, PRESENT])
async def test_one_of_many_concurrent_copies_is_applied(condition: Condition) -> None:
    """All get its result, whether they are in one group or come to other nodes."""
    cluster = FakeCluster()
    if condition.exists:
        await cluster.service.put("key", b"old")
    nodes = [cluster.service, cluster.node(), cluster.node()] * 4
    (result,) = set(await asyncio.gather(*(conditional_put(node, condition) for node in nodes)))
    assert result == ("written", cluster.store.entries["key"].version)
    assert [mutation.entry.value for mutation in cluster.store.history].count(b"mine") == 1


async def test_a_retry_gets_the_result_of_a_commit_whose_reply_was_lost() -> None:
    """The node's own repeat fails too, so the outcome stays unknown. The retry also repairs the cache."""
    cluster = FakeCluster(with_queue=False)
    condition = Condition((await cluster.service.put("key", b"old")).version)
    cluster.invalidators[0].cancel()  # it would repair the cache
    cluster.store.faults.planned.extend(["after", "before"])
    with pytest.raises(UnavailableError) as exc_info:
        await conditional_put(cluster.service, condition)
    assert exc_info.value.outcome == "unknown"
    other = cluster.node()
    assert await conditional_put(other, condition) == ("written", cluster.store.entries["key"].version)
    assert (await other.get("key")).entry == cluster.store.entries["key"]


@pytest.mark.parametrize(("fault", "outcome"), [("after", "unknown"), ("bug", "not-applied")])
async def test_a_request_with_an_idempotency_key_outlives_a_broken_connection(fault: Fault, outcome: str) -> None:
    """The node runs it again, and it counts once. A request of the same group without a key is not repeated."""
    cluster = FakeCluster()
    cluster.store.faults.planned.append(fault)
    patches = [Patch("a", increment=1, idempotency_key=IDEMPOTENCY_KEY), Patch("b", increment=1)]
    with_key, without_key = await cluster.service.batch.patch(patches)
    assert with_key == cluster.store.entries["a"]
    assert cluster.store.entries["a"].value == b"1"
    assert isinstance(without_key, UnavailableError)
    assert without_key.outcome == outcome


async def test_a_request_is_not_repeated_after_a_timeout() -> None:
    """That would double the load on a store that is too slow."""
    cluster = FakeCluster()
    cluster.fail(store="hang")
    with pytest.raises(UnavailableError):
        await conditional_put(cluster.service, ABSENT)
    assert cluster.store.faults.calls["transact"] == 1


async def test_a_value_that_triggers_a_bug_in_the_store_fails_alone() -> None:
    """The other conditional writes of its group are safe to repeat, since they have idempotency keys."""
    cluster = FakeCluster()
    cluster.store.crashing_values.add(b"2")
    writes = [Write(key, key.encode(), condition=ABSENT, idempotency_key=key.encode()) for key in "1234"]
    results = await cluster.service.batch.write(writes)
    assert [isinstance(result, WriteResult) for result in results] == [True, False, True, True]


async def send(node: SingleKeyService, request: Write | Patch | list[TransactionOperation], caller: str = "") -> Any:
    """Send a conditional write, a patch or a transaction, and return its result or its error."""
    if isinstance(request, Write):
        return (await node.batch.write([request], caller=caller))[0]
    if isinstance(request, Patch):
        return (await node.batch.patch([request], caller=caller))[0]
    return (await node.batch.transact_many([TransactionRequest(request, IDEMPOTENCY_KEY, caller)]))[0]


REQUESTS: dict[str, Write | Patch | list[TransactionOperation]] = {
    "put": Write("a", b'{"x":1,"y":2}', condition=ABSENT, idempotency_key=IDEMPOTENCY_KEY),
    "other order": Write("a", b'{"y":2,"x":1}', condition=ABSENT, idempotency_key=IDEMPOTENCY_KEY),
    "other key": Write("b", b'{"x":1,"y":2}', condition=ABSENT, idempotency_key=IDEMPOTENCY_KEY),
    "other condition": Write("a", b'{"x":1,"y":2}', condition=PRESENT, idempotency_key=IDEMPOTENCY_KEY),
    "other TTL": Write("a", b'{"x":1,"y":2}', ttl_s=9, condition=ABSENT, idempotency_key=IDEMPOTENCY_KEY),
    "other type": Write("a", b'{"x":1,"y":2}', "text/plain", condition=ABSENT, idempotency_key=IDEMPOTENCY_KEY),
    "delete": Write("a", condition=PRESENT, idempotency_key=IDEMPOTENCY_KEY),
    "patch": Patch("n", increment=1, idempotency_key=IDEMPOTENCY_KEY),
    "other patch": Patch("n", increment=2, idempotency_key=IDEMPOTENCY_KEY),
    "transaction": [Write("a", b'{"x":1,"y":2}', condition=ABSENT)],
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_an_idempotency_key_belongs_to_its_first_request(name: str) -> None:
    """Any other request is refused and changes nothing, also if the first one has failed."""
    cluster = FakeCluster()
    first = await send(cluster.service, REQUESTS[name])
    history = list(cluster.store.history)
    for other in REQUESTS.keys() - {name}:
        assert isinstance(await send(cluster.node(), REQUESTS[other]), IdempotencyKeyReusedError), other
    assert describe(await send(cluster.service, REQUESTS[name])) == describe(first)
    assert cluster.store.history == history


async def test_one_of_two_requests_with_one_key_in_a_group_is_applied() -> None:
    """The second sees the result of the first, although the store does not have it yet."""
    cluster = FakeCluster()
    first, second = await asyncio.gather(*(send(cluster.service, REQUESTS[name]) for name in ("put", "other key")))
    assert isinstance(first, WriteResult)
    assert isinstance(second, IdempotencyKeyReusedError)
    assert list(cluster.store.entries) == ["a"]
