"""A message stays in its queue if RabbitMQ refuses the copy that is to replace it."""

from collections.abc import AsyncIterator, Awaitable, Callable
from unittest.mock import AsyncMock

import aio_pika
import pytest
from aio_pika.abc import AbstractChannel
from msgspec.structs import replace

from kvcore.errors import OverloadedError, UnavailableError
from kvcore.testing.waiting import eventually
from kvcore_queue_rabbitmq import RabbitSettings
from kvcore_queue_rabbitmq.publisher import pack
from kvcore_queue_rabbitmq.queue import RabbitQueue
from tests.plugins.queue_rabbitmq.queue_operations import (
    APPLIED,
    REJECTED,
    connected_queue,
    drain,
    mutations,
    next_delivery,
)


@pytest.fixture
async def queue(settings: RabbitSettings, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RabbitQueue]:
    """Yield a small queue, whose dead letters are limited too, as by a policy.

    After other refusals the plugin closes its connection, which would hide a wrong acknowledgement.
    """
    settings = replace(settings, max_length=3)
    arguments = settings.queues()
    arguments[settings.dead_letter_queue]["x-max-length"] = settings.max_length
    monkeypatch.setattr(RabbitSettings, "queues", lambda _: arguments)

    async with connected_queue(settings) as queue:
        yield queue


async def fill(publish: Callable[[], Awaitable[object]]) -> None:
    """Publish until RabbitMQ refuses a message."""

    async def is_refused() -> bool:
        try:
            await publish()
        except OverloadedError:
            return True
        return False

    await eventually(is_refused, what="the refusal of a message")


async def fill_dead_letters(queue: RabbitQueue) -> None:
    """Publish dead letters until RabbitMQ refuses them."""
    await fill(lambda: queue.session.publisher.dead_letter([("filler", pack(mutations(1)), "for a test")]))


async def wait_for_one_write(queue: RabbitQueue) -> None:
    """Wait until the channel "writes" has a message."""

    async def has_one() -> bool:
        return (await queue.stats()).waiting["writes"] == 1

    await eventually(has_one, timeout_s=20, what="the return of the message")


async def test_a_write_whose_dead_letter_is_refused_is_delivered_again(queue: RabbitQueue) -> None:
    """The other write of its message comes again too."""
    await fill_dead_letters(queue)
    await queue.publish("writes", mutations(2))

    async with queue.consume("writes", 2) as deliveries:
        delivery = await next_delivery(deliveries)
        with pytest.raises(UnavailableError):
            await delivery.settle([APPLIED, REJECTED])

    await wait_for_one_write(queue)
    assert [message.mutation for message in await drain(queue, 2)] == mutations(2)


async def test_an_unreadable_message_whose_dead_letter_is_refused_stays(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """A later release may be able to read it."""
    await fill_dead_letters(queue)
    await channel.default_exchange.publish(aio_pika.Message(b"\x7fwords"), settings.queue("writes"))

    async with queue.consume("writes", 1) as deliveries:
        with pytest.raises(UnavailableError):
            await next_delivery(deliveries)

    await wait_for_one_write(queue)


async def test_a_message_whose_move_is_refused_stays(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel
) -> None:
    """The plugin moves the messages that RabbitMQ has removed from a queue."""
    await fill_dead_letters(queue)
    await queue.publish("writes", mutations(1))
    message = await (await channel.get_queue(settings.queue("writes"))).get(timeout=30)

    with pytest.raises(UnavailableError):
        await queue.session.publisher.move(message, settings.dead_letter_queue, {})

    await channel.close()
    await wait_for_one_write(queue)


async def test_a_dead_letter_stays_if_its_move_is_refused(queue: RabbitQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    """The original is removed only after RabbitMQ has confirmed the copy."""
    await queue.session.publisher.dead_letter([("letter", pack(mutations(1)), "for a test")])
    monkeypatch.setattr(queue.session.publisher, "dead_letter", AsyncMock(side_effect=UnavailableError("full")))

    with pytest.raises(UnavailableError):
        await queue.move_to_end({"letter": "a new reason"})
    assert [letter.reason for letter in await queue.dead_letters(9)] == ["for a test"]


async def test_dead_letters_stay_if_the_rest_of_their_message_is_refused(
    queue: RabbitQueue, settings: RabbitSettings, channel: AbstractChannel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To discard one dead letter of a message, the plugin publishes the other dead letters again."""
    message = aio_pika.Message(pack(mutations(2)), message_id="both")
    await channel.default_exchange.publish(message, settings.dead_letter_queue)

    # The plugin holds the message during the discard, so the queue must fill up after it has been fetched.
    publisher = queue.session.publisher
    dead_letter = publisher.dead_letter

    async def fill_first(letters: list[tuple[str, bytes, str]]) -> None:
        monkeypatch.setattr(publisher, "dead_letter", dead_letter)
        await fill_dead_letters(queue)
        await dead_letter(letters)

    monkeypatch.setattr(publisher, "dead_letter", fill_first)
    with pytest.raises(UnavailableError):
        await queue.discard(["both/0"])
    assert {letter.id for letter in await queue.dead_letters(100)} == {"both/0", "both/1", "filler"}
