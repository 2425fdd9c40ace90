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
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from kvcore.plugin import Channel, QueueStats, UnavailableError
from kvcore_queue_rabbitmq.connection import QueueCounts, RabbitConnection, in_background
from kvcore_queue_rabbitmq.publisher import PING, Publisher
from kvcore_queue_rabbitmq.settings import RabbitSettings
from kvcore_queue_rabbitmq.silence import SilentWorkers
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


class _NewWorkerError(Exception):
    """A worker has subscribed since the queue was counted, so its reply could take the place of a silent worker's."""


class _Held(NamedTuple):
    """What the consumers hold, and how many of them are not lost. See `QueueStats`."""

    consumers: dict[Channel, int]
    unacked: dict[Channel, int] | None = None
    oldest_ms: int | None = 0


class _RollCall:
    """The replies to one request, and the consumers that the queues had before it, at a time of `time.monotonic`."""

    def __init__(self, consumers: Mapping[Channel, int], counted_at: float) -> None:
        self.consumers = dict(consumers)
        self.counted_at = counted_at
        self.replies: list[UnackedCount] = []

    def add(self, replies: Sequence[UnackedCount]) -> None:
        """Add the replies of a process, at the moment at which they arrive. May raise `_NewWorkerError`."""
        elapsed_s = time.monotonic() - self.counted_at
        if any(reply.channel == "writes" and reply.subscribed_s < elapsed_s for reply in replies):
            raise _NewWorkerError
        self.replies += [reply for reply in replies if reply.channel in self.consumers]

    @property
    def silent(self) -> Counter[Channel]:
        """How many consumers of each channel have not replied."""
        return Counter(self.consumers) - Counter(reply.channel for reply in self.replies)

    @property
    def attendance(self) -> object:
        """A value that is equal for two requests if the counts were equal, and the same processes have replied."""
        return self.consumers, Counter((reply.channel, reply.name) for reply in self.replies)

    def sum_up(self) -> _Held:
        """Return what the consumers that have replied hold."""
        by_channel = {name: [reply for reply in self.replies if reply.channel == name] for name in self.consumers}
        times_ms = [worker.oldest_ms for worker in by_channel["writes"] if worker.oldest_ms is not None]
        return _Held(
            consumers={name: len(replies) for name, replies in by_channel.items()},
            unacked={name: sum(reply.count for reply in replies) for name, replies in by_channel.items()},
            oldest_ms=min(times_ms, default=None),
        )


class QueueCounter:
    """Collects the statistics over the connections to one host. `silent` outlasts these connections."""

    def __init__(
        self,
        settings: RabbitSettings,
        connection: RabbitConnection,
        publisher: Publisher,
        unacked_counter: UnackedCounter,
        silent: SilentWorkers,
    ) -> None:
        self._settings = settings
        self._connection = connection
        self._publisher = publisher
        self._unacked_counter = unacked_counter
        self._silent = silent

        self._peeks: dict[str, asyncio.Task[bytes | None]] = {}
        self._empty_at: dict[str, float] = {}
        self._ping_lock = asyncio.Lock()
        self._last_attendance: object = None  # of the last request that has gone on without the silent consumers
        self._last_attendance_at = -math.inf

    async def stats(self) -> QueueStats:
        """Return the statistics. Raises `UnavailableError` if the counts of a channel are not known."""
        return await _repeat_until_stable(self._read_stats)

    async def write_stats(self, *, ignore_silent: bool) -> QueueStats:
        """Like `stats`, but without a look at the refreshes and the dead letters: see `Queue.write_stats`."""
        return await _repeat_until_stable(partial(self._read_write_stats, ignore_silent=ignore_silent))

    async def _read_stats(self) -> QueueStats:
        dead_letters = await self._count(self._settings.dead_letter_queue)
        refreshes = await self._count(self._settings.queue("refreshes"))
        if refreshes is None:
            raise _no_leader_error(self._settings.queue("refreshes"))

        writes, counted_at = await self._count_writes()
        roll_call = _RollCall({"writes": writes.consumers, "refreshes": refreshes.consumers}, counted_at)
        held = await self._ask_consumers(roll_call, ping_queue=self._settings.removed_queue, ignore_silent=False)
        return QueueStats(
            waiting={"writes": writes.waiting, "refreshes": refreshes.waiting},
            unacked=held.unacked,
            consumers=held.consumers,
            dead_letters=None if dead_letters is None else dead_letters.waiting,
            oldest_unacked_ms=held.oldest_ms,
        )

    async def _read_write_stats(self, *, ignore_silent: bool) -> QueueStats:
        writes, counted_at = await self._count_writes()
        roll_call = _RollCall({"writes": writes.consumers}, counted_at)

        # The leader of another queue may be out of reach, so ping "writes", unless that would add to a backlog.
        ping_queue = self._settings.removed_queue if writes.waiting else self._settings.queue("writes")
        held = await self._ask_consumers(roll_call, ping_queue=ping_queue, ignore_silent=ignore_silent)
        return QueueStats(
            waiting={"writes": writes.waiting},
            unacked=held.unacked,
            consumers=held.consumers,
            oldest_unacked_ms=held.oldest_ms,
        )

    # --- zeros --------------------------------------------------------------------------------------------------------

    async def _count_writes(self) -> tuple[QueueCounts, float]:
        """Return the counts of "writes", and a time of `time.monotonic` from before the queue has counted."""
        counted_at = time.monotonic()
        counts = await self._connection.inspect(self._settings.queue("writes"))
        if counts == _ZEROS:
            await asyncio.shield(in_background(self._prove_no_writes()))  # a cancelled call would leave its ping
            counted_at = time.monotonic()
        return counts, counted_at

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

    async def _ask_consumers(self, roll_call: _RollCall, *, ping_queue: str, ignore_silent: bool) -> _Held:
        """Return what the consumers hold."""

        def is_enough(replies: Sequence[UnackedCount]) -> bool:
            roll_call.add(replies)
            is_recent = roll_call.counted_at - self._last_attendance_at < _RECENT_S
            is_unchanged = is_recent and (ignore_silent, roll_call.attendance) == self._last_attendance
            return not roll_call.silent or is_unchanged

        def add_late(replies: Sequence[UnackedCount]) -> None:
            silent_before = roll_call.silent["writes"]
            with suppress(_NewWorkerError):
                roll_call.add(replies)

            if roll_call.silent["writes"] < silent_before:
                self._silent.correct(roll_call.silent["writes"])
                self._last_attendance = None

        unknown = _Held(roll_call.consumers)
        has_asked = await self._unacked_counter.ask(is_enough, add_late)
        # Subscribing to replies is slow while a broker hangs. Until then, all workers count as silent.
        if not (has_asked or ignore_silent):
            return unknown

        try:
            if not self._publisher.has_recent_confirm:
                # Only a worker takes a ping away from "writes". Every process takes pings away from the other queue.
                has_worker = roll_call.sum_up().consumers["writes"] > 0
                await self._publisher.ping(ping_queue if has_worker else self._settings.removed_queue)
        except UnavailableError:
            return unknown

        if not (ignore_silent or self._silent.are_lost(roll_call.silent["writes"], roll_call.counted_at)):
            return unknown

        self._last_attendance = ignore_silent, roll_call.attendance
        self._last_attendance_at = time.monotonic()
        return roll_call.sum_up()


async def _repeat_until_stable(read: Callable[[], Awaitable[QueueStats]]) -> QueueStats:
    """Read statistics until the replies fit together.

    A new worker does not count as a failed attempt, because healthy workers subscribe again whenever they are idle.
    """
    failures = 0
    while failures < _ATTEMPTS:
        try:
            with suppress(_NewWorkerError):
                return await read()
        except _CountsChangedError:
            failures += 1
        await asyncio.sleep(random.uniform(0, _MAX_RETRY_DELAY_S))  # noqa: S311 - lets other processes finish
    raise UnavailableError("the counts of the queues keep changing: try again", outcome="not-applied")


def _no_leader_error(name: str, reason: str = "") -> UnavailableError:
    return UnavailableError(f"the queue {name} has no leader that reports its counts{reason}", outcome="not-applied")
