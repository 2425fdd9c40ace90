"""The queue "memory"."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Annotated, ClassVar, get_args

import msgspec
from msgspec import Meta

from kvcore.plugin import (
    Capability,
    Channel,
    DeadLetter,
    Delivery,
    Mutation,
    OverloadedError,
    Queue,
    QueueAdministration,
    QueueStats,
    UnavailableError,
)
from kvcore_queue_memory.channel import ChannelQueue, MemoryConsumer, PendingMessage


class MemoryQueueSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The size of the queue."""

    max_messages: Annotated[
        int,
        Meta(
            ge=1,
            description="Maximum number of messages, including dead letters. Further writes get 503.",
        ),
    ] = 100_000


class MemoryQueue(Queue, QueueAdministration):
    """Two channels in memory. Messages keep their order."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset({Capability.ADMINISTRATION})

    def __init__(self, settings: MemoryQueueSettings) -> None:
        self._max_messages = settings.max_messages
        self._channels: dict[Channel, ChannelQueue] = {channel: ChannelQueue() for channel in get_args(Channel)}
        self._dead_letters: dict[str, DeadLetter] = {}
        self._ids = itertools.count(1)

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        self._put(channel, [PendingMessage(mutation) for mutation in mutations])

    async def probe(self, mutation: Mutation) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._put("writes", [PendingMessage(mutation, future)])
        await future

    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[AsyncIterator[Delivery]]:
        channel_queue = self._channels[channel]
        consumer = MemoryConsumer(channel_queue, limit, self._dead_letter)
        channel_queue.consumers.add(consumer)

        try:
            yield consumer
        finally:
            consumer.requeue_unacked()
            channel_queue.consumers.discard(consumer)

    async def stats(self) -> QueueStats:
        return QueueStats(
            waiting={channel: len(channel_queue.waiting) for channel, channel_queue in self._channels.items()},
            unacked={channel: channel_queue.unacked for channel, channel_queue in self._channels.items()},
            consumers={channel: len(channel_queue.consumers) for channel, channel_queue in self._channels.items()},
            dead_letters=len(self._dead_letters),
            oldest_unacked_ms=self._channels["writes"].oldest_unacked_ms,
        )

    async def ping(self) -> str:
        return "this process"

    async def dead_letters(self, limit: int) -> Sequence[DeadLetter]:
        return list(itertools.islice(self._dead_letters.values(), limit))

    async def find_dead_letters(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        return [self._dead_letters[letter_id] for letter_id in dict.fromkeys(ids) if letter_id in self._dead_letters]

    async def move_to_end(self, reasons: Mapping[str, str]) -> None:
        for letter in self._pop_dead_letters(list(reasons)):
            self._dead_letters[letter.id] = msgspec.structs.replace(letter, reason=reasons[letter.id])

    async def discard(self, ids: Sequence[str]) -> int:
        return len(self._pop_dead_letters(ids))

    def close(self) -> None:
        """Raise `UnavailableError` in all waiting calls."""
        for channel_queue in self._channels.values():
            channel_queue.close()

    def _put(self, channel: Channel, pending: Sequence[PendingMessage]) -> None:
        channel_queue = self._channels[channel]
        if channel_queue.closed:
            raise UnavailableError("the queue is closed", outcome="not-applied")

        queued_count = sum(len(queue.waiting) + queue.unacked for queue in self._channels.values())
        count = len(self._dead_letters) + queued_count
        if count + len(pending) > self._max_messages:
            raise OverloadedError(f"the queue is full: it has {count} of {self._max_messages} messages")

        channel_queue.put(pending)

    def _dead_letter(self, mutation: Mutation, reason: str) -> None:
        letter = DeadLetter(str(next(self._ids)), mutation, reason)
        self._dead_letters[letter.id] = letter

    def _pop_dead_letters(self, ids: Sequence[str]) -> list[DeadLetter]:
        letters = (self._dead_letters.pop(letter_id, None) for letter_id in ids)
        return [letter for letter in letters if letter is not None]


@asynccontextmanager
async def open_queue(settings: MemoryQueueSettings) -> AsyncIterator[Queue]:
    """Yield an empty queue."""
    queue = MemoryQueue(settings)
    try:
        yield queue
    finally:
        queue.close()
