"""Listing dead letters, and removing them from their queue."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from aio_pika.abc import AbstractIncomingMessage
from msgspec import DecodeError
from msgspec.structs import replace

from kvcore.backends import DeadLetter
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, Entry, Mutation
from kvcore_queue_rabbitmq.connection import Connection, in_background, translated
from kvcore_queue_rabbitmq.publishing import REASON, REMOVED, Publisher, pack, unpack
from kvcore_queue_rabbitmq.settings import RabbitSettings

__all__ = ("DeadLetterQueue",)

_RETURN_S: Final = 2.0


class DeadLetterQueue:
    """The queue for dead letters.

    AMQP cannot read a queue without taking its messages, so all that are not removed are returned at the end. While one node
    lists dead letters, another one sees fewer.
    """

    def __init__(self, connection: Connection, publisher: Publisher, settings: RabbitSettings) -> None:
        self._connection = connection
        self._publisher = publisher
        self._settings = settings
        self._lock = asyncio.Lock()

    async def letters(self, limit: int) -> Sequence[DeadLetter]:
        """Return up to `limit` dead letters."""
        found: dict[str, DeadLetter] = {}
        async with self._messages() as messages:
            async for message in messages:
                for letter in _letters(message):
                    found.setdefault(letter.id, letter)
                if len(found) >= limit:
                    break
        return list(found.values())[:limit]

    async def remove(self, ids: Sequence[str], *, replay: bool) -> int:
        """Remove dead letters, and publish their mutations again if `replay` is set. Return how many there were."""
        wanted, removed = set(ids), set[str]()
        try:
            async with self._messages() as messages:
                while removed < wanted and (message := await anext(messages, None)):
                    letters = _letters(message)
                    chosen = [letter for letter in letters if letter.id in wanted]
                    if not chosen or (replay and chosen[0].mutation.version == ZERO):
                        continue
                    if replay:
                        mutations = [replace(letter.mutation, restored=True) for letter in chosen]
                        await self._publisher.publish(self._settings.queue("writes"), mutations)
                    removed |= {letter.id for letter in chosen}
                    others = [letter for letter in letters if letter.id not in wanted]
                    await self._publisher.bury(
                        [(letter.id, pack([letter.mutation]), letter.reason) for letter in others]
                    )
                    with translated("unknown"):
                        await message.ack()
        except UnavailableError as error:
            raise error.after(may_have_applied=bool(removed)) from error.__cause__
        return len(removed)

    @asynccontextmanager
    async def _messages(self) -> AsyncIterator[AsyncIterator[AbstractIncomingMessage]]:
        """Yield the messages one by one. On leaving, return those that are not acknowledged."""
        taken: list[AbstractIncomingMessage] = []

        async def messages() -> AsyncIterator[AbstractIncomingMessage]:
            while message := await asyncio.shield(in_background(queue.get(fail=False))):
                taken.append(message)
                yield message

        async def give_back() -> None:
            kept = [message for message in taken if not message.processed]
            if kept:
                await kept[-1].nack(multiple=True)
            await channel.close()

        async with self._lock:
            with translated("not-applied"):
                channel = await self._connection.channel(publisher_confirms=False)
                queue = await channel.get_queue(self._settings.letters, ensure=False)
                try:
                    yield messages()
                finally:
                    if not (await asyncio.wait({in_background(give_back())}, timeout=_RETURN_S))[0]:
                        self._connection.abort("dead letters could not be returned to their queue")


def _letters(message: AbstractIncomingMessage) -> list[DeadLetter]:
    """Return the dead letters in a message. If it cannot be read, return its content as a value at version `ZERO`.

    A worker publishes each dead letter as a message, with a reason. RabbitMQ moves messages as they are, with all their mutations.
    """
    name = message.message_id or hashlib.sha256(message.body).hexdigest()[:24]
    try:
        mutations = unpack(message.body)
    except DecodeError:
        content = Entry(ZERO, message.body, "application/octet-stream")
        mutations = [Mutation(f"(unreadable message {name})", content)]
    if REASON in message.headers:
        return [DeadLetter(name, mutation, str(message.headers[REASON])) for mutation in mutations]
    reason = f"removed by RabbitMQ: {message.headers.get(REMOVED)!s}"
    return [DeadLetter(f"{name}/{n}", mutation, reason) for n, mutation in enumerate(mutations)]
