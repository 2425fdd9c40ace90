"""The one budget for the memory that clients can make a process hold (`limits.buffered_bytes`).

A third of it is for *input*: requests as they arrive, which the server counts. The rest is for *reservations*: bodies
that are being parsed, values that are being read, and responses until the client has read them.

A request reserves before it reads, where it knows the size. The size of a value is known only when a bulk call returns
it, and these calls are few and limited in bytes. So a request takes room for each value as it arrives. If there is
none, it drops what it has, waits for room, and reads again. Reserving the largest value for every read would let only
a hundred small reads run at once.

Small reservations always succeed, because `limits.concurrent_requests` and `limits.watchers` limit their number. Large
ones share half of the budget. While room is short, clients that keep the node waiting are disconnected.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from contextvars import Context, ContextVar, Token
from functools import partial
from typing import Final, NamedTuple, Self

from kvcore.config.settings import LimitSettings
from kvcore.errors import OverloadedError
from kvcore.node.metrics.families import Metrics

__all__ = (
    "RESERVATION",
    "SMALL_BYTES",
    "MemoryBudget",
    "MemoryReservation",
    "NoRoomError",
    "acquire_room",
    "get_reservation",
    "response_bytes",
)

SMALL_BYTES: Final = 64 << 10
"""A reservation of up to this size never waits."""
_MIN_EVICTED_BYTES: Final = 16 << 10
"""Disconnecting a client that holds less frees next to nothing."""
_TICK_S: Final = 0.05
_STALL_S: Final = 0.5
"""While room is short, a client is disconnected when it is this far behind."""
_TRANSFER_S: Final = 10.0
"""A client is not behind if it is fast enough to send or read all that it holds in this time."""

RESERVATION: Final[ContextVar[MemoryReservation | None]] = ContextVar("reservation", default=None)
"""The reservation of the current request. The service counts there what it reads. None: nothing is counted."""


class NoRoomError(OverloadedError):
    """The budget has no room for `size_bytes` more. Nothing was done."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__("other requests use all the memory for large values (limits.buffered_bytes): try again")
        self.size_bytes = size_bytes


def response_bytes(value_bytes: int) -> int:
    """Return the room that values need until their response is sent. It may have them in Base64."""
    return value_bytes * 4 // 3


def get_reservation() -> MemoryReservation:
    """Return the reservation of the current request. Raise LookupError outside of a request."""
    if (reservation := RESERVATION.get()) is None:
        raise LookupError("this task serves no request")
    return reservation


async def acquire_room(size_bytes: int) -> None:
    """Wait until the current request, if any, has room for more bytes, and count them. May raise `NoRoomError`."""
    reservation = RESERVATION.get()
    if reservation is not None and not reservation.take(size_bytes):
        await reservation.reserve(size_bytes)
        reservation.add(size_bytes)


_LineKey = tuple[str, int, bool]
"""The caller, the order of the size, and whether the waiters have a deadline."""


class _Waiter(NamedTuple):
    """A reservation that waits until it can use `size_bytes` more. `admitted` is False if it has lost its place."""

    reservation: MemoryReservation
    size_bytes: int
    admitted: asyncio.Future[bool]
    has_deadline: bool


class MemoryBudget:
    """Counts the bytes, keeps the line of those that wait for room, and disconnects clients that stall."""

    def __init__(self, limits: LimitSettings, metrics: Metrics) -> None:
        self.max_bytes = limits.buffered_bytes
        self.max_input_bytes = self.max_bytes // 3
        self.max_reserved_bytes = self.max_bytes - self.max_input_bytes
        self.max_large_bytes = self.max_bytes // 2
        self.input_bytes = self.reserved_bytes = 0
        self._wait_s = limits.read_deadline_s
        # Requests in line count as in progress. The rest of that limit stays free for small ones.
        self._waiting_requests, self._max_waiting_requests = 0, max(1, limits.concurrent_requests * 3 // 4)
        self._passing_bytes = self._max_passing_bytes = self.max_bytes // 128  # in each tick
        self.count_limit_hit = partial(metrics.http.count_limit_hit, "buffered-bytes")
        self._holders: dict[MemoryReservation, None] = {}
        self._references: Counter[int] = Counter()  # by the id of a shared object
        # A line for each caller and order of size. They take turns, so a flood delays only requests like its own.
        self._lines: dict[_LineKey, deque[_Waiter]] = {}
        self._is_turn_of_newest = False
        self._timer: asyncio.TimerHandle | None = None
        metrics.http.buffered.set_function(lambda: self.used_bytes)

    @property
    def used_bytes(self) -> int:
        """All that is counted."""
        return self.input_bytes + self.reserved_bytes

    @property
    def spare_bytes(self) -> int:
        """What a large reservation can take now, without passing those that wait."""
        return 0 if self._lines else max(0, self.max_large_bytes - self.reserved_bytes)

    def resize(self, reservation: MemoryReservation, size_bytes: int) -> None:
        """Set the size of a reservation. A larger one than all may have together counts as that much, and is alone."""
        added_bytes = min(size_bytes, self.max_large_bytes) - min(reservation.size_bytes, self.max_large_bytes)
        reservation.size_bytes = size_bytes
        self.reserved_bytes += added_bytes
        if reservation.held_bytes > _MIN_EVICTED_BYTES:
            self._holders[reservation] = None
            self._start_timer()
        elif self._holders:
            self._holders.pop(reservation, None)
        if added_bytes < 0 and self._lines:
            self._admit()

    def share(self, data: bytes, *, may_refuse: bool) -> bool:
        """Count an object once, however many reservations hold it. Return False if there is no room for it."""
        if id(data) not in self._references:
            if may_refuse and len(data) > self.spare_bytes:
                return False
            self.reserved_bytes += min(len(data), self.max_large_bytes)
        self._references[id(data)] += 1
        return True

    def unshare(self, objects: Iterable[bytes]) -> None:
        """Undo `share` for each object."""
        for data in objects:
            self._references[id(data)] -= 1
            if not self._references[id(data)]:
                del self._references[id(data)]
                self.reserved_bytes -= min(len(data), self.max_large_bytes)
        self._admit()

    def may_pass_line(self, size_bytes: int) -> bool:
        """Return True if there is room for a response that cannot wait.

        It may use the room that is kept for small ones. But only a few may pass the line, or that would never move.
        """
        if self.reserved_bytes + min(size_bytes, self.max_large_bytes) > self.max_reserved_bytes:
            return False
        if self._lines:
            if self._passing_bytes <= 0:
                return False
            self._passing_bytes -= size_bytes
        return True

    async def wait(self, reservation: MemoryReservation, size_bytes: int, *, has_deadline: bool) -> bool:
        """Wait in line until a reservation has grown by `size_bytes`. Return False if it has waited in vain."""
        waiter = _Waiter(reservation, size_bytes, asyncio.get_running_loop().create_future(), has_deadline)
        key = reservation.caller, size_bytes.bit_length(), has_deadline
        self._lines.setdefault(key, deque()).append(waiter)
        self._waiting_requests += has_deadline
        self._admit()
        if self._waiting_requests > self._max_waiting_requests:
            self._shorten_longest_line()
        self._start_timer()
        try:
            if not waiter.admitted.done():
                await asyncio.wait([waiter.admitted], timeout=self._wait_s if has_deadline else None)
        finally:
            if not waiter.admitted.done():
                self._leave(key, waiter, is_admitted=False)
                self._admit()
        return waiter.admitted.result()

    def _shorten_longest_line(self) -> None:
        key = max(
            (key for key, line in self._lines.items() if line[0].has_deadline), key=lambda key: len(self._lines[key])
        )
        self._leave(key, self._lines[key][-1], is_admitted=False)

    def _leave(self, key: _LineKey, waiter: _Waiter, *, is_admitted: bool) -> None:
        self._lines[key].remove(waiter)
        if not self._lines[key]:
            del self._lines[key]
        self._waiting_requests -= waiter.has_deadline
        waiter.admitted.set_result(is_admitted)

    def _admit(self) -> None:
        """Give room to those whose turn it is."""
        while self._lines:
            key = next(iter(self._lines))
            # A line without deadlines can take long to clear. So its newest and its oldest waiter take turns.
            line = self._lines[key]
            waiter = line[-1] if self._is_turn_of_newest and not line[0].has_deadline else line[0]
            if self.reserved_bytes + waiter.size_bytes > self.max_large_bytes:
                return
            self._is_turn_of_newest ^= not waiter.has_deadline
            self._grant(key, waiter)

    def _grant(self, key: _LineKey, waiter: _Waiter) -> None:
        self._lines[key] = self._lines.pop(key)  # to the end
        self._leave(key, waiter, is_admitted=True)
        if not waiter.reservation.is_closed:
            self.resize(waiter.reservation, waiter.reservation.size_bytes + waiter.size_bytes)

    def _admit_one_alone(self) -> None:
        """If hardly anybody but the waiters holds room, none will come free. Let the one go on that holds the most.

        So a request that is larger than the budget is served too, and requests that need more do not block each other.
        """
        waiters = [(key, waiter) for key, line in self._lines.items() for waiter in line]
        held_bytes = sum(
            min(reservation.size_bytes, self.max_large_bytes)
            for reservation in {waiter.reservation for _, waiter in waiters}
        )
        if waiters and self.reserved_bytes - held_bytes <= self.max_bytes // 16:
            key, waiter = max(waiters, key=lambda pair: pair[1].reservation.size_bytes)
            if self.reserved_bytes <= self.max_reserved_bytes:
                self._grant(key, waiter)

    def _start_timer(self) -> None:
        if self._timer is None and self._is_short:
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self.tick, context=Context())

    @property
    def _is_short(self) -> bool:
        return bool(self._lines) or self.reserved_bytes > self.max_large_bytes

    def tick(self) -> None:
        """Disconnect clients that stall, as long as room is short.

        Time is counted in ticks. By the clock, a busy event loop would make every client look slow.
        """
        self._timer = None
        self._passing_bytes = min(self._passing_bytes, 0) + self._max_passing_bytes
        try:
            stalled = [reservation for reservation in tuple(self._holders) if reservation.fall_behind(_TICK_S)]
            wanted_bytes = self.reserved_bytes + sum(
                waiter.size_bytes for line in self._lines.values() for waiter in line
            )
            for reservation in sorted(stalled, key=lambda reservation: reservation.held_bytes, reverse=True):
                # One that is alone may be larger than the budget, and need not make room for small ones.
                is_alone = self.reserved_bytes - reservation.held_bytes <= self.max_bytes // 16
                if wanted_bytes > self.max_large_bytes and (self._lines or not is_alone):
                    wanted_bytes -= min(reservation.held_bytes, self.max_large_bytes)
                    reservation.evict()
            self._admit_one_alone()
        finally:
            self._start_timer()


class MemoryReservation:
    """The room of one request, or of the unread responses of one connection. A `with` block makes it the current one.

    Attributes:
        size_bytes: The room that it has. `used_bytes` of it are in use.
        caller: The name of the token.
        may_wait: False for a group of requests. Those that find no room get `NoRoomError` at once, and go on alone.
        blocked: How many calls wait for the client now.
        on_evict: Disconnects the client.
        on_tick: Updates `blocked` and the progress, if only asking tells them.
        on_refusal: Called when it has waited in vain.
    """

    # Defaults of the class: most reservations are small and short, and never set these.
    size_bytes = used_bytes = blocked = _shared_bytes = 0
    _behind_s = 0.0
    _shared: Sequence[bytes] = ()
    is_closed = False
    on_evict: Callable[[], object] | None = None
    on_tick: Callable[[], object] | None = None
    on_refusal: Callable[[], object] | None = None
    _token: Token[MemoryReservation | None]

    def __init__(self, budget: MemoryBudget, caller: str = "", *, requests: int = 1) -> None:
        self.budget = budget
        self.caller = caller
        self.may_wait = requests == 1
        self._small_bytes = SMALL_BYTES * requests

    def __enter__(self) -> Self:
        self._token = RESERVATION.set(self)
        return self

    def __exit__(self, *error: object) -> None:
        RESERVATION.reset(self._token)
        self.close()

    @property
    def held_bytes(self) -> int:
        """Its own room, and the objects that it shares."""
        return self.size_bytes + self._shared_bytes

    @property
    def own_spare_bytes(self) -> int:
        """What it can take, whatever other requests do."""
        return max(0, max(self.size_bytes, self._small_bytes) - self.used_bytes)

    def add(self, size_bytes: int) -> None:
        """Count bytes that are in memory already, whether or not there is room."""
        if not self.is_closed:
            self.used_bytes += size_bytes
            if self.used_bytes > self.size_bytes:
                self.budget.resize(self, self.used_bytes)

    def take(self, size_bytes: int) -> bool:
        """Count bytes if there is room for them now. Return False otherwise."""
        missing_bytes = self.used_bytes + size_bytes - self.size_bytes
        if size_bytes > self.own_spare_bytes and missing_bytes > self.budget.spare_bytes and not self.is_closed:
            return False
        self.add(size_bytes)
        return True

    def cover(self, size_bytes: int) -> bool:
        """Make the room large enough for a response that exists already. Return False if it must be dropped."""
        budget, missing_bytes = self.budget, size_bytes - self.size_bytes
        if missing_bytes > SMALL_BYTES and not budget.may_pass_line(missing_bytes):
            budget.count_limit_hit()
            return False
        if missing_bytes > 0 and not self.is_closed:
            budget.resize(self, size_bytes)
        return True

    async def reserve(self, size_bytes: int, *, has_deadline: bool = True) -> None:
        """Wait until `take` will succeed for this many bytes.

        Raises:
            NoRoomError: there is no room within `limits.read_deadline_s`, or at once without `may_wait`.
        """
        if self.take(size_bytes):
            self.used_bytes -= size_bytes
            return
        if not self.may_wait:
            raise NoRoomError(size_bytes)
        budget = self.budget
        missing_bytes = self.used_bytes + size_bytes - self.size_bytes
        if not await budget.wait(self, missing_bytes, has_deadline=has_deadline):
            budget.count_limit_hit()
            if self.on_refusal is not None:
                self.on_refusal()
            raise NoRoomError(size_bytes)

    def share(self, objects: Iterable[bytes]) -> int:
        """Hold the first objects, as many as there is room for, and return their number. Others may hold them too.

        They replace the room that it has reserved. Call `release` before sharing others.
        """
        shared: list[bytes] = []
        own_bytes, total = max(self.size_bytes, SMALL_BYTES // 2), 0
        for data in () if self.is_closed else objects:
            if not self.budget.share(data, may_refuse=total + len(data) > own_bytes):
                break
            shared.append(data)
            total += len(data)
        self._shared, self._shared_bytes, self.used_bytes = shared, total, 0
        self.budget.resize(self, 0)
        return len(shared)

    def give_back(self, size_bytes: int) -> None:
        """Stop counting bytes, and return the room that is not in use."""
        if not self.is_closed:
            self.used_bytes -= size_bytes
            self.budget.resize(self, self.used_bytes)

    def release(self) -> None:
        """Return all its room."""
        self.used_bytes, self._behind_s = 0, 0.0
        if self.size_bytes or self._shared:
            shared, self._shared, self._shared_bytes = self._shared, (), 0
            self.budget.resize(self, 0)
            if shared:
                self.budget.unshare(shared)

    def close(self) -> None:
        """Return all its room for good. Work that outlives its request is not counted."""
        self.is_closed = True
        self.on_evict = self.on_tick = self.on_refusal = None  # they refer to it: free both without a collection
        self.release()

    def record_progress(self, size_bytes: int) -> None:
        """Note that the client has sent or read bytes. Credit does not accumulate."""
        if self._behind_s:
            self._behind_s = max(0.0, self._behind_s - _TRANSFER_S * size_bytes / max(1, self.held_bytes))

    def fall_behind(self, seconds: float) -> bool:
        """Count time against the client if it keeps the node waiting. Return True if it has stalled."""
        if self.on_tick is not None:
            self.on_tick()
        if not self.blocked:
            return False
        self._behind_s += seconds
        return self._behind_s > _STALL_S

    def evict(self) -> None:
        """Disconnect the client. The room returns only when the request has ended, and so has freed its memory."""
        on_evict, self.on_evict = self.on_evict, None
        if on_evict is not None:
            on_evict()
