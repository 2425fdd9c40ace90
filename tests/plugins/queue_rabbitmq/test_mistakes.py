"""The conformance suite finds mistakes that show only when a connection to a real server is lost."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from kvcore.backends.queue import Channel, Delivery
from kvcore.errors import UnavailableError
from kvcore.model import ApplyResult, ApplyStatus, Mutation
from kvcore_queue_rabbitmq import FACTORY
from kvcore_queue_rabbitmq.queue import RabbitQueue
from tests.plugins.queue_rabbitmq import test_conformance as ours
from tests.support.mistakes import must_fail, plant

pytestmark = pytest.mark.slow


class _HidesFailures(RabbitQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        with suppress(UnavailableError):
            await super().publish(channel, mutations)


@must_fail("test_a_publish_that_is_cut_off_tells_its_outcome", "all confirmed messages")
class TestHiddenFailure(ours.TestRabbitQueue):
    """`publish` returns without a confirmation."""

    factory = plant(_HidesFailures, FACTORY)


class _DeniesAPublish(RabbitQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        try:
            await super().publish(channel, mutations)
        except UnavailableError as error:
            raise error.with_outcome("not-applied") from None


@must_fail("test_a_publish_that_is_cut_off_tells_its_outcome", "not-applied")
class TestWrongOutcome(ours.TestRabbitQueue):
    """Every lost connection counts as "not-applied"."""

    factory = plant(_DeniesAPublish, FACTORY)


class _AcknowledgesOnReceipt(RabbitQueue):
    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async def settle(results: Sequence[ApplyResult]) -> None:
            pass

        async def acknowledge(deliveries: AsyncIterator[Delivery]) -> AsyncIterator[Any]:
            async for delivery in deliveries:
                await delivery.settle([ApplyResult(ApplyStatus.APPLIED)] * len(delivery.messages))
                await self.stats()  # the server has the acknowledgement now
                yield SimpleNamespace(messages=delivery.messages, settle=settle)

        async with super().consume(channel, limit) as deliveries:
            yield acknowledge(deliveries)


@must_fail("test_the_messages_of_a_crashed_consumer_are_redelivered", "a message was lost")
class TestEarlyAcknowledgement(ours.TestRabbitQueue):
    """The server forgets a message as soon as it is delivered."""

    factory = plant(_AcknowledgesOnReceipt, FACTORY)
