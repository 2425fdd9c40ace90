"""One channel of the queue, with its consumers."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

from kvcore.plugin import ApplyResult, ApplyStatus, Message, Mutation, UnavailableError, oldest_write_ms


class PendingMessage:
    """A message that has not been settled. For a probe, `future` is what the caller of `probe` waits for."""

    __slots__ = ("future", "message")

    def __init__(self, mutation: Mutation, future: asyncio.Future[None] | None = None) -> None:
        self.message = Message(mutation)
        self.future = future

    def resolve(self) -> None:
        """Let the call of `probe` return, if there is one."""
        if self.future is not None and not self.future.done():
            self.future.set_result(None)

    def fail(self) -> None:
        """Let the call of `probe` fail, if there is one."""
        if self.future is not None and not self.future.done():
            self.future.set_exception(UnavailableError("the queue was closed before the probe was settled"))


class ChannelQueue:
    """Waiting messages, oldest first, and the consumers that compete for them."""

    def __init__(self) -> None:
        self.waiting: deque[PendingMessage] = deque()
        self.consumers: set[MemoryConsumer] = set()
        self.closed = False
        self._changed = asyncio.Event()

    @property
    def unacked(self) -> int:
        """The number of messages delivered but not yet acknowledged."""
        return sum(len(delivery.pending) for consumer in self.consumers for delivery in consumer.unacked)

    @property
    def oldest_unacked_ms(self) -> int | None:
        """The time of the oldest write that was delivered but not yet acknowledged."""
        deliveries = (delivery for consumer in self.consumers for delivery in consumer.unacked)
        return oldest_write_ms(message.mutation for delivery in deliveries for message in delivery.messages)

    def put(self, pending: Sequence[PendingMessage]) -> None:
        """Put messages at the end."""
        self.waiting.extend(pending)
        self._changed.set()

    def requeue(self, pending: Sequence[PendingMessage]) -> None:
        """Put received messages back at the front."""
        for item in reversed(pending):
            item.message = Message(item.message.mutation, redelivered=True)
            self.waiting.appendleft(item)
        self._changed.set()

    async def take(self, limit: int) -> list[PendingMessage]:
        """Wait for messages and remove up to `limit` of them.

        Raises:
            UnavailableError: the queue was closed.
        """
        while not self.waiting and not self.closed:
            self._changed.clear()
            await self._changed.wait()

        if self.closed:
            raise UnavailableError("the queue is closed", outcome="not-applied")
        return [self.waiting.popleft() for _ in range(min(limit, len(self.waiting)))]

    def close(self) -> None:
        """Raise `UnavailableError` in all waiting calls."""
        self.closed = True
        self._changed.set()

        unacked = [
            pending for consumer in self.consumers for delivery in consumer.unacked for pending in delivery.pending
        ]
        for pending in (*self.waiting, *unacked):
            pending.fail()


class MemoryDelivery:
    """Received messages: see `kvcore.plugin.Delivery`."""

    def __init__(self, consumer: MemoryConsumer, pending: Sequence[PendingMessage]) -> None:
        self._consumer = consumer
        self.pending = pending
        self.messages: Sequence[Message] = tuple(item.message for item in pending)

    async def settle(self, results: Sequence[ApplyResult]) -> None:
        if self not in self._consumer.unacked:
            raise UnavailableError("this delivery was already settled or put back")

        pairs = list(zip(self.pending, results, strict=True))
        for pending, result in pairs:
            if result.status is ApplyStatus.REJECTED:
                self._consumer.on_rejected(pending.message.mutation, result.reason)
            pending.resolve()

        self._consumer.unacked.remove(self)


class MemoryConsumer:
    """Iterates over deliveries, and puts back those that were not settled."""

    def __init__(self, channel_queue: ChannelQueue, limit: int, on_rejected: Callable[[Mutation, str], None]) -> None:
        self._channel_queue = channel_queue
        self._limit = limit
        self.on_rejected = on_rejected
        self.unacked: list[MemoryDelivery] = []

    def __aiter__(self) -> MemoryConsumer:
        return self

    async def __anext__(self) -> MemoryDelivery:
        delivery = MemoryDelivery(self, await self._channel_queue.take(self._limit))
        self.unacked.append(delivery)
        return delivery

    def requeue_unacked(self) -> None:
        """Put back all deliveries that were not settled."""
        for delivery in reversed(self.unacked):
            self._channel_queue.requeue(delivery.pending)
        self.unacked.clear()
