"""Asks the consumers of all processes which messages they hold."""

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec
from aio_pika import ExchangeType
from aio_pika import Message as OutgoingMessage
from aio_pika.abc import AbstractChannel, AbstractExchange, AbstractIncomingMessage, AbstractQueue

from kvcore.plugin import Channel, UnavailableError, exponential_delays, msgpack_decoder
from kvcore_queue_rabbitmq.connection import REPLY_TO, RabbitConnection, in_background
from kvcore_queue_rabbitmq.consumer import RabbitConsumer
from kvcore_queue_rabbitmq.errors import translate_errors

logger = logging.getLogger(__name__)

_REPLY_TIMEOUT_S: Final = 1.0
"""How long to wait for the counts of other processes. Both the request and the reply pass a possibly distant broker."""
_SILENCE_S: Final = 15.0
"""Longer than the 10 s after which each node asks again."""
_OPEN_REQUESTS: Final = 256
"""This many of the latest requests still take replies. Most requests that lack one have waited a second for it."""
_WARNINGS_WAIT_S: Final = 0.3
_WARNINGS: Final = "warnings"
"""The correlation id of a request for warnings, and the type of its responses."""


class UnackedCount(msgspec.Struct, frozen=True, array_like=True):
    """A consumer's reply. Processes of different releases exchange it, so new fields come last and have defaults.

    Attributes:
        channel: What it consumes.
        count: How many messages it holds.
        oldest_ms: The time of the oldest write in them, or 0 if more may be on their way.
        name: Identifies its process, which has one consumer for each channel.
        subscribed_s: For how long RabbitMQ has counted the consumer without a break.
    """

    channel: Channel
    count: int
    oldest_ms: int | None
    name: str = ""
    subscribed_s: float = math.inf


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
        self._bound_at = -math.inf  # when the binding was last known to work
        self._receivers: dict[str, Callable[[Sequence[UnackedCount]], None]] = {}  # by correlation id, oldest first

    async def run(self) -> None:
        """Answer the requests of all processes until the connection ends. Subscribe again when that is necessary."""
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
        again, and count as lost while it holds writes. Nodes send requests regularly, so only a silence needs a check.

        If the exchange is deleted while a process binds its queue, as after the loss of a majority, 4.2.5 can also list
        that binding without routing by it. Repeating the binding would change nothing, so the check replaces it.
        """
        routing_key = self._requests_name  # the default of aio-pika; a fanout exchange ignores it
        self._bound_at = time.monotonic()
        while True:
            done, _ = await asyncio.wait({closed}, timeout=self._bound_at + _SILENCE_S - time.monotonic())
            if done:
                return

            if time.monotonic() - self._bound_at >= _SILENCE_S:
                previous_key, routing_key = routing_key, secrets.token_hex(8)
                with translate_errors("not-applied"):
                    await requests.bind(self._exchange_name, routing_key)
                    await requests.unbind(self._exchange_name, previous_key)
                self._bound_at = time.monotonic()

    async def _subscribe(self) -> AbstractQueue:
        """Subscribe to requests and replies. This is slow if any broker hangs, because a new binding waits for all."""
        self._exchange = None
        with translate_errors("not-applied"):
            self._channel = await self._connection.channel(publisher_confirms=False)
            try:
                workers = await _declare_lasting_exchange(self._channel, self._exchange_name)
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

    async def ask(
        self,
        is_enough: Callable[[Sequence[UnackedCount]], bool],
        on_late_reply: Callable[[Sequence[UnackedCount]], None],
    ) -> bool:
        """Ask all consumers what they hold. Return False if the request could not be sent.

        `is_enough` first gets no replies, and then the replies of each process as they arrive. This method returns when
        that function returns True, or after a timeout. Further replies go to `on_late_reply`.
        """
        if self._exchange is None or self._channel.is_closed:
            return False

        correlation_id = secrets.token_hex(8)
        replies: asyncio.Queue[Sequence[UnackedCount]] = asyncio.Queue()
        self._receivers[correlation_id] = replies.put_nowait
        while len(self._receivers) > _OPEN_REQUESTS:
            del self._receivers[next(iter(self._receivers))]

        has_asked = False
        with suppress(TimeoutError):
            async with asyncio.timeout(_REPLY_TIMEOUT_S):
                with translate_errors("not-applied"):
                    request = OutgoingMessage(b"", correlation_id=correlation_id, reply_to=REPLY_TO)
                    await self._exchange.publish(request, "", mandatory=False)
                has_asked = True

                latest: Sequence[UnackedCount] = ()
                while not is_enough(latest):
                    latest = await replies.get()

        self._receivers[correlation_id] = on_late_reply
        while not replies.empty():
            on_late_reply(replies.get_nowait())
        return has_asked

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
        self._bound_at = time.monotonic()

        if request.correlation_id == _WARNINGS:
            reply = OutgoingMessage(msgspec.msgpack.encode(self._warnings()), type=_WARNINGS)
        else:
            try:
                unacked = [await _count_unacked(consumer) for consumer in list(self._consumers)]
            except UnavailableError:
                return  # without a reply, the count is unknown

            if not unacked:
                return
            reply = OutgoingMessage(msgspec.msgpack.encode(unacked), correlation_id=request.correlation_id)

        with suppress(UnavailableError), translate_errors("unknown"):
            await self._channel.default_exchange.publish(reply, request.reply_to or "", mandatory=False)

    async def _on_reply(self, reply: AbstractIncomingMessage) -> None:
        if reply.type == _WARNINGS:
            self._reported_warnings |= msgpack_decoder(set[str]).decode(reply.body)
            return

        if receive := self._receivers.get(reply.correlation_id or ""):
            receive(msgpack_decoder(list[UnackedCount]).decode(reply.body))


async def _declare_lasting_exchange(channel: AbstractChannel, name: str) -> AbstractExchange:
    """Declare the exchange of the requests, so that it stays when the last process leaves.

    Some versions of RabbitMQ damage their virtual host if an exchange deletes itself while a queue is being bound to
    it: see the release notes of 4.3.9. The flag `auto_delete` must stay nevertheless, because brokers already have the
    exchange with it, and refuse another declaration. But an exchange deletes itself only with its last binding. So it
    gets a permanent binding, to an exchange without queues.
    """
    anchor = await channel.declare_exchange(f"{name}.anchor", ExchangeType.FANOUT, durable=True)
    exchange = await channel.declare_exchange(name, ExchangeType.FANOUT, auto_delete=True)
    await anchor.bind(exchange)
    return exchange


async def _count_unacked(consumer: RabbitConsumer) -> UnackedCount:
    """Return a consumer's reply. Raises `UnavailableError` if the consumer has failed."""
    has_all = True
    if consumer.channel == "writes":
        # Requests come on another connection, and can overtake a message that is on its way to a worker. On a slow
        # link, those messages can take minutes. The worker must reply meanwhile, or it would count as lost.
        received = in_background(consumer.receive_sent())
        await asyncio.wait({received}, timeout=_REPLY_TIMEOUT_S)
        has_all = received.done()
        if has_all:
            received.result()

    oldest_ms = min(consumer.unacked.values(), default=None) if has_all else 0
    subscribed_s = time.monotonic() - consumer.subscribed_at
    return UnackedCount(consumer.channel, len(consumer.unacked), oldest_ms, consumer.name, subscribed_s)
