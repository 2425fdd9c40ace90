"""Listing dead letters, and removing them from their queue."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Container, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

from aio_pika.abc import AbstractIncomingMessage
from msgspec import DecodeError

from kvcore.plugin import ZERO, DeadLetter, Entry, Mutation, UnavailableError
from kvcore_queue_rabbitmq.connection import RabbitConnection, in_background
from kvcore_queue_rabbitmq.errors import translate_errors
from kvcore_queue_rabbitmq.publisher import REASON_HEADER, REMOVED_HEADER, Publisher, pack, unpack
from kvcore_queue_rabbitmq.settings import RabbitSettings

_REQUEUE_TIMEOUT_S: Final = 2.0
_MAX_LISTED_BYTES: Final = 64 << 20
"""A listing of dead letters ends after this many bytes, because it holds their values in memory."""


class DeadLetterQueue:
    """The queue for dead letters.

    AMQP cannot look at messages without taking them from the queue. So each operation takes messages, and at its end
    returns those that it has not removed. While one node holds them, another node sees fewer dead letters.

    RabbitMQ puts the returned messages before those that nobody has read, but in the order of their return. So a
    position in the queue does not identify a letter, and only a letter that is published again gets to the end.
    """

    def __init__(self, connection: RabbitConnection, publisher: Publisher, settings: RabbitSettings) -> None:
        self._connection = connection
        self._publisher = publisher
        self._settings = settings
        self._lock = asyncio.Lock()

    async def letters(self, limit: int, *, ids: Container[str] | None = None) -> Sequence[DeadLetter]:
        """Return up to `limit` dead letters, or fewer if their values are large. With `ids`, leave out all others."""
        letters_by_id: dict[str, DeadLetter] = {}
        size_bytes = 0
        async with self._messages() as messages:
            while len(letters_by_id) < limit and size_bytes < _MAX_LISTED_BYTES:
                message = await anext(messages, None)
                if message is None:
                    break

                matches = [letter for letter in _parse_dead_letters(message) if ids is None or letter.id in ids]
                for letter in matches:
                    letters_by_id.setdefault(letter.id, letter)
                size_bytes += len(message.body) if matches else 0

        return list(letters_by_id.values())[:limit]

    async def remove(self, ids: Sequence[str], *, new_reasons: Mapping[str, str] = {}) -> int:
        """Remove dead letters, and return how many were found. Add those in `new_reasons` again, at the end."""
        requested_ids = set(ids)
        removed_ids = set[str]()

        try:
            async with self._messages() as messages:
                while removed_ids != requested_ids and (message := await anext(messages, None)):
                    letters = _parse_dead_letters(message)
                    matches = {letter.id for letter in letters} & requested_ids
                    # If an id is missing, the search reaches the letters that it has added. They must not move again.
                    if not matches or (new_reasons and matches <= removed_ids):
                        continue
                    removed_ids |= matches

                    # A message can only be removed as a whole, so first publish the dead letters that stay. A single
                    # letter keeps its body, because that body may be unreadable.
                    await self._publisher.dead_letter(
                        (
                            letter.id,
                            message.body if len(letters) == 1 else pack([letter.mutation]),
                            new_reasons.get(letter.id, letter.reason),
                        )
                        for letter in letters
                        if letter.id not in requested_ids or letter.id in new_reasons
                    )
                    with translate_errors("unknown"):
                        await message.ack()
        except UnavailableError as error:
            raise error.after(may_have_applied=bool(removed_ids)) from error.__cause__

        return len(removed_ids)

    @asynccontextmanager
    async def _messages(self) -> AsyncIterator[AsyncIterator[AbstractIncomingMessage]]:
        """Provide an iterator over the messages. On exit, requeue those that the caller has not acknowledged."""
        fetched: list[AbstractIncomingMessage] = []

        async def messages() -> AsyncIterator[AbstractIncomingMessage]:
            while message := await asyncio.shield(in_background(queue.get(fail=False))):
                # A `nack` with `multiple` returns all earlier messages too. So keep only the new message and the last
                # unacknowledged message before it, and let the others be freed.
                last_unacked = [earlier for earlier in fetched if not earlier.processed][-1:]
                fetched[:] = [*last_unacked, message]
                yield message

        async def requeue() -> None:
            unacked = [message for message in fetched if not message.processed]
            if unacked:
                await unacked[-1].nack(multiple=True)
            await channel.close()

        async with self._lock:
            with translate_errors("not-applied"):
                channel = await self._connection.channel(publisher_confirms=False)
                queue = await channel.get_queue(self._settings.dead_letter_queue, ensure=False)
                try:
                    yield messages()
                finally:
                    done, _ = await asyncio.wait({in_background(requeue())}, timeout=_REQUEUE_TIMEOUT_S)
                    if not done:
                        self._connection.abort("dead letters could not be returned to their queue")


def _parse_dead_letters(message: AbstractIncomingMessage) -> list[DeadLetter]:
    """Return the dead letters in a message.

    A dead letter from a worker is a message of its own, with the reason in a header. A message that RabbitMQ has
    removed from a queue is unchanged, and so may have many mutations. A message that cannot be read is returned as one
    dead letter with the version `ZERO`, whose value is the body of the message.
    """
    message_id = message.message_id or hashlib.sha256(message.body).hexdigest()[:24]
    try:
        mutations = unpack(message.body)
    except DecodeError:
        content = Entry(ZERO, message.body, "application/octet-stream")
        mutations = [Mutation(f"(unreadable message {message_id})", content)]

    if REASON_HEADER in message.headers:
        return [DeadLetter(message_id, mutation, str(message.headers[REASON_HEADER])) for mutation in mutations]
    reason = f"removed by RabbitMQ: {message.headers.get(REMOVED_HEADER)!s}"
    return [DeadLetter(f"{message_id}/{n}", mutation, reason) for n, mutation in enumerate(mutations)]
