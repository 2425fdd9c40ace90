"""Receiving messages, settling the mutations in them, and counting the messages that consumers hold."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

import msgspec
from aio_pika import ExchangeType, IncomingMessage
from aio_pika import Message as Outgoing
from aio_pika.abc import AbstractChannel, AbstractExchange, AbstractIncomingMessage
from aiormq.abc import AbstractChannel as DriverChannel
from aiormq.abc import DeliveredMessage

from kvcore.backends import Channel, Message
from kvcore.errors import UnavailableError
from kvcore.model import Outcome, Verdict
from kvcore_queue_rabbitmq.connection import REPLIES, Connection, in_background, translated
from kvcore_queue_rabbitmq.publishing import Publisher, id_of, pack, unpack

__all__ = ("Consumer", "Counting")

logger = logging.getLogger(__name__)

_PREFETCH: Final = 64
"""Maximum number of messages that a consumer holds: enough to receive more while it works, few enough for its memory."""
_SUBSCRIBE_S: Final = 2.0
_LEAVE_S: Final = 1.0
_ANSWERS_S: Final = 0.3
_WARNINGS: Final = "warnings"
"""The correlation id of a request for warnings, and the type of its responses."""


class Held:
    """A message that a consumer holds, until all its mutations are settled."""

    def __init__(self, message: IncomingMessage) -> None:
        self.message = message
        self.mutations = unpack(message.body)
        self.unsettled = len(self.mutations)
        message.body = b""  # do not keep the content in memory twice


Part = tuple[Held, int]
"""A mutation, as its message and its position in it."""


class Delivery:
    """Mutations of one or more messages: see `kvcore.backends.Delivery`."""

    def __init__(self, consumer: Consumer, parts: Sequence[Part]) -> None:
        self._consumer = consumer
        self._parts = parts
        self.messages = [Message(held.mutations[n], bool(held.message.redelivered)) for held, n in parts]

    async def settle(self, outcomes: Sequence[Outcome]) -> None:
        parts, self._parts = self._parts, ()
        if not parts:
            raise UnavailableError("this delivery is already settled")
        self._consumer.check()
        publisher = self._consumer.publisher
        rejected = [
            (f"{id_of(held.message)}/{position}", pack([held.mutations[position]]), outcome.reason)
            for (held, position), outcome in zip(parts, outcomes, strict=True)
            if outcome.verdict is Verdict.REJECTED
        ]
        await publisher.bury(rejected)
        finished = []
        for held, _ in parts:
            held.unsettled -= 1
            if not held.unsettled:
                finished.append(held.message)
                if held.message.reply_to:
                    await publisher.reply(held.message)
        await self._consumer.acknowledge(finished)


class Consumer:
    """A consumer of a queue: see `kvcore.backends.Queue.consume`.

    RabbitMQ can lose a subscription silently, so a consumer that receives nothing for `idle_s` subscribes again. If a queue is
    deleted and declared again, messages can also get stuck on the old subscription. Only closing its channel releases them.
    """

    def __init__(
        self, connection: Connection, publisher: Publisher, channel: Channel, queue: str, limit: int, idle_s: float
    ) -> None:
        self.channel = channel
        self.in_hand: deque[IncomingMessage] = deque()
        """The messages that were received and not acknowledged, oldest first."""
        self._connection = connection
        self._queue = queue
        self._limit = limit
        self.publisher = publisher
        self._idle_s = idle_s
        # A channel of aiormq, because aio-pika keeps 4 KB in memory for every channel that was closed.
        self._channel: DriverChannel | None = None
        self._tag = ""
        self._subscribing: asyncio.Task[None]
        self._received: deque[IncomingMessage] = deque()
        self._ready: deque[Part] = deque()
        self._changed = asyncio.Event()
        self._problem = ""

    async def subscribe(self) -> None:
        """Start to receive messages, or start again. Raises `UnavailableError` if the server refuses or does not answer."""
        self._subscribing = in_background(self._subscribe())
        if not (await asyncio.wait({self._subscribing}, timeout=_SUBSCRIBE_S))[0]:
            self._end(f"no answer within {_SUBSCRIBE_S:g} s")
        self.check()

    async def _subscribe(self) -> None:
        try:
            with translated("not-applied"):
                await self._connection.inspect(self._queue)  # if the queue is missing, this declares it again
                if self._channel is not None:
                    await self._channel.basic_cancel(self._tag)
                if self._channel is None or not self.in_hand:
                    former = self._channel
                    self._channel = await self._connection.driver.channel(publisher_confirms=False)
                    if former is not None:
                        in_background(former.close())
                    self._channel.closing.add_done_callback(self._on_close)
                    await self._channel.basic_qos(prefetch_count=min(self._limit, _PREFETCH))
                self._tag = (await self._channel.basic_consume(self._queue, self._on_message)).consumer_tag or ""
        except UnavailableError as error:
            self._end(str(error))
        except Exception as error:  # the caller then starts a new consumer
            logger.exception("unexpected error while subscribing to %s", self._queue)
            self._end(f"unexpected {type(error).__name__}")

    async def leave(self) -> None:
        """Return all messages that are not acknowledged to the queue."""
        self._end("the consumer has left")
        if not (await asyncio.wait({in_background(self._close())}, timeout=_LEAVE_S))[0]:
            self._connection.abort(f"a consumer of {self._queue} could not be closed")

    async def _close(self) -> None:
        await asyncio.wait({self._subscribing})
        if self._channel is not None:
            await self._channel.close()

    def _on_close(self, closing: asyncio.Future[None]) -> None:
        if self._channel is not None and self._channel.is_closed:  # else it was replaced
            error = None if closing.cancelled() else closing.exception()
            self._end(f"the channel was closed ({error})")

    def _end(self, problem: str) -> None:
        self._problem = self._problem or problem
        self._changed.set()

    def check(self) -> None:
        """Raise `UnavailableError` if the consumer has left or lost its channel."""
        if self._problem:
            raise UnavailableError(f"cannot consume {self._queue}: {self._problem}")

    def __aiter__(self) -> Consumer:
        return self

    async def __anext__(self) -> Delivery:
        while True:
            self.check()
            while self._received:
                await self._unpack(self._received.popleft())
            if self._ready:
                return Delivery(self, [self._ready.popleft() for _ in range(min(self._limit, len(self._ready)))])
            self._changed.clear()
            try:
                async with asyncio.timeout(self._idle_s):
                    await self._changed.wait()
            except TimeoutError:
                await self.subscribe()

    async def _on_message(self, delivered: DeliveredMessage) -> None:
        message = IncomingMessage(delivered)
        self.in_hand.append(message)
        self._received.append(message)
        self._changed.set()

    async def _unpack(self, message: IncomingMessage) -> None:
        """Add the mutations of a message to those that are ready. A message that cannot be read becomes a dead letter."""
        try:
            held = Held(message)
        except msgspec.DecodeError as error:
            logger.warning("a message in %s becomes a dead letter: %s", self._queue, error)
            await self.publisher.bury([(id_of(message), message.body, f"the message cannot be read: {error}")])
        else:
            self._ready.extend((held, position) for position in range(len(held.mutations)))
            if held.mutations:
                return
        await self.acknowledge([message])

    async def acknowledge(self, messages: Sequence[IncomingMessage]) -> None:
        """Remove messages from the queue, with a single call if they are the oldest ones in hand."""
        self.check()
        oldest = list(islice(self.in_hand, len(messages)))
        for message in messages:
            self.in_hand.remove(message)
        with translated("unknown"):
            if oldest and set(oldest) == set(messages):
                await oldest[-1].ack(multiple=True)
            else:
                for message in messages:
                    await message.ack()


InHand = list[tuple[Channel, int]]
"""The channel of each consumer, and the number of messages that it holds."""


class Counting:
    """Counts the messages that the consumers of all processes hold.

    RabbitMQ only counts the messages that wait in a queue. So each process asks all others through an exchange.
    `kvctl doctor` asks for their warnings in the same way.
    """

    def __init__(
        self,
        connection: Connection,
        exchange: str,
        consumers: Iterable[Consumer],
        warnings: Callable[[], Sequence[str]],
    ) -> None:
        self._warnings = warnings
        self._reported: set[str] = set()
        self._connection = connection
        self._name = exchange
        self._consumers = consumers
        self._channel: AbstractChannel
        self._workers: AbstractExchange | None = None
        self._answers: dict[str, asyncio.Queue[InHand]] = {}

    async def start(self) -> None:
        """Start to answer. If a node hangs, this takes long: RabbitMQ waits for it before it creates a binding."""
        try:
            with translated("not-applied"):
                self._channel = await self._connection.channel(publisher_confirms=False)
                workers = await self._channel.declare_exchange(self._name, ExchangeType.FANOUT, auto_delete=True)
                questions = await self._channel.declare_queue(f"{self._name}.{secrets.token_hex(8)}", exclusive=True)
                await questions.bind(workers)
                await questions.consume(self._on_question, no_ack=True)
                answers = await self._channel.get_queue(REPLIES, ensure=False)
                await answers.consume(self._on_answer, no_ack=True)
            self._workers = workers
        except UnavailableError as error:
            if not self._connection.driver.is_closed:
                logger.warning("the messages that workers hold are not counted: %s", error)
        except Exception:  # the queue works without these numbers
            logger.exception("unexpected error: the messages that workers hold are not counted")

    async def total(self, consumers: Mapping[Channel, int]) -> dict[Channel, int] | None:
        """Return how many messages these consumers hold, or None if not all of them answer in time."""
        if self._workers is None:
            return None
        found: InHand = []
        question = secrets.token_hex(8)
        answers = self._answers[question] = asyncio.Queue()
        try:
            async with asyncio.timeout(_ANSWERS_S):
                with translated("not-applied"):
                    asking = Outgoing(b"", correlation_id=question, reply_to=REPLIES)
                    await self._workers.publish(asking, "", mandatory=False)
                # By channel: a node that has just begun to consume "refreshes" must not count as a worker.
                while Counter(consumers) - Counter(channel for channel, _ in found):
                    found += await answers.get()
        except TimeoutError:
            return None
        finally:
            del self._answers[question]
        return {channel: sum(count for name, count in found if name == channel) for channel in consumers}

    async def warnings(self) -> Sequence[str]:
        """Return the warnings of the processes that respond in time."""
        if self._workers is not None:
            with translated("not-applied"):
                await self._workers.publish(
                    Outgoing(b"", correlation_id=_WARNINGS, reply_to=REPLIES), "", mandatory=False
                )
            await asyncio.sleep(_ANSWERS_S)  # the number of processes is not known
        return sorted(self._reported)

    async def _on_question(self, question: AbstractIncomingMessage) -> None:
        if question.correlation_id == _WARNINGS:
            answer = Outgoing(msgspec.msgpack.encode(self._warnings()), type=_WARNINGS)
        elif in_hand := [(consumer.channel, len(consumer.in_hand)) for consumer in self._consumers]:
            answer = Outgoing(msgspec.msgpack.encode(in_hand), correlation_id=question.correlation_id)
        else:
            return
        with suppress(UnavailableError), translated("unknown"):
            await self._channel.default_exchange.publish(answer, question.reply_to or "", mandatory=False)

    async def _on_answer(self, answer: AbstractIncomingMessage) -> None:
        if answer.type == _WARNINGS:
            self._reported |= msgspec.msgpack.decode(answer.body, type=set[str])
        elif answers := self._answers.get(answer.correlation_id or ""):
            answers.put_nowait(msgspec.msgpack.decode(answer.body, type=InHand))
