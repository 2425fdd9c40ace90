"""The format of messages, publishing them, and receiving the replies to probes.

A message is a version byte, then a list in msgpack. Later releases only append fields to the structs of `kvcore.model`, so different
releases can read each other's messages.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Any, Final, Self

from aio_pika import DeliveryMode, Message
from aio_pika.abc import AbstractChannel, AbstractIncomingMessage
from aio_pika.exceptions import DeliveryError, PublishError
from msgspec import DecodeError
from msgspec.msgpack import Decoder, Encoder

from kvcore.errors import Fate, OverloadedError, UnavailableError
from kvcore.model import Mutation
from kvcore_queue_rabbitmq.connection import REPLIES, Connection, in_background, translated
from kvcore_queue_rabbitmq.settings import RabbitSettings

__all__ = ("REASON", "REMOVED", "Publisher", "id_of", "pack", "unpack")

logger = logging.getLogger(__name__)

_VERSION: Final = b"\x01"
_encode = Encoder().encode
_decode = Decoder(list[Mutation]).decode

REASON: Final = "x-kvcore-reason"
"""The header that says why a message is a dead letter."""
REMOVED: Final = "x-kvcore-removed"
"""The header that says why RabbitMQ has made a whole message a dead letter."""
_CONTENT_TYPE: Final = "application/vnd.kvcore.pack"
_MAX_REASON: Final = 4096  # characters; all headers must fit into one frame
_ALARM_CHECK_S: Final = 0.05
_STALLED_S: Final = 3.0
_FULL: Final = 0.7
"""A queue that was full accepts messages again below 80 % of its length, so with less than this it is not full."""


def pack(content: Sequence[Mutation]) -> bytes:
    """Return the body of a message."""
    return _VERSION + _encode(content)


def unpack(body: bytes) -> list[Mutation]:
    """Return the mutations in a message. Raises `DecodeError` if this release does not support the format."""
    if body[:1] != _VERSION:
        raise DecodeError(f"unknown format {body[:1].hex() or '(empty)'}")
    return _decode(memoryview(body)[1:])


def id_of(message: AbstractIncomingMessage) -> str:
    """Return the id of a message from kvcore. Others get a new one, since theirs may be missing or not unique."""
    return (message.content_type == _CONTENT_TYPE and message.message_id) or secrets.token_hex(12)


class Publisher:
    """Publishes messages over one connection. Each message is persistent, confirmed, and refused if its queue is missing."""

    def __init__(self, connection: Connection, settings: RabbitSettings) -> None:
        self.connection = connection
        self.confirmed_at = float("-inf")
        self.unconfirmed: set[asyncio.Task[None]] = set()
        self._settings = settings
        self._confirming: AbstractChannel
        self._replying: AbstractChannel
        self._replies: dict[str, asyncio.Future[bool]] = {}  # False: the connection was lost

    async def open(self) -> Self:
        """Open the channels, and start to receive replies."""
        self._confirming = await self.connection.open_channel(on_return_raises=True)
        self._replying = await self.connection.open_channel(publisher_confirms=False)
        self._confirming.close_callbacks.add(self._on_close)
        with translated("not-applied"):
            replies = await self._confirming.get_queue(REPLIES, ensure=False)
            await replies.consume(self._on_reply, no_ack=True)
        return self

    async def publish(self, queue: str, mutations: Sequence[Mutation]) -> None:
        """Publish mutations. Raises the same errors as `kvcore.backends.Queue.publish`."""
        if mutations:
            await self._publish(queue, pack(mutations))

    async def round_trip(self, queue: str, mutation: Mutation) -> None:
        """Publish a mutation and wait until it is settled. Raises the same errors as `kvcore.backends.Queue.probe`."""
        message_id = secrets.token_hex(12)
        reply = self._replies[message_id] = asyncio.Future()
        try:
            await self._publish(queue, pack([mutation]), message_id=message_id, reply_to=REPLIES)
            if not await reply:
                raise UnavailableError("the connection to RabbitMQ was lost before a worker answered")
        finally:
            del self._replies[message_id]

    async def reply(self, request: AbstractIncomingMessage) -> None:
        """Tell the caller of `round_trip` that its message is settled, if possible."""
        reply = Message(b"", correlation_id=request.message_id)
        try:
            await self.connection.check()
            with translated("unknown"):
                await self._replying.default_exchange.publish(reply, request.reply_to or "", mandatory=False)
        except UnavailableError as error:
            logger.warning("could not reply to a probe: %s", error)

    async def bury(self, letters: Iterable[tuple[str, bytes, str]]) -> None:
        """Publish dead letters, each given by its id, body and reason."""
        calls = [
            self._publish(self._settings.letters, body, message_id=name, headers={REASON: reason[:_MAX_REASON]})
            for name, body, reason in letters
        ]
        await asyncio.gather(*calls)

    async def move(self, message: AbstractIncomingMessage, queue: str, headers: dict[str, str]) -> None:
        """Publish a received message again, with these headers only. Then acknowledge the original."""
        await self._publish(queue, message.body, message_id=id_of(message), headers=headers)
        with translated("unknown"):
            await message.ack()

    async def probe(self, queue: str, *, mandatory: bool = True) -> None:
        """Publish a message without mutations, which workers skip. If it is not `mandatory`, the queue may be missing."""
        await self._publish(queue, pack([]), mandatory=mandatory)

    async def _publish(self, queue: str, body: bytes, *, mandatory: bool = True, **properties: Any) -> None:
        """Publish a message and wait until it is confirmed."""
        await self.connection.check()
        message = Message(
            body,
            content_type=_CONTENT_TYPE,
            delivery_mode=DeliveryMode.PERSISTENT,
            timestamp=datetime.now(UTC),
            **{"message_id": secrets.token_hex(12)} | properties,
        )
        delivery = in_background(self._deliver(queue, message, mandatory))
        self.unconfirmed.add(delivery)
        delivery.add_done_callback(self.unconfirmed.discard)
        while not (await asyncio.wait({delivery}, timeout=_ALARM_CHECK_S))[0]:
            await self.connection.check("unknown")  # the server may read the message when the alarm is over
        delivery.result()

    async def _deliver(self, queue: str, message: Message, mandatory: bool) -> None:
        """Publish a message. Continues if the caller is cancelled, to detect a confirm that does not come."""
        with translated("unknown"):
            try:
                exchange = self._confirming.default_exchange
                await exchange.publish(message, queue, mandatory=mandatory, timeout=_STALLED_S)
            except (DeliveryError, TimeoutError) as error:
                raise await self._failure(queue, error) from error
        self.confirmed_at = time.monotonic()

    async def _failure(self, queue: str, error: DeliveryError | TimeoutError) -> UnavailableError:
        """Return why a message was not confirmed. Unless the queue may be full, close the connection.

        The next connection declares a missing queue. It also finds the new leader of a queue: a channel that used the queue while
        its leader was lost waits for the old leader forever, or refuses all messages.
        """
        outcome: Fate = "unknown"
        if isinstance(error, TimeoutError):
            await self.connection.check("unknown")
            problem = f"did not confirm a message within {_STALLED_S:g} s"
        elif isinstance(error, PublishError):
            problem, outcome = "is missing", "not-applied"
        else:
            # A nack has no reason. Unless the reason is overflow, the queue may have kept the message.
            try:
                waiting, _ = await self.connection.inspect(queue)
            except UnavailableError as failure:
                return failure.after(may_have_applied=True)
            if waiting >= self._settings.max_length:
                return OverloadedError(f"the queue {queue} is full")
            if waiting >= _FULL * self._settings.max_length:
                return UnavailableError(f"the queue {queue} is almost full, and refuses messages")
            problem = "refuses messages below queue.rabbitmq.max_length: it has lost its leader, or a policy limits it"
        self.connection.abort(f"the queue {queue} {problem}")
        return UnavailableError(f"the queue {queue} {problem}", outcome=outcome)

    async def _on_reply(self, message: AbstractIncomingMessage) -> None:
        reply = self._replies.get(message.correlation_id or "")
        if reply is not None and not reply.done():
            reply.set_result(True)

    async def _on_close(self, *_: Any) -> None:
        for reply in self._replies.values():
            if not reply.done():
                reply.set_result(False)
