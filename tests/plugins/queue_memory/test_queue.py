"""The queue in memory: the conformance suite, its bound, its order and its closing."""

import asyncio
from typing import ClassVar

import pytest

from kvcore.backends.factory import BackendFactory
from kvcore.backends.queue import Queue
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation, version_at
from kvcore.testing import QueueConformance
from kvcore.testing.samples import version
from kvcore_queue_memory import FACTORY, MemoryQueue, MemoryQueueSettings

REJECTED = ApplyResult(ApplyStatus.REJECTED, reason="for a test")


class TestMemoryQueue(QueueConformance):
    """The conformance suite."""

    factory: ClassVar[BackendFactory[Queue]] = FACTORY

    @pytest.fixture
    def settings(self) -> MemoryQueueSettings:
        """Return a capacity that the suite can fill."""
        return MemoryQueueSettings(max_messages=1000)


def mutations(count: int) -> list[Mutation]:
    """Return writes of different keys with ascending versions."""
    return [Mutation(f"key {n}", Entry(version(n), b"value")) for n in range(count)]


async def test_refuses_a_call_that_exceeds_max_messages() -> None:
    """A call that does not fit is refused as a whole; both channels count together."""
    queue = MemoryQueue(MemoryQueueSettings(max_messages=5))
    await queue.publish("writes", mutations(3))
    with pytest.raises(OverloadedError) as caught:
        await queue.publish("refreshes", mutations(3))
    assert caught.value.outcome == "not-applied"
    await queue.publish("refreshes", mutations(2))
    with pytest.raises(OverloadedError):
        await queue.probe(mutations(1)[0])
    assert (await queue.stats()).waiting == {"writes": 3, "refreshes": 2}


async def test_unacked_messages_and_dead_letters_count_toward_the_limit() -> None:
    """A message takes up room until it is settled; a rejected one until it is discarded."""
    queue = MemoryQueue(MemoryQueueSettings(max_messages=1))
    await queue.publish("writes", mutations(1))
    async with queue.consume("writes", 1) as deliveries:
        delivery = await anext(deliveries)
        with pytest.raises(OverloadedError):
            await queue.publish("writes", mutations(1))
        await delivery.settle([REJECTED])
    with pytest.raises(OverloadedError):
        await queue.publish("writes", mutations(1))
    assert await queue.discard([letter.id for letter in await queue.dead_letters(9)]) == 1
    await queue.publish("writes", mutations(1))


async def test_returned_messages_are_delivered_first_and_in_order() -> None:
    """Messages that a consumer returns go to the front of the queue, and it can no longer settle them."""
    queue = MemoryQueue(MemoryQueueSettings())
    await queue.publish("writes", mutations(6))
    async with queue.consume("writes", 2) as deliveries:
        returned = [await anext(deliveries), await anext(deliveries)]
    with pytest.raises(UnavailableError):
        await returned[0].settle([REJECTED] * 2)
    assert await queue.dead_letters(9) == []
    async with queue.consume("writes", 9) as deliveries:
        messages = (await anext(deliveries)).messages
    assert [message.mutation for message in messages] == mutations(6)
    assert [message.redelivered for message in messages] == [True] * 4 + [False] * 2


async def test_knows_the_oldest_unacked_write() -> None:
    """The conformance suite allows `oldest_unacked_ms` to be None, but this queue must report the time."""
    queue = MemoryQueue(MemoryQueueSettings())
    await queue.publish("writes", [Mutation("key", Entry(version_at(2000)))])

    async with queue.consume("writes", 1) as deliveries:
        await anext(deliveries)
        assert (await queue.stats()).oldest_unacked_ms == 2000


async def test_closing_ends_waiting_consumers() -> None:
    """A consumer that waits for messages when the queue closes gets an error."""
    queue = MemoryQueue(MemoryQueueSettings())
    async with queue.consume("writes", 1) as deliveries:
        waiting = asyncio.ensure_future(anext(deliveries))
        await asyncio.sleep(0)
        queue.close()
        with pytest.raises(UnavailableError):
            await waiting
