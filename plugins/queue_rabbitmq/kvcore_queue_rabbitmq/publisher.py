"""The format of messages, publishing them, and receiving the replies to probes.

A message is one byte with the version of the format, followed by a list of mutations in msgpack. Later releases only
append fields to the structs of `kvcore.model`, so different releases can read each other's messages.
"""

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
from aiormq import spec
from msgspec import DecodeError
from msgspec.msgpack import Encoder

from kvcore.plugin import FailureOutcome, Mutation, OverloadedError, UnavailableError, msgpack_decoder
from kvcore_queue_rabbitmq.connection import REPLY_TO, RabbitConnection, in_background
from kvcore_queue_rabbitmq.errors import translate_errors
from kvcore_queue_rabbitmq.settings import RabbitSettings

logger = logging.getLogger(__name__)

_VERSION: Final = b"\x01"
_encode = Encoder().encode
_decode = msgpack_decoder(list[Mutation]).decode

REASON_HEADER: Final = "x-kvcore-reason"
"""The header that says why a message is a dead letter."""
REMOVED_HEADER: Final = "x-kvcore-removed"
"""The header that says why RabbitMQ has made a whole message a dead letter."""
_CONTENT_TYPE: Final = "application/vnd.kvcore.pack"
_MAX_REASON_CHARS: Final = 4096  # all headers of a message must fit into one frame
_ALARM_CHECK_INTERVAL_S: Final = 0.05
_MIN_CONFIRM_TIMEOUT_S: Final = 3.0
_CONFIRM_VALID_S: Final = 1.0
_ALMOST_FULL_RATIO: Final = 0.7
"""A queue with less than this fraction of `max_length` cannot be refusing messages because it is full.

A full queue goes on refusing messages until it has drained to 80 %, and it may drain further before we ask.
"""


def pack(content: Sequence[Mutation]) -> bytes:
    """Return the body of a message."""
    return _VERSION + _encode(content)


PING: Final = pack([])
"""The body of a message without mutations, which workers skip."""


def unpack(body: bytes) -> list[Mutation]:
    """Return the mutations in a message. Raises `DecodeError` if this release does not support the format."""
    if body[:1] != _VERSION:
        raise DecodeError(f"unknown format {body[:1].hex() or '(empty)'}")
    return _decode(memoryview(body)[1:])


def get_message_id(properties: spec.Basic.Properties) -> str:
    """Return the id of a message. If kvcore did not publish it, return a new id, since its own may not be unique."""
    if properties.content_type == _CONTENT_TYPE and properties.message_id:
        return properties.message_id
    return secrets.token_hex(12)


class Publisher:
    """Publishes messages over one connection.

    Every message is persistent, waits for the broker's confirmation, and fails if its queue does not exist.
    """

    def __init__(self, connection: RabbitConnection, settings: RabbitSettings) -> None:
        self.connection = connection
        self.confirmed_at = float("-inf")
        self.unconfirmed: set[asyncio.Task[None]] = set()
        self._settings = settings
        self._confirm_timeout_s = max(_MIN_CONFIRM_TIMEOUT_S, 2 * settings.heartbeat_s)
        self._confirm_channel: AbstractChannel
        self._reply_channel: AbstractChannel
        self._replies: dict[str, asyncio.Future[bool]] = {}  # by message id; the result False means a lost connection

    async def open(self) -> Self:
        """Open the channels, and start to receive replies."""
        self._confirm_channel = await self.connection.open_channel(on_return_raises=True)
        self._reply_channel = await self.connection.open_channel(publisher_confirms=False)
        self._confirm_channel.close_callbacks.add(self._on_close)

        with translate_errors("not-applied"):
            replies = await self._confirm_channel.get_queue(REPLY_TO, ensure=False)
            await replies.consume(self._on_reply, no_ack=True)
        return self

    async def publish(self, queue: str, mutations: Sequence[Mutation]) -> None:
        """Publish mutations. Raises the same errors as `kvcore.plugin.Queue.publish`."""
        if mutations:
            await self._publish(queue, pack(mutations))

    async def round_trip(self, queue: str, mutation: Mutation) -> None:
        """Publish a mutation and wait until it is settled. Raises the errors of `QueueAdministration.probe`."""
        message_id = secrets.token_hex(12)
        reply = self._replies[message_id] = asyncio.Future()

        try:
            await self._publish(queue, pack([mutation]), message_id=message_id, reply_to=REPLY_TO)
            is_settled = await reply
            if not is_settled:
                raise UnavailableError("the connection to RabbitMQ was lost before a worker replied")
        finally:
            del self._replies[message_id]

    async def reply(self, request: spec.Basic.Properties) -> None:
        """Tell the caller of `round_trip` that its message is settled, if possible."""
        reply = Message(b"", correlation_id=request.message_id)
        try:
            await self.connection.check()
            with translate_errors("unknown"):
                await self._reply_channel.default_exchange.publish(reply, request.reply_to or "", mandatory=False)
        except UnavailableError as error:
            logger.warning("could not reply to a probe: %s", error)

    async def dead_letter(self, letters: Iterable[tuple[str, bytes, str]]) -> None:
        """Publish dead letters, each given by its id, body and reason."""
        calls = [
            self._publish(
                self._settings.dead_letter_queue,
                body,
                message_id=name,
                headers={REASON_HEADER: reason[:_MAX_REASON_CHARS]},
            )
            for name, body, reason in letters
        ]
        await asyncio.gather(*calls)

    async def move(self, message: AbstractIncomingMessage, queue: str, headers: dict[str, str]) -> None:
        """Copy a received message to a queue, replacing its headers. Then acknowledge the original."""
        await self._publish(queue, message.body, message_id=get_message_id(message.properties), headers=headers)
        with translate_errors("unknown"):
            await message.ack()

    async def ping(self, queue: str, *, mandatory: bool = True) -> None:
        """Publish a `PING`. If `mandatory`, fail if the queue is missing."""
        await self._publish(queue, PING, mandatory=mandatory)

    @property
    def has_recent_confirm(self) -> bool:
        """Whether a message has just been confirmed, which proves that the broker reaches a majority."""
        return time.monotonic() - self.confirmed_at <= _CONFIRM_VALID_S

    async def _publish(self, queue: str, body: bytes, *, mandatory: bool = True, **extra_properties: Any) -> None:
        """Publish a message and wait until it is confirmed."""
        await self.connection.check()

        extra_properties.setdefault("message_id", secrets.token_hex(12))
        properties = spec.Basic.Properties(
            content_type=_CONTENT_TYPE,
            delivery_mode=DeliveryMode.PERSISTENT,
            priority=0,  # all releases send this priority, so that their messages stay in one order
            timestamp=datetime.now(UTC),
            **extra_properties,
        )

        delivery = in_background(self._deliver(queue, body, properties, mandatory))
        self.unconfirmed.add(delivery)
        delivery.add_done_callback(self.unconfirmed.discard)

        while True:
            done, _ = await asyncio.wait({delivery}, timeout=_ALARM_CHECK_INTERVAL_S)
            if done:
                break

            # Stop waiting if an alarm has begun. The outcome is unknown, because the server may still read the message
            # when the alarm is over.
            await self.connection.check("unknown")

        # Raise the error of the delivery, if it has failed.
        delivery.result()

    async def _deliver(self, queue: str, body: bytes, properties: spec.Basic.Properties, mandatory: bool) -> None:
        """Publish a message. This goes on if the caller is cancelled, so that a missing confirm is still noticed."""
        with translate_errors("unknown"):
            try:
                # This uses aiormq directly, because at a low rate every write pays for building aio-pika's `Message`.
                channel = await self._confirm_channel.get_underlay_channel()
                await channel.basic_publish(
                    body,
                    routing_key=queue,
                    properties=properties,
                    mandatory=mandatory,
                    timeout=self._confirm_timeout_s,
                )
            except (DeliveryError, TimeoutError) as error:
                raise await self._handle_failure(queue, error) from error
        self.confirmed_at = time.monotonic()

    async def _handle_failure(self, queue: str, error: DeliveryError | TimeoutError) -> UnavailableError:
        """Return the error for an unconfirmed message. Unless the queue may be full, also close the connection.

        Reconnecting repairs two problems. It declares a missing queue again. And it finds the new leader of a queue: a
        channel that used the queue while the leader was lost either waits for the old leader forever, or refuses all
        messages.
        """
        outcome: FailureOutcome = "unknown"
        if isinstance(error, TimeoutError):
            await self.connection.check("unknown")
            problem = (
                f"did not confirm a message within {self._confirm_timeout_s:g} s: if the broker is slow or far away,"
                f" raise queue.rabbitmq.heartbeat_s above {self._confirm_timeout_s / 2:g}"
            )
        elif isinstance(error, PublishError):
            problem = "is missing"
            outcome = "not-applied"
        else:
            # The broker has refused the message without giving a reason. Only a full queue has certainly not kept it,
            # so look at the length of the queue.
            try:
                queue_length, _ = await self.connection.inspect(queue)
            except UnavailableError as failure:
                return failure.after(may_have_applied=True)

            if queue_length >= self._settings.max_length:
                return OverloadedError(f"the queue {queue} is full")
            if queue_length >= _ALMOST_FULL_RATIO * self._settings.max_length:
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
