"""Receiving messages, and settling the mutations in them."""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final, cast

import msgspec
from aiormq.abc import AbstractChannel as DriverChannel
from aiormq.abc import DeliveredMessage

from kvcore.plugin import (
    ApplyResult,
    ApplyStatus,
    Channel,
    Message,
    Mutation,
    UnavailableError,
    oldest_write_ms,
)
from kvcore_queue_rabbitmq.connection import RabbitConnection, in_background
from kvcore_queue_rabbitmq.errors import translate_errors
from kvcore_queue_rabbitmq.publisher import Publisher, get_message_id, pack, unpack
from kvcore_queue_rabbitmq.settings import RabbitSettings

logger = logging.getLogger(__name__)

_PREFETCH: Final = 64
"""How many messages a consumer may hold. More would need too much memory, and fewer would leave it idle."""
_SMALL_DELIVERY_INTERVAL_S: Final = 0.05
"""After a small delivery, the consumer waits this long for more writes before it makes the next delivery.

Each delivery costs a commit in the store and a commit in RabbitMQ. At 200 writes per second, the pause lets ten writes
share these commits, which leaves the brokers more time to confirm new writes. Readers do not notice the pause, because
the cache shows accepted writes.
"""
_CLOSE_TIMEOUT_S: Final = 1.0


class UnackedMessage:
    """A message that a consumer holds. It has many mutations, and is acknowledged when all of them are settled."""

    def __init__(self, delivered: DeliveredMessage) -> None:
        self.properties = delivered.header.properties
        self.is_redelivered = bool(delivered.redelivered)
        self.body = delivered.body
        self.mutations: list[Mutation] = []
        self.remaining = 0
        self.problem = ""  # why the message cannot be read

        self._channel = delivered.channel
        self._tag = cast("int", delivered.delivery_tag)  # only a returned message has none

    def unpack(self) -> None:
        """Replace the body with its mutations, or set `problem` if this release does not support the format."""
        try:
            self.mutations = unpack(self.body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self.problem = str(error)
        else:
            self.remaining = len(self.mutations)
            self.body = b""  # do not keep the content in memory twice

    async def ack(self, *, multiple: bool = False) -> None:
        """Acknowledge this message and, if `multiple`, all earlier messages of its channel."""
        await self._channel.basic_ack(self._tag, multiple)


MutationRef = tuple[UnackedMessage, int]
"""A reference to a mutation: its message, and its position in that message."""


class RabbitDelivery:
    """Mutations of one or more messages: see `kvcore.plugin.Delivery`."""

    def __init__(self, consumer: RabbitConsumer, refs: Sequence[MutationRef]) -> None:
        self._consumer = consumer
        self._refs = refs
        self.messages = [Message(parent.mutations[n], parent.is_redelivered) for parent, n in refs]

    async def settle(self, results: Sequence[ApplyResult]) -> None:
        """Publish the rejected mutations as dead letters, and acknowledge each message that is now fully settled."""
        refs, self._refs = self._refs, ()
        if not refs:
            raise UnavailableError("this delivery is already settled")
        self._consumer.check()

        publisher = self._consumer.publisher
        # A ref is a message and the position of a mutation in it. A dead letter is an id, a body and a reason.
        rejected = [
            (f"{get_message_id(parent.properties)}/{position}", pack([parent.mutations[position]]), result.reason)
            for (parent, position), result in zip(refs, results, strict=True)
            if result.status is ApplyStatus.REJECTED
        ]
        await publisher.dead_letter(rejected)

        finished = []
        # The mutations of one message can be spread over several deliveries, so count how many remain.
        for parent, _ in refs:
            parent.remaining -= 1
            if not parent.remaining:
                finished.append(parent)
                # The sender of a probe waits for this reply.
                if parent.properties.reply_to:
                    await publisher.reply(parent.properties)

        await self._consumer.acknowledge(finished)


class RabbitConsumer:
    """A consumer of a queue: see `kvcore.plugin.Queue.consume`.

    RabbitMQ can lose a subscription without telling the client, so a consumer that receives nothing for `idle_s`
    subscribes again. If a queue is deleted and declared again, messages can also get stuck on the old subscription
    until its channel is closed. So the consumer also replaces its channel then, unless it still holds messages from it.
    """

    def __init__(
        self,
        connection: RabbitConnection,
        publisher: Publisher,
        channel: Channel,
        settings: RabbitSettings,
        limit: int,
        idle_s: float,
        name: str,
    ) -> None:
        self.channel = channel
        self.name = name
        """Identifies the process, so a consumer that replaces a failed one has the same name."""
        self.unacked: dict[UnackedMessage, int] = {}
        """The messages that were received and not acknowledged, oldest first.

        Each maps to the time of its oldest write in Unix milliseconds or, if it has none, to the time of its receipt.
        """
        self.subscribed_at = math.inf
        """Since when RabbitMQ has counted this consumer without a break, by `time.monotonic`."""

        self._connection = connection
        self._queue = settings.queue(channel)
        self._subscribe_timeout_s = settings.connect_timeout_s
        self._limit = limit
        self.publisher = publisher
        self._idle_s = idle_s

        # This uses aiormq directly, because aio-pika leaks 4 KB for every closed channel, and an idle consumer replaces
        # its channel every few seconds.
        self._channel: DriverChannel | None = None
        self._tag = ""
        self._subscribe_task: asyncio.Task[None]

        self._received: deque[UnackedMessage] = deque()
        self._ready: deque[MutationRef] = deque()
        self._changed = asyncio.Event()
        self._next_delivery_at = 0.0
        self._failure_reason = ""

    async def subscribe(self) -> None:
        """Start to receive messages, or start again.

        Raises `UnavailableError` if the server refuses or does not reply.
        """
        self._subscribe_task = in_background(self._subscribe())
        has_replied = await self._connection.wait_for_reply(self._subscribe_task, self._subscribe_timeout_s)
        if not has_replied:
            self._fail(f"no reply within {self._subscribe_timeout_s:g} s (queue.rabbitmq.connect_timeout_s)")
        self.check()

    async def _subscribe(self) -> None:
        """Replace the subscription, or make the first one. A failure is not raised, but recorded for `check`."""
        try:
            with translate_errors("not-applied"):
                # If the queue is missing, this ends the connection, and the next connection declares the queue.
                await self._connection.inspect(self._queue)

                if self._channel is not None:
                    await self._channel.basic_cancel(self._tag)

                # Keep a channel that holds messages, because they can be acknowledged only on that channel.
                if self._channel is None or not self.unacked:
                    previous_channel = self._channel
                    self._channel = await self._connection.driver.channel(publisher_confirms=False)
                    if previous_channel is not None:
                        in_background(previous_channel.close())
                    self._channel.closing.add_done_callback(self._on_close)
                    await self._channel.basic_qos(prefetch_count=min(self._limit, _PREFETCH))

                subscription = await self._channel.basic_consume(self._queue, self._on_message)
                self._tag = subscription.consumer_tag or ""
                self.subscribed_at = time.monotonic()
        except UnavailableError as error:
            self._fail(str(error))
        except Exception as error:  # the consumer fails, and the caller starts a new one
            logger.exception("unexpected error while subscribing to %s", self._queue)
            self._fail(f"unexpected {type(error).__name__}")

    async def aclose(self) -> None:
        """Return all messages that are not acknowledged to the queue."""
        self._fail("the consumer was closed")
        done, _ = await asyncio.wait({in_background(self._close())}, timeout=_CLOSE_TIMEOUT_S)
        if not done:
            self._connection.abort(f"a consumer of {self._queue} could not be closed")

    async def _close(self) -> None:
        await asyncio.wait({self._subscribe_task})
        if self._channel is not None:
            await self._channel.close()

    def _on_close(self, closing: asyncio.Future[None]) -> None:
        if self._channel is not None and self._channel.is_closed:  # ignore the closing of a replaced channel
            error = None if closing.cancelled() else closing.exception()
            self._fail(f"the channel was closed ({error})")

    def _fail(self, reason: str) -> None:
        self._failure_reason = self._failure_reason or reason
        self._changed.set()

    async def receive_sent(self) -> None:
        """Wait until `unacked` has the messages that the server has sent so far. May raise `UnavailableError`."""
        await asyncio.wait({self._subscribe_task})
        self.check()

        if self._channel is not None:
            with translate_errors("not-applied"):
                # This command changes nothing, and its reply comes after those messages.
                await self._channel.basic_qos(prefetch_count=min(self._limit, _PREFETCH))

    def check(self) -> None:
        """Raise `UnavailableError` if the consumer was closed or lost its channel."""
        if self._failure_reason:
            raise UnavailableError(f"cannot consume {self._queue}: {self._failure_reason}")

    def __aiter__(self) -> RabbitConsumer:
        return self

    async def __anext__(self) -> RabbitDelivery:
        wait_s = self._next_delivery_at - time.monotonic()
        if wait_s > 0:
            await asyncio.sleep(wait_s)  # see `_SMALL_DELIVERY_INTERVAL_S`

        while True:
            self.check()
            while self._received:
                await self._make_ready(self._received.popleft())
            if self._ready:
                return self._take_delivery()

            self._changed.clear()
            try:
                async with asyncio.timeout(self._idle_s):
                    await self._changed.wait()
            except TimeoutError:
                # Nothing has arrived for a while. Renew the subscription, because RabbitMQ can lose it silently.
                await self.subscribe()

    def _take_delivery(self) -> RabbitDelivery:
        count = min(self._limit, len(self._ready))
        # Pause only after a small delivery. A large delivery means that there is a backlog, which must not wait.
        is_small = count < min(self._limit, _PREFETCH) // 4
        if is_small:
            self._next_delivery_at = time.monotonic() + _SMALL_DELIVERY_INTERVAL_S
        return RabbitDelivery(self, [self._ready.popleft() for _ in range(count)])

    async def _on_message(self, delivered: DeliveredMessage) -> None:
        message = UnackedMessage(delivered)
        # Unpack at once, even if the worker is busy, because nodes that wait for the workers rely on the writes' time.
        message.unpack()
        self.unacked[message] = oldest_write_ms(message.mutations) or time.time_ns() // 1_000_000
        self._received.append(message)
        self._changed.set()

    async def _make_ready(self, message: UnackedMessage) -> None:
        """Add the mutations of a message to the next delivery. A message that cannot be read becomes a dead letter."""
        if message.mutations:
            self._ready.extend((message, position) for position in range(len(message.mutations)))
            return

        if message.problem:
            logger.warning("a message in %s becomes a dead letter: %s", self._queue, message.problem)
            await self.publisher.dead_letter(
                [(get_message_id(message.properties), message.body, f"the message cannot be read: {message.problem}")]
            )

        # The message is unreadable or empty, so no delivery will acknowledge it.
        await self.acknowledge([message])

    async def acknowledge(self, messages: Sequence[UnackedMessage]) -> None:
        """Acknowledge messages. If they are the oldest that this consumer holds, one call covers all of them."""
        self.check()

        oldest = list(islice(self.unacked, len(messages)))
        for message in messages:
            del self.unacked[message]

        with translate_errors("unknown"):
            if oldest and set(oldest) == set(messages):
                await oldest[-1].ack(multiple=True)
            else:
                for message in messages:
                    await message.ack()
