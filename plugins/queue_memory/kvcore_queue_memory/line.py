"""One channel of the queue, with its consumers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

from kvcore.backends import Message
from kvcore.errors import UnavailableError
from kvcore.model import Mutation, Outcome, Verdict

__all__ = ("Consumer", "Line", "Pending")


class Pending:
    """A mutation without an outcome, and the future of the `probe` call that waits for it, if any."""

    __slots__ = ("answer", "message")

    def __init__(self, mutation: Mutation, answer: asyncio.Future[None] | None = None) -> None:
        self.message = Message(mutation)
        self.answer = answer

    def settled(self) -> None:
        """Wake the caller."""
        if self.answer is not None and not self.answer.done():
            self.answer.set_result(None)

    def failed(self) -> None:
        """Raise an error in the caller."""
        if self.answer is not None and not self.answer.done():
            self.answer.set_exception(UnavailableError("the queue was closed before the probe was settled"))


class Line:
    """Waiting messages, oldest first, and the consumers that compete for them."""

    def __init__(self) -> None:
        self.waiting: deque[Pending] = deque()
        self.consumers: set[Consumer] = set()
        self.closed = False
        self._changed = asyncio.Event()

    @property
    def unsettled(self) -> int:
        """The number of messages that consumers have received."""
        return sum(len(delivery.pending) for consumer in self.consumers for delivery in consumer.in_hand)

    def put(self, pending: Sequence[Pending]) -> None:
        """Put messages at the end."""
        self.waiting.extend(pending)
        self._changed.set()

    def put_back(self, pending: Sequence[Pending]) -> None:
        """Put received messages back at the front."""
        for back in reversed(pending):
            back.message = Message(back.message.mutation, redelivered=True)
            self.waiting.appendleft(back)
        self._changed.set()

    async def take(self, limit: int) -> list[Pending]:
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
        in_hand = [
            pending for consumer in self.consumers for delivery in consumer.in_hand for pending in delivery.pending
        ]
        for pending in (*self.waiting, *in_hand):
            pending.failed()


class Delivery:
    """Received messages: see `kvcore.backends.Delivery`."""

    def __init__(self, consumer: Consumer, pending: Sequence[Pending]) -> None:
        self._consumer = consumer
        self.pending = pending
        self.messages: Sequence[Message] = tuple(one.message for one in pending)

    async def settle(self, outcomes: Sequence[Outcome]) -> None:
        self._consumer.settle(self, outcomes)


class Consumer:
    """Iterates over deliveries, and puts back those that were not settled."""

    def __init__(self, line: Line, limit: int, reject: Callable[[Mutation, str], None]) -> None:
        self._line = line
        self._limit = limit
        self._reject = reject
        self.in_hand: list[Delivery] = []

    def __aiter__(self) -> Consumer:
        return self

    async def __anext__(self) -> Delivery:
        delivery = Delivery(self, await self._line.take(self._limit))
        self.in_hand.append(delivery)
        return delivery

    def settle(self, delivery: Delivery, outcomes: Sequence[Outcome]) -> None:
        """Acknowledge a delivery.

        Raises:
            UnavailableError: it was settled or put back before.
        """
        if delivery not in self.in_hand:
            raise UnavailableError("this delivery was already settled or put back")
        ended = list(zip(delivery.pending, outcomes, strict=True))
        for pending, outcome in ended:
            if outcome.verdict is Verdict.REJECTED:
                self._reject(pending.message.mutation, outcome.reason)
        for pending in delivery.pending:
            pending.settled()
        self.in_hand.remove(delivery)

    def leave(self) -> None:
        """Put back all deliveries that were not settled."""
        for delivery in reversed(self.in_hand):
            self._line.put_back(delivery.pending)
        self.in_hand.clear()
