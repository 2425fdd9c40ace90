"""The statistics of the queues, from replies that each prove less than they seem to.

A node takes an empty queue for proof that the store has all accepted writes, so a false zero loses an update.

* `queue.declare` asks the queue's leader for its waiting messages and its consumers. If no leader replies within
  250 ms, RabbitMQ reports 0 and 0 without an error (`stat` in its `rabbit_quorum_queue.erl`). So only other counts are
  real. A leader that is cut off from the majority still gives its last counts.
* A confirmed message proves that the broker reaches a majority, and that the queue has the message.
* An empty `basic.get` is committed like a message, and proves that nothing waits. It says nothing about consumers. A
  message that it has fetched counts as one more consumer until it is settled.
* The replies of the consumers prove what each holds (`unacked`). If as many reply as the queue has counted, and each
  has been subscribed since before that count, then no other consumer holds anything. Otherwise see `silence`.
"""

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from kvcore.plugin import Channel, QueueStats, UnavailableError
from kvcore_queue_rabbitmq.connection import QueueCounts, RabbitConnection, in_background
from kvcore_queue_rabbitmq.publisher import PING, Publisher
from kvcore_queue_rabbitmq.settings import RabbitSettings
from kvcore_queue_rabbitmq.silence import SilentConsumers, read_requeue_timeout_s
from kvcore_queue_rabbitmq.unacked import UnackedCount, UnackedCounter

_ZEROS: Final = QueueCounts(0, 0)
_ATTEMPTS: Final = 5
_MAX_RETRY_DELAY_S: Final = 0.02
_GET_TIMEOUT_S: Final = 1.0
_RECENT_S: Final = 1.0
"""Within this time, a request that finds the same consumers as the last one does not wait for the lost ones again."""
_EMPTY_VALID_S: Final = 1.0
"""For this long after an empty `basic.get`, the zeros of the refreshes and of the dead letters are believed."""


class _CountsChangedError(Exception):
    """The replies do not fit together, because a queue has changed between them."""


class _Held(NamedTuple):
    """What the consumers hold, and how many of them are not lost. See `QueueStats`."""

    consumers: dict[Channel, int]
    unacked: dict[Channel, int] | None = None
    oldest_ms: int | None = 0


class QueueCounter:
    """Collects the statistics over the connections to one host. `silent` outlasts these connections."""

    def __init__(
        self,
        settings: RabbitSettings,
        connection: RabbitConnection,
        publisher: Publisher,
        unacked_counter: UnackedCounter,
        silent: SilentConsumers,
    ) -> None:
        self._settings = settings
        self._connection = connection
        self._publisher = publisher
        self._unacked_counter = unacked_counter
        self._silent = silent
        self._requeue_timeout_s = read_requeue_timeout_s(connection.driver.server_properties)

        self._peeks: dict[str, asyncio.Task[bytes | None]] = {}
        self._empty_at: dict[str, float] = {}
        self._ping_lock = asyncio.Lock()
        self._last_roll: object = None  # who was counted and who replied, when the silent consumers were last given up
        self._last_roll_at = -math.inf

    async def stats(self) -> QueueStats:
        """Return the statistics. Raises `UnavailableError` if the counts of a channel are not known."""
        for _ in range(_ATTEMPTS):
            with suppress(_CountsChangedError):
                return await self._read_stats()
            await asyncio.sleep(random.uniform(0, _MAX_RETRY_DELAY_S))  # noqa: S311 - lets other processes finish
        raise UnavailableError("the counts of the queues keep changing: try again", outcome="not-applied")

    async def _read_stats(self) -> QueueStats:
        dead_letters = await self._count(self._settings.dead_letter_queue)
        refreshes = await self._count(self._settings.queue("refreshes"))
        if refreshes is None:
            raise _no_leader_error(self._settings.queue("refreshes"))

        counted_at = time.monotonic()
        writes = await self._connection.inspect(self._settings.queue("writes"))
        if writes == _ZEROS:
            await asyncio.shield(in_background(self._prove_no_writes()))  # a cancelled call would leave its ping
            counted_at = time.monotonic()

        held = await self._ask_consumers({"writes": writes.consumers, "refreshes": refreshes.consumers}, counted_at)
        return QueueStats(
            waiting={"writes": writes.waiting, "refreshes": refreshes.waiting},
            unacked=held.unacked,
            consumers=held.consumers,
            dead_letters=None if dead_letters is None else dead_letters.waiting,
            oldest_unacked_ms=held.oldest_ms,
        )

    # --- zeros --------------------------------------------------------------------------------------------------------

    async def _count(self, name: str) -> QueueCounts | None:
        """Return the counts of a queue other than "writes", or None if its leader does not reply."""
        counts = await self._connection.inspect(name)
        if counts != _ZEROS or time.monotonic() - self._empty_at.get(name, -math.inf) < _EMPTY_VALID_S:
            return counts

        # A `basic.get` waits for a leader, so callers share one.
        peek = self._peeks.get(name)
        if peek is None or peek.done():
            peek = self._peeks[name] = in_background(self._connection.peek(name))
        if not await self._connection.wait_for_reply(peek, _GET_TIMEOUT_S):
            return None
        if peek.result() is not None:
            raise _CountsChangedError

        self._empty_at[name] = time.monotonic()
        return counts

    async def _prove_no_writes(self) -> None:
        """Return if "writes" really has neither messages nor consumers.

        While a ping waits in the queue, zeros cannot be its real counts. So this adds a ping, counts, and fetches one
        message. Other processes may do the same, but none fetches more messages than it has added.
        """
        name = self._settings.queue("writes")
        async with self._ping_lock:
            try:
                await self._publisher.ping(name)
            except UnavailableError as error:
                raise _no_leader_error(name, f": {error}") from error

            counts = await self._connection.inspect(name)
            first = await self._connection.peek(name, remove=PING)  # a ping behind a write is left to the workers
        if counts != QueueCounts(waiting=1, consumers=0) or first != PING:
            raise _CountsChangedError

    # --- consumers ----------------------------------------------------------------------------------------------------

    async def _ask_consumers(self, consumers: dict[Channel, int], counted_at: float) -> _Held:
        """Return what the consumers hold, given how many the queues had at a time of `time.monotonic`."""

        def is_complete(counts: Sequence[UnackedCount]) -> bool:
            # The reply of a worker that the queue has not counted could take the place of a silent worker's reply.
            elapsed_s = time.monotonic() - counted_at
            if any(count.channel == "writes" and count.subscribed_s < elapsed_s for count in counts):
                raise _CountsChangedError

            is_recent = counted_at - self._last_roll_at < _RECENT_S
            has_all = not Counter(consumers) - Counter(count.channel for count in counts)
            return has_all or (is_recent and _describe_roll(consumers, counts) == self._last_roll)

        counts = await self._unacked_counter.ask(is_complete)
        if counts is None:
            return _Held(consumers)

        try:
            if not self._publisher.has_recent_confirm:
                await self._publisher.ping(self._settings.removed_queue)  # every process takes pings away from there
        except UnavailableError:
            return _Held(consumers)

        workers = [count for count in counts if count.channel == "writes"]
        silent = max(0, consumers["writes"] - len(workers))
        names = {count.name for count in counts}
        if not self._silent.are_lost(silent, names, counted_at, self._requeue_timeout_s):
            return _Held(consumers)

        self._last_roll = _describe_roll(consumers, counts)
        self._last_roll_at = time.monotonic()
        return _Held(
            consumers={name: sum(count.channel == name for count in counts) for name in consumers},
            unacked={name: sum(count.count for count in counts if count.channel == name) for name in consumers},
            oldest_ms=min((worker.oldest_ms for worker in workers if worker.oldest_ms is not None), default=None),
        )


def _describe_roll(consumers: Mapping[Channel, int], counts: Sequence[UnackedCount]) -> object:
    return consumers, Counter((count.channel, count.name) for count in counts)


def _no_leader_error(name: str, reason: str = "") -> UnavailableError:
    return UnavailableError(f"the queue {name} has no leader that reports its counts{reason}", outcome="not-applied")
