"""Conditional writes that a client repeats with the same request id."""

from __future__ import annotations

import pytest

from kvcore.errors import ConditionFailedError, RequestError, UnsupportedError
from kvcore.model import ZERO, Version
from tests.unit.core.given_plugins import ForgetfulStore
from tests.unit.core.stage import OneByOne, Stage

REQUEST = b"r" * 32
Answer = tuple[str, Version | str | None]


async def answer_of(node: OneByOne, expected: Version, *, request_id: bytes = REQUEST) -> Answer:
    """Send the request, and return its answer."""
    try:
        return "written", (await node.put("key", b"mine", expected=expected, request_id=request_id)).version
    except ConditionFailedError as error:
        return "failed", error.version


@pytest.mark.parametrize("with_queue", [True, False])
async def test_a_successful_request_gets_its_answer_again(with_queue: bool) -> None:
    """This holds on any node, also after others have overwritten or deleted the key; the write is applied once."""
    stage = Stage(with_queue=with_queue)
    other = stage.node()
    async with stage.working():
        etag = (await stage.service.put("key", b"old", ack="stored")).version
        first = await answer_of(stage.service, etag)
        assert first[0] == "written"
        await stage.service.get("key")  # puts the new version into the cache
        assert await answer_of(other, etag) == first
        await other.put("key", b"theirs", ack="stored")
        assert await answer_of(other, etag) == first
        await other.delete("key", ack="stored")
        assert await answer_of(stage.service, etag) == first
        found = await other.get("key", from_store=True)
    assert found.entry is None
    assert sum(bool(mutation.request_id) for mutation in stage.store.history) == 1


async def test_a_failed_request_gets_its_answer_again() -> None:
    """This holds even if its condition has become true since."""
    stage = Stage()
    async with stage.working():
        written = await stage.service.put("key", b"theirs", ack="stored")
        for _ in range(2):
            assert await answer_of(stage.service, ZERO) == ("failed", written.version)
            await stage.service.delete("key", ack="stored")
        assert (await answer_of(stage.service, ZERO, request_id=b"s" * 32))[0] == "written"


async def test_an_accepted_write_is_not_lost_to_a_condition_on_the_one_before() -> None:
    """The store does not have it yet and would find the condition true, but the cache shows it."""
    stage = Stage()
    async with stage.working():
        etag = (await stage.service.put("key", b"old", ack="stored")).version
    accepted = await stage.service.put("key", b"new", ack="accepted")
    assert await answer_of(stage.service, etag) == ("failed", accepted.version)
    async with stage.working():
        await stage.drained()
    assert stage.store.entries["key"].value == b"new"


async def test_a_refusal_is_final_even_if_the_expected_version_arrives_later() -> None:
    """A delayed copy of the request must not succeed after the client got 412."""
    stage = Stage()
    accepted = await stage.service.put("key", b"queued", ack="accepted")
    stage.cache.slots.clear()
    assert await answer_of(stage.service, accepted.version) == ("failed", None)
    async with stage.working():
        await stage.drained()
    assert await answer_of(stage.node(), accepted.version) == ("failed", None)


async def test_a_request_id_needs_a_condition_and_a_store_that_remembers_it() -> None:
    """Otherwise the write is refused before anything is done."""
    stage = Stage()
    with pytest.raises(RequestError):
        await stage.service.put("key", b"value", request_id=REQUEST)
    node = stage.node(store=ForgetfulStore())
    with pytest.raises(UnsupportedError):
        await node.put("key", b"value", expected=ZERO, request_id=REQUEST)
    with pytest.raises(UnsupportedError):
        await node.many.scan("", limit=1)
    assert not stage.queue.faults.calls + stage.store.faults.calls
