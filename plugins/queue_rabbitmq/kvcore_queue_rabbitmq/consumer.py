"""Receiving messages, settling the mutations in them, and counting the messages that consumers hold."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, cast

import msgspec
from aio_pika import ExchangeType
from aio_pika import Message as OutgoingMessage
from aio_pika.abc import AbstractChannel, AbstractExchange, AbstractIncomingMessage, AbstractQueue
from aiormq.abc import AbstractChannel as DriverChannel
from aiormq.abc import DeliveredMessage

from kvcore.plugin import (
    ApplyResult,
    ApplyStatus,
    Channel,
    Message,
    Mutation,
    UnavailableError,
    exponential_delays,
    msgpack_decoder,
    oldest_write_ms,
)
from kvcore_queue_rabbitmq.connection import REPLY_TO, RabbitConnection, in_background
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
_REPLY_TIMEOUT_S: Final = 1.0
"""How long to wait for the counts of other processes. Both the request and the reply pass a possibly distant broker."""
_SILENCE_S: Final = 15.0
"""Longer than the 10 s after which each node asks again what the workers hold."""
_UNKNOWN_TOTAL: Final = (None, 0)
"""How `QueueStats` says that `unacked` and `oldest_unacked_ms` are unknown."""
_WARNINGS_WAIT_S: Final = 0.3
_WARNINGS: Final = "warnings"
"""The correlation id of a request for warnings, and the type of its responses."""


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
    ) -> None:
        self.channel = channel
        self.unacked: dict[UnackedMessage, int] = {}
        """The messages that were received and not acknowledged, oldest first.

        Each maps to the time of its oldest write in Unix milliseconds or, if it has none, to the time of its receipt.
        """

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


class UnackedCount(msgspec.Struct, frozen=True, array_like=True):
    """A consumer's reply: its channel, how many messages it holds, and the time of the oldest write in them."""

    channel: Channel
    count: int
    oldest_ms: int | None


class UnackedCounter:
    """Counts the messages that the consumers of all processes hold.

    Over AMQP, RabbitMQ reports only the messages that wait in a queue, not those that consumers have received. So a
    process that needs this number broadcasts a request through an exchange, and every process with consumers replies.
    `kvctl doctor` collects the warnings of all processes in the same way.
    """

    def __init__(
        self,
        connection: RabbitConnection,
        exchange: str,
        consumers: Iterable[RabbitConsumer],
        warnings: Callable[[], Sequence[str]],
    ) -> None:
        self._warnings = warnings
        self._reported_warnings: set[str] = set()
        self._connection = connection
        self._exchange_name = exchange
        self._requests_name = f"{exchange}.{secrets.token_hex(8)}"
        self._consumers = consumers
        self._channel: AbstractChannel
        self._exchange: AbstractExchange | None = None
        self.subscribed = asyncio.Event()  # set after the first subscription
        self._has_request = False
        self._replies: dict[str, asyncio.Queue[list[UnackedCount]]] = {}

    async def run(self) -> None:
        """Answer the requests of all processes until the connection ends. Subscribe again whenever that is necessary.

        An attempt can fail even on a healthy server. RabbitMQ deletes the exchange when the last process leaves it,
        which can happen after this process has declared the exchange and before it has bound its queue.
        """
        closed = asyncio.ensure_future(self._connection.control.closed())
        for delay_s in exponential_delays(0.1, 60):
            try:
                requests = await self._subscribe()
                await self._keep_bound(requests, closed)
            except UnavailableError as error:
                if self._connection.driver.is_closed:
                    return
                logger.warning("the messages that workers hold are not counted, trying again: %s", error)
            except Exception:  # the queue works without these counts
                logger.exception("unexpected error: the messages that workers hold are not counted, trying again")

            # Pause before the next attempt, but give up if the connection closes meanwhile.
            done, _ = await asyncio.wait({closed}, timeout=delay_s)
            if done:
                return

    async def _keep_bound(self, requests: AbstractQueue, closed: asyncio.Future[Any]) -> None:
        """Return when the connection ends. Raise `UnavailableError` if the queue, exchange or channel is gone.

        RabbitMQ can delete an exclusive queue without telling its consumer. Version 4.2.5 does so while a whole cluster
        restarts; see also https://github.com/rabbitmq/rabbitmq-server/issues/12949. This process would then never reply
        again, so all nodes would stop purging. Nodes send requests regularly, so only a silence needs a check.
        """
        while True:
            self._has_request = False
            done, _ = await asyncio.wait({closed}, timeout=_SILENCE_S)
            if done:
                return

            if not self._has_request:
                with translate_errors("not-applied"):
                    await requests.bind(self._exchange_name)

    async def _subscribe(self) -> AbstractQueue:
        """Subscribe to requests and replies. This is slow if any broker hangs, because a new binding waits for all."""
        self._exchange = None
        with translate_errors("not-applied"):
            self._channel = await self._connection.channel(publisher_confirms=False)
            try:
                workers = await self._channel.declare_exchange(
                    self._exchange_name, ExchangeType.FANOUT, auto_delete=True
                )
                requests = await self._channel.declare_queue(self._requests_name, exclusive=True)
                await requests.bind(workers)
                await requests.consume(self._on_request, no_ack=True)
                replies = await self._channel.get_queue(REPLY_TO, ensure=False)
                await replies.consume(self._on_reply, no_ack=True)
            except Exception:  # the next attempt opens another channel
                in_background(self._channel.close())  # type: ignore[arg-type]  # aio-pika returns a coroutine
                raise

        self._exchange = workers
        self.subscribed.set()
        return requests

    async def total(self, consumers: Mapping[Channel, int]) -> tuple[dict[Channel, int] | None, int | None]:
        """Return `unacked` and `oldest_unacked_ms` for `QueueStats`, given the number of consumers of each channel.

        Unless all of these consumers reply in time, return `_UNKNOWN_TOTAL`.
        """
        if self._exchange is None or self._channel.is_closed:
            return _UNKNOWN_TOTAL

        counts: list[UnackedCount] = []
        correlation_id = secrets.token_hex(8)
        replies = self._replies[correlation_id] = asyncio.Queue()

        try:
            async with asyncio.timeout(_REPLY_TIMEOUT_S):
                with translate_errors("not-applied"):
                    request = OutgoingMessage(b"", correlation_id=correlation_id, reply_to=REPLY_TO)
                    await self._exchange.publish(request, "", mandatory=False)

                # Wait until each channel has as many replies as consumers. A total would not do: the reply of a node
                # that has just begun to consume "refreshes" could take the place of a worker's missing reply.
                while Counter(consumers) - Counter(count.channel for count in counts):
                    counts += await replies.get()
        except TimeoutError:
            return _UNKNOWN_TOTAL
        finally:
            del self._replies[correlation_id]

        unacked = {name: sum(count.count for count in counts if count.channel == name) for name in consumers}
        times = [count.oldest_ms for count in counts if count.channel == "writes" and count.oldest_ms is not None]
        return unacked, min(times, default=None)

    async def warnings(self) -> Sequence[str]:
        """Return the warnings of the processes that respond in time."""
        if self._exchange is not None and not self._channel.is_closed:
            with translate_errors("not-applied"):
                await self._exchange.publish(
                    OutgoingMessage(b"", correlation_id=_WARNINGS, reply_to=REPLY_TO), "", mandatory=False
                )
            await asyncio.sleep(_WARNINGS_WAIT_S)  # a fixed time, because we do not know how many will reply
        return sorted(self._reported_warnings)

    async def _on_request(self, request: AbstractIncomingMessage) -> None:
        """Reply with this process's warnings, or with the number of messages that each of its consumers holds."""
        self._has_request = True

        if request.correlation_id == _WARNINGS:
            reply = OutgoingMessage(msgspec.msgpack.encode(self._warnings()), type=_WARNINGS)
        else:
            # Requests come on another connection, and can overtake a message that is on its way to a worker.
            try:
                for consumer in [consumer for consumer in self._consumers if consumer.channel == "writes"]:
                    await consumer.receive_sent()
            except UnavailableError:
                return  # without a reply, the count is unknown

            unacked = [
                UnackedCount(consumer.channel, len(consumer.unacked), min(consumer.unacked.values(), default=None))
                for consumer in self._consumers
            ]
            if not unacked:
                return
            reply = OutgoingMessage(msgspec.msgpack.encode(unacked), correlation_id=request.correlation_id)

        with suppress(UnavailableError), translate_errors("unknown"):
            await self._channel.default_exchange.publish(reply, request.reply_to or "", mandatory=False)

    async def _on_reply(self, reply: AbstractIncomingMessage) -> None:
        if reply.type == _WARNINGS:
            self._reported_warnings |= msgpack_decoder(set[str]).decode(reply.body)
            return

        replies = self._replies.get(reply.correlation_id or "")
        if replies:
            replies.put_nowait(msgpack_decoder(list[UnackedCount]).decode(reply.body))
