"""The contract of a queue."""

from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import ClassVar, Literal, Protocol

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.model import ApplyResult, Mutation, version_ms

Channel = Literal["writes", "refreshes"]
"""What a message is for: "writes" go to the store, and "refreshes" update the cache after a write was stored."""


class Message(msgspec.Struct, frozen=True, gc=False):
    """A mutation that a consumer has received. If `redelivered` is set, it may have been delivered before."""

    mutation: Mutation
    redelivered: bool = False


class Delivery(Protocol):
    """Messages that a consumer has received and not acknowledged yet."""

    @property
    def messages(self) -> Sequence[Message]:
        """The messages, oldest first: at least one, at most as many as the consumer asked for."""
        ...

    async def settle(self, results: Sequence[ApplyResult]) -> None:
        """Acknowledge the messages, with a result for each.

        The order of the steps matters, so that a crash loses nothing. First, rejected mutations become dead letters, if
        the queue keeps dead letters. Then the calls of `probe` that wait for these messages return. Last, the messages
        are acknowledged. If this method raises, the messages may be delivered again.
        """
        ...


class QueueStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The statistics of a queue. A queue may count all mutations of one `publish` as one message.

    Attributes:
        waiting: For each channel, even an empty one, the number of messages that no consumer has received yet.
        unacked: For each channel, the number of messages that consumers hold. None: not known.
        consumers: For each channel, the number of consumers.
        dead_letters: The number of dead letters. None: not known.
        oldest_unacked_ms: A time in Unix milliseconds that is no later than the `oldest_write_ms` of the writes that
            consumers hold. The purge stays behind this time, so that the purge horizon does not pass the writes of a
            worker that is stuck. A write that is on its way to a consumer counts as held, because a node that waits for
            the workers relies on this time. None: consumers hold no writes, or this queue never knows the time. 0: a
            consumer did not reply, so the time is unknown for now. That must end once the queue has taken that
            consumer's messages back, because requests wait for it.
    """

    waiting: dict[Channel, int]
    unacked: dict[Channel, int] | None = None
    consumers: dict[Channel, int]
    dead_letters: int | None = None
    oldest_unacked_ms: int | None = None


def oldest_write_ms(mutations: Iterable[Mutation]) -> int | None:
    """Return the time of the oldest mutation in Unix milliseconds. Probes and restored entries do not count."""
    oldest = min((write.version for write in mutations if not (write.restored or write.is_probe)), default=None)
    return None if oldest is None else version_ms(oldest)


class Queue(Protocol):
    """Two channels of mutations, delivered at least once and roughly in order.

    The channel "writes" carries accepted writes to the store. The channel "refreshes" has keys and their stored
    versions: a worker puts them there if it cannot reach the cache, so that the cache can be updated later.
    """

    capabilities: ClassVar[frozenset[Capability]] = frozenset()

    @abstractmethod
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        """Put mutations on a channel. Return when the queue has confirmed all of them.

        Raises:
            OverloadedError: the queue is full. It has taken none of them.
            UnavailableError: with outcome "unknown" unless the queue has certainly taken none of them.
        """

    @abstractmethod
    def consume(self, channel: Channel, limit: int) -> AbstractAsyncContextManager[AsyncIterator[Delivery]]:
        """Return a context in which the caller is a consumer of a channel. Consumers compete.

        The iterator waits for messages, and yields deliveries of at most `limit` messages. When the context or the
        process ends, the queue delivers the unacknowledged messages again. The iterator raises `UnavailableError` if
        the server does not reply. The caller then enters a new context.
        """

    @abstractmethod
    async def stats(self) -> QueueStats:
        """Return the statistics of the queue. Nodes take an empty queue for proof that the store has all its writes.

        Raises:
            UnavailableError: the server does not reply, or does not know how many messages wait. Never guess zero.
        """

    async def write_stats(self, *, ignore_silent: bool = False) -> QueueStats:
        """Return the statistics of "writes" for a node that waits for the workers. By default, this calls `stats`.

        Override this if the other channel or the dead letters can fail alone, and leave those out. With
        `ignore_silent`, the result may also leave out the consumers that do not reply, and whatever they hold.
        """
        del ignore_silent
        return await self.stats()

    @abstractmethod
    async def ping(self) -> str:
        """Return the server's name, as `Cache.ping`.

        Raises:
            UnavailableError: the queue cannot take messages.
        """


class DeadLetter(msgspec.Struct, frozen=True, gc=False):
    """A mutation that the store refused, with its reason. `id` is unique within the queue."""

    id: str
    mutation: Mutation
    reason: str


class QueueAdministration(Protocol):
    """The capability ADMINISTRATION of a queue: it measures its lag with probes, and keeps dead letters.

    The methods that take ids of dead letters ignore unknown ids.
    """

    async def probe(self, mutation: Mutation) -> None:
        """Put a mutation on "writes", and return when a worker has settled it. Concurrent probes may be equal.

        Raises:
            OverloadedError: the queue is full.
            UnavailableError: the server does not reply, or the queue was closed meanwhile.
        """
        ...

    async def dead_letters(self, limit: int) -> Sequence[DeadLetter]:
        """Return up to `limit` dead letters, oldest first. A queue may move those that were read to the end."""
        ...

    async def find_dead_letters(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        """Return the dead letters with these ids, wherever they are. If their values are large, return only some."""
        ...

    async def move_to_end(self, reasons: Mapping[str, str]) -> None:
        """Give dead letters new reasons, by id, and list them after all others from now on. They keep their ids.

        A replay does this with the letters that stay, so that they do not hide the others.
        """
        ...

    async def discard(self, ids: Sequence[str]) -> int:
        """Delete dead letters. Return how many."""
        ...
