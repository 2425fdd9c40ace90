"""A queue that answers like RabbitMQ, below the code with which the RabbitMQ plugin reads those answers.

* While the queue of writes has no leader, it reports no messages and no consumers, without an error. Other calls wait.
* It goes on counting the consumer of a lost machine, which never replies. That consumer's messages return late.
* A message that a process has fetched counts as one more consumer, which never replies either.

The statistics come from the plugin's real `QueueCounter`. Only its connection, its publisher and its requests to the
consumers are simulated.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final, get_args
from unittest.mock import patch

from kvcore.backends.queue import Channel, Delivery, QueueStats, oldest_write_ms
from kvcore.errors import UnavailableError
from kvcore.node.tiers.bisection import PROBE
from kvcore_queue_memory.channel import ChannelQueue, PendingMessage
from kvcore_queue_memory.queue import MemoryQueue
from kvcore_queue_rabbitmq import counts, silence
from kvcore_queue_rabbitmq.connection import QueueCounts
from kvcore_queue_rabbitmq.publisher import PING
from kvcore_queue_rabbitmq.settings import RabbitSettings
from kvcore_queue_rabbitmq.unacked import UnackedCount
from tests.consistency.simulation.network import Network, QueueLink, run_sync

_REQUEUE_TIMEOUT_S: Final = 2
"""When the plugin gives up a silent worker. That is sooner than on real servers, so that the runs stay short."""
_MAX_HOLD_S: Final = 0.9 * _REQUEUE_TIMEOUT_S
_REPLY_TIMEOUT_S: Final = 1.0
_SETTINGS: Final = RabbitSettings()
_OTHER_QUEUES: Final = (_SETTINGS.queue("refreshes"), _SETTINGS.dead_letter_queue, _SETTINGS.removed_queue)


@contextmanager
def simulated_plugin(now: Callable[[], float], rng: random.Random) -> Iterator[None]:
    """Give the plugin the clock and the random numbers of a run, and let it believe `_REQUEUE_TIMEOUT_S`."""
    with (
        patch.multiple(counts, time=SimpleNamespace(monotonic=now), random=rng),
        patch.object(silence, "TIMEOUT_S", _REQUEUE_TIMEOUT_S),
    ):
        yield


class Broker:
    """The server. Its coroutines never wait, as `Link.call` demands.

    Attributes:
        has_leader: Whether the queue of writes has a leader. The other queues always have one.
        lost_consumers: The consumers of lost machines that are still counted, but hold no messages any more.
    """

    def __init__(self, queue: MemoryQueue, network: Network) -> None:
        self.queue, self.network = queue, network
        self.has_leader = asyncio.Event()
        self.has_leader.set()
        self.lost_consumers: Counter[Channel] = Counter()
        self.subscriptions: list[_Subscription] = []
        self.numbers = itertools.count()
        self._channels = {_SETTINGS.queue(channel): channel for channel in get_args(Channel)}
        self._fetched: dict[int, tuple[PendingMessage, ChannelQueue]] = {}

    async def declare(self, name: str) -> QueueCounts:
        """Return the counts of a queue."""
        if name not in self._channels or (name not in _OTHER_QUEUES and not self.has_leader.is_set()):
            return QueueCounts(0, 0)
        channel = self._channels[name]
        queue = self.queue._channels[channel]
        fetched = sum(source is queue for _, source in self._fetched.values())
        return QueueCounts(len(queue.waiting), len(queue.consumers) + self.lost_consumers[channel] + fetched)

    async def add_ping(self, name: str) -> None:
        """Publish a message that workers skip."""
        if name in self._channels:
            self.queue._channels[self._channels[name]].put([PendingMessage(PROBE)])

    async def fetch(self, name: str) -> tuple[int, bytes] | None:
        """Take the first message of a queue, and return its tag and body. It returns if nobody settles it in time."""
        queue = self.queue._channels[self._channels[name]] if name in self._channels else ChannelQueue()
        if not queue.waiting:
            return None

        tag, pending = next(self.numbers), queue.waiting.popleft()
        self._fetched[tag] = pending, queue
        self.network.in_flight += 1
        asyncio.get_running_loop().call_later(_MAX_HOLD_S, lambda: run_sync(self.settle(tag, requeue=True)))

        is_ping = pending.message.mutation.is_probe and pending.future is None
        return tag, PING if is_ping else b"another message"

    async def settle(self, tag: int, *, requeue: bool) -> None:
        """Remove a fetched message, or put it back."""
        if tag in self._fetched:
            message, queue = self._fetched.pop(tag)
            self.network.in_flight -= 1
            if requeue:
                queue.requeue([message])

    async def ask_consumers(self) -> list[UnackedCount]:
        """Return the replies of the consumers that are alive."""
        return [subscription.reply() for subscription in self.subscriptions if not subscription.link.crashed]


@dataclass
class _Subscription:
    link: BrokerLink
    channel: Channel
    consumer: Any
    started_at: float

    def __aiter__(self) -> _Subscription:
        return self

    async def __anext__(self) -> Delivery:
        await self.link.broker.has_leader.wait()
        delivery: Delivery = await anext(self.consumer)
        return delivery

    def reply(self) -> UnackedCount:
        held = [message.mutation for delivery in self.consumer.unacked for message in delivery.messages]
        subscribed_s = asyncio.get_running_loop().time() - self.started_at
        return UnackedCount(self.channel, len(held), oldest_write_ms(held), self.link.process_id, subscribed_s)


class _Session:
    """The parts of the plugin that `QueueCounter` calls."""

    has_recent_confirm = False

    def __init__(self, link: BrokerLink) -> None:
        self._link, self._broker = link, link.broker

    async def inspect(self, name: str) -> QueueCounts:
        return await self._link.call(self._broker.declare, name)

    async def ping(self, name: str) -> None:
        await self._link.call(self._broker.add_ping, name)

    async def peek(self, name: str, *, remove: bytes | None = None) -> bytes | None:
        fetched = await self._link.call(self._broker.fetch, name)
        if fetched is None:
            return None

        tag, body = fetched
        await self._link.call(self._broker.settle, tag, requeue=body != remove)
        return body

    async def wait_for_reply(self, call: asyncio.Task[Any], timeout_s: float) -> bool:
        await asyncio.wait({call}, timeout=timeout_s)
        return call.done()

    async def ask(self, is_enough: Callable[[Sequence[UnackedCount]], bool], on_late_reply: object) -> bool:
        replies = await self._link.call(self._broker.ask_consumers)
        if not (is_enough(()) or is_enough(replies)):
            await asyncio.sleep(_REPLY_TIMEOUT_S)  # the wait for the missing replies
        return True


class BrokerLink(QueueLink):
    """A link to the broker. Set `is_lost` before a crash that the broker does not see."""

    def __init__(self, name: str, broker: Broker) -> None:
        super().__init__(name, broker.queue, broker.network)
        self.broker = broker
        self.is_lost = False
        # A crash ends the consumers in the order of a set. If each drew a random number, a seed would not replay.
        self._hold_s = broker.network.rng.choice([0, 0.5, 1, 1]) * _MAX_HOLD_S
        self.process_id = f"{name} {next(broker.numbers)}"
        session: Any = _Session(self)
        self._counter = counts.QueueCounter(_SETTINGS, session, session, session, silence.SilentWorkers())

    async def stats(self) -> QueueStats:
        return await self._counter.stats()

    async def write_stats(self, *, ignore_silent: bool = False) -> QueueStats:
        return await self._counter.write_stats(ignore_silent=ignore_silent)

    async def call[T](self, method: Callable[..., Coroutine[Any, Any, T]], *arguments: Any, **options: Any) -> T:
        """Send a request, which mostly needs the leader. Like the plugin, give up a connection that stays silent."""
        is_question = method in (self.broker.declare, self.broker.ask_consumers)
        is_for_other_queue = any(argument in _OTHER_QUEUES for argument in arguments)
        try:
            async with asyncio.timeout(3 * _REPLY_TIMEOUT_S):
                if not (is_question or is_for_other_queue):
                    await self.broker.has_leader.wait()
                return await super().call(method, *arguments, **options)
        except TimeoutError:
            raise UnavailableError("connection lost") from None

    @asynccontextmanager
    async def subscribe(self, channel: Channel, limit: int) -> AsyncIterator[AsyncIterator[Delivery]]:
        loop, broker, stack = asyncio.get_running_loop(), self.broker, AsyncExitStack()
        consumer = await stack.enter_async_context(self.backend.consume(channel, limit))
        subscription = _Subscription(self, channel, consumer, loop.time())
        broker.subscriptions.append(subscription)

        def take_messages_back() -> None:
            run_sync(stack.aclose())
            broker.subscriptions.remove(subscription)
            broker.lost_consumers[channel] += self.is_lost

        try:
            yield subscription
        finally:
            if self.is_lost:
                loop.call_later(self._hold_s, take_messages_back)
            else:
                take_messages_back()
