"""Opens a queue, publishes sample mutations and consumes them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvcore.backends.queue import Delivery, Message
from kvcore.errors import UnavailableError
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually
from kvcore_queue_rabbitmq import RabbitSettings
from kvcore_queue_rabbitmq.queue import RabbitQueue, open_rabbitmq

APPLIED = ApplyResult(ApplyStatus.APPLIED)
REJECTED = ApplyResult(ApplyStatus.REJECTED, reason="for a test")


def mutations(count: int) -> list[Mutation]:
    """Return writes of different keys with ascending versions."""
    return [Mutation(f"key {n}", Entry(version(n + 1), b"value")) for n in range(count)]


@asynccontextmanager
async def connected_queue(settings: RabbitSettings, *, idle_s: float = 5.0) -> AsyncIterator[RabbitQueue]:
    """Open a queue and wait until it is connected."""
    async with open_rabbitmq(settings, idle_s=idle_s) as queue:

        async def is_connected() -> bool:
            return queue.pool().open == 2

        await eventually(is_connected, what="the connections")
        yield queue


async def accepts_write(queue: RabbitQueue, *, timeout_s: float = 60.0) -> bool:
    """Return True if the queue accepts a message."""
    try:
        async with asyncio.timeout(timeout_s):
            await queue.publish("writes", mutations(1))
    except UnavailableError, TimeoutError:
        return False
    return True


async def next_delivery(deliveries: AsyncIterator[Delivery]) -> Delivery:
    """Return the next delivery."""
    async with asyncio.timeout(60):
        return await anext(deliveries)


async def drain(queue: RabbitQueue, count: int, *, limit: int = 100) -> list[Message]:
    """Consume and settle `count` mutations."""
    received: list[Message] = []
    async with queue.consume("writes", limit) as deliveries:
        while len(received) < count:
            delivery = await next_delivery(deliveries)
            received += delivery.messages
            await delivery.settle([APPLIED] * len(delivery.messages))
    return received
