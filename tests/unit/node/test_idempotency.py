"""Conditional writes that a client repeats with the same idempotency key."""

from __future__ import annotations

import pytest

from kvcore.errors import ConditionFailedError, RequestError, UnsupportedError
from kvcore.model import ZERO, Version
from tests.support.fake_cluster import FakeCluster, SingleKeyService
from tests.support.fake_plugins import VolatileStore

IDEMPOTENCY_KEY = b"r" * 32
Result = tuple[str, Version | str | None]


async def conditional_put(
    node: SingleKeyService, expected: Version, *, idempotency_key: bytes = IDEMPOTENCY_KEY
) -> Result:
    """Send the request, and return its result."""
    try:
        return "written", (await node.put("key", b"mine", expected=expected, idempotency_key=idempotency_key)).version
    except ConditionFailedError as error:
        return "failed", error.version


@pytest.mark.parametrize("with_queue", [True, False])
async def test_a_successful_request_gets_its_result_again(with_queue: bool) -> None:
    """This holds on any node, also after others have overwritten or deleted the key; the write is applied once."""
    cluster = FakeCluster(with_queue=with_queue)
    other = cluster.node()
    async with cluster.run_worker():
        etag = (await cluster.service.put("key", b"old", ack="stored")).version
        first = await conditional_put(cluster.service, etag)
        assert first[0] == "written"
        await cluster.service.get("key")  # puts the new version into the cache
        assert await conditional_put(other, etag) == first
        await other.put("key", b"theirs", ack="stored")
        assert await conditional_put(other, etag) == first
        await other.delete("key", ack="stored")
        assert await conditional_put(cluster.service, etag) == first
        result = await other.get("key", from_store=True)
    assert result.entry is None
    assert sum(bool(mutation.idempotency_digest) for mutation in cluster.store.history) == 1


async def test_a_failed_request_gets_its_result_again() -> None:
    """This holds even if its condition has become true since."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        write_result = await cluster.service.put("key", b"theirs", ack="stored")
        for _ in range(2):
            assert await conditional_put(cluster.service, ZERO) == ("failed", write_result.version)
            await cluster.service.delete("key", ack="stored")
        assert (await conditional_put(cluster.service, ZERO, idempotency_key=b"s" * 32))[0] == "written"


async def test_an_accepted_write_is_not_lost_to_a_condition_on_the_one_before() -> None:
    """The store does not have it yet and would find the condition true, but the cache shows it."""
    cluster = FakeCluster()
    async with cluster.run_worker():
        etag = (await cluster.service.put("key", b"old", ack="stored")).version
    accepted = await cluster.service.put("key", b"new", ack="accepted")
    assert await conditional_put(cluster.service, etag) == ("failed", accepted.version)
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert cluster.store.entries["key"].value == b"new"


async def test_a_refusal_is_final_even_if_the_expected_version_arrives_later() -> None:
    """A delayed copy of the request must not succeed after the client got 412."""
    cluster = FakeCluster()
    accepted = await cluster.service.put("key", b"queued", ack="accepted")
    cluster.cache.slots.clear()
    assert await conditional_put(cluster.service, accepted.version) == ("failed", None)
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert await conditional_put(cluster.node(), accepted.version) == ("failed", None)


async def test_an_idempotency_key_needs_a_condition_and_a_store_that_remembers_it() -> None:
    """Otherwise the write is refused before anything is done."""
    cluster = FakeCluster()
    with pytest.raises(RequestError):
        await cluster.service.put("key", b"value", idempotency_key=IDEMPOTENCY_KEY)
    node = cluster.node(store=VolatileStore())
    with pytest.raises(UnsupportedError):
        await node.put("key", b"value", expected=ZERO, idempotency_key=IDEMPOTENCY_KEY)
    with pytest.raises(UnsupportedError):
        await node.batch.scan("", limit=1)
    assert not cluster.queue.faults.calls + cluster.store.faults.calls
