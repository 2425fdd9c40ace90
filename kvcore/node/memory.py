"""The memory budget: one counter for all the memory that clients can make a process hold (`limits.buffered_bytes`).

Each request has a `MemoryClaim`, which counts its body, the values that it reads, and its response. Each connection
counts the requests that it has received, and the responses that its client has not read yet.

A request is *small* while it holds at most `SMALL_BYTES`. A small request always fits, because other limits bound the
number of requests. Any other request is *rationed*: whether it may take memory depends on what the others hold:

    the others hold less than   then
    1/2 of the budget           a request that knows its size in advance may start. Otherwise it waits in the queue.
    3/4 of the budget           values that have arrived may stay. Otherwise their request gets 503.
    the whole budget            a connection may keep what its client has not read. Otherwise it is closed.

The first level is lower than the second, so that a queue of uploads leaves memory for reads, which cannot wait. The
request's own size is not part of the test. So an idle node serves a request of any size, and the counter can pass each
level by one request.

A few slow clients can reach these levels for minutes: seven uploads of 8 MB count as more than half of the default
budget. So *medium* requests, which hold at most 1/64 of the budget, have a *reserve*. By default, that size covers any
read or write of one value. While the medium requests together hold less than 1/8 of the budget, another one may pass
the queue and the first two levels, up to 7/8 of the budget. Batches have a reserve of their own, because they hold
their bodies while they wait for their turn, and an import must not block the writes of single values.

Memory is never taken away from a request. If a slow client holds some, the timeouts of its connection free it.
"""

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from contextvars import ContextVar, Token
from functools import partial
from typing import Final, NamedTuple, Self

from kvcore.config.settings import LimitSettings
from kvcore.errors import OverloadedError
from kvcore.node.metrics.families import Metrics

SMALL_BYTES: Final = 64 << 10
"""A claim of up to this size never waits, and is never refused."""
_BUDGET_PER_WAITER: Final = 1 << 20
"""The queue has one place for this many bytes of the budget.

The connection of a waiting upload has already received up to 320 KiB of the body. In a longer queue, these bytes alone
could fill half of the budget, and then no upload would ever start.
"""
_RECENT_REFUSAL_S: Final = 10.0

CURRENT_CLAIM: Final[ContextVar[MemoryClaim | None]] = ContextVar("memory_claim", default=None)
"""The claim of the request that the current task serves. If it is None, the task's memory is not counted."""


class NoMemoryError(OverloadedError):
    """A rationed request does not fit into the memory budget now."""

    def __init__(
        self, message: str = "other requests use all the memory for large values (limits.buffered_bytes): try again"
    ) -> None:
        super().__init__(message)


def response_bytes(value_bytes: int) -> int:
    """Return the memory that values need until their response is sent. The response may have them in Base64."""
    return value_bytes * 4 // 3


def get_claim() -> MemoryClaim:
    """Return the claim of the current request. Raise LookupError outside of a request."""
    claim = CURRENT_CLAIM.get()
    if claim is None:
        raise LookupError("this task serves no request")
    return claim


def take_memory(size_bytes: int) -> None:
    """Count bytes that have just arrived for the current request, if there is one. May raise `NoMemoryError`."""
    claim = CURRENT_CLAIM.get()
    if claim is not None:
        claim.take(size_bytes)


async def wait_for_memory(size_bytes: int) -> None:
    """Count bytes that the current request, if there is one, is about to load. See `MemoryClaim.wait_for`."""
    claim = CURRENT_CLAIM.get()
    if claim is not None:
        await claim.wait_for(size_bytes)


class _WaitingClaim(NamedTuple):
    """A claim that waits until it may grow by `size_bytes`."""

    claim: MemoryClaim
    size_bytes: int
    admitted: asyncio.Future[None]

    def admit(self) -> None:
        self.claim.add(self.size_bytes)
        self.admitted.set_result(None)


class MemoryBudget:
    """The counter, and the queue of the requests that wait for memory.

    Attributes:
        used_bytes: All that is counted. Change it with `add`.
        half_bytes: The first level in the table of this module. No single request counts for more than this, so even a
            request that is larger than the budget leaves memory for small ones.
        full_bytes: The second level.
        max_bytes: The third level, which is the whole budget.
        max_medium_bytes: The size of the largest medium request.
    """

    def __init__(self, limits: LimitSettings, metrics: Metrics) -> None:
        self.used_bytes = 0
        self.max_bytes = limits.buffered_bytes
        self.half_bytes = self.max_bytes // 2
        self.full_bytes = self.max_bytes * 3 // 4

        self.max_medium_bytes = self.max_bytes // 64
        self._reserve_bytes = self.max_bytes // 8
        self._medium_bytes = {False: 0, True: 0}  # what the medium requests hold, by `MemoryClaim.is_batch`
        self.count_limit_hit = partial(metrics.http.count_limit_hit, "buffered-bytes")
        self._refused_at = -math.inf

        self._queue: deque[_WaitingClaim] = deque()
        # A waiting request may count as in progress, so the queue must leave a part of that limit to small requests.
        self._max_waiters = max(1, min(self.max_bytes // _BUDGET_PER_WAITER, limits.concurrent_requests * 3 // 4))
        self._wait_s = limits.read_deadline_s

        self._sharers: Counter[int] = Counter()  # the number of claims that hold a shared object, by the object's id
        metrics.http.buffered.set_function(lambda: self.used_bytes)

    @property
    def problem(self) -> str:
        """A warning while the budget is exhausted, or an empty string.

        Above the first level, uploads wait. That is normal in a burst, so it counts only if a request was refused.
        """
        has_refused = time.monotonic() - self._refused_at < _RECENT_REFUSAL_S
        if self.used_bytes < (self.half_bytes if has_refused else self.full_bytes):
            return ""
        return "the memory budget (limits.buffered_bytes) is exhausted, so large requests fail: find the slow clients, or raise it"

    def add(self, size_bytes: int) -> None:
        """Change the counter. A negative size frees memory, which goes to the requests in the queue."""
        self.used_bytes += size_bytes
        if self._queue and size_bytes < 0:
            self._admit_waiters()

    def add_medium(self, size_bytes: int, *, is_batch: bool) -> None:
        """Change how much the medium requests hold. Freed memory goes to the medium requests in the queue."""
        self._medium_bytes[is_batch] += size_bytes
        if size_bytes >= 0 or not self.fits_reserve(0, is_batch=is_batch):
            return

        for waiter in tuple(self._queue):
            if self.fits_reserve(waiter.claim.size_bytes + waiter.size_bytes, is_batch=waiter.claim.is_batch):
                self._queue.remove(waiter)
                waiter.admit()

    def fits_reserve(self, request_bytes: int, uncounted_bytes: int = 0, *, is_batch: bool = False) -> bool:
        """Return True if a request of this size may use the reserve, after others have taken `uncounted_bytes`."""
        return (
            request_bytes <= self.max_medium_bytes
            and self._medium_bytes[is_batch] + uncounted_bytes < self._reserve_bytes
            and self.used_bytes + uncounted_bytes < self.full_bytes + self._reserve_bytes
        )

    def refuse(self) -> NoMemoryError:
        """Count a refusal in the metrics, and return its error."""
        self.count_limit_hit()
        self._refused_at = time.monotonic()
        return NoMemoryError()

    async def wait(self, claim: MemoryClaim, size_bytes: int) -> None:
        """Wait in the queue until a claim may grow, and add the bytes to it. See `MemoryClaim.wait_for`."""
        # An already rationed request goes first, and may use the second level. Suppose that six batches hold half
        # of the budget with their bodies, and now need memory to parse them. At the end of the queue, they would wait
        # for memory that only they can free.
        is_next = claim.is_rationed or not self._queue
        fits_reserve = self.fits_reserve(claim.size_bytes + size_bytes, is_batch=claim.is_batch)
        if fits_reserve or (is_next and self._can_admit(claim)):
            claim.add(size_bytes)
            return

        if len(self._queue) >= self._max_waiters and not claim.is_rationed:
            raise self.refuse()

        waiter = _WaitingClaim(claim, size_bytes, asyncio.get_running_loop().create_future())
        self._queue.insert(0 if claim.is_rationed else len(self._queue), waiter)
        try:
            await asyncio.wait([waiter.admitted], timeout=self._wait_s)
        finally:
            # After a timeout or a cancellation, leave the queue. The next waiter may be able to start.
            if not waiter.admitted.done():
                self._queue.remove(waiter)
                self._admit_waiters()

        if not waiter.admitted.done():
            raise self.refuse()

    def _can_admit(self, claim: MemoryClaim) -> bool:
        return claim.others_bytes < (self.full_bytes if claim.is_rationed else self.half_bytes)

    def _admit_waiters(self) -> None:
        while self._queue and self._can_admit(self._queue[0].claim):
            self._queue.popleft().admit()

    def is_shared(self, data: bytes) -> bool:
        """Return True if this very object is counted already."""
        return id(data) in self._sharers

    def share(self, data: bytes) -> None:
        """Count an object once, however many claims hold it."""
        if not self.is_shared(data):
            self.add(min(len(data), self.half_bytes))
        self._sharers[id(data)] += 1

    def unshare(self, data: bytes) -> None:
        """Undo one call of `share`."""
        self._sharers[id(data)] -= 1
        if not self._sharers[id(data)]:
            del self._sharers[id(data)]
            self.add(-min(len(data), self.half_bytes))


class MemoryClaim:
    """The memory of one request, or of the unread responses of one connection.

    In a `with` block it is the claim of the current request, and it is closed at the end.

    Attributes:
        size_bytes: The memory that it holds, without shared objects.
        is_group: It is for a group of requests on the fast path. Each addition then belongs to another request, so a
            small addition fits however large the claim is.
        is_batch: It uses the reserve of the batches. Change this only while the claim is small.
    """

    # These are defaults of the class, because most claims never change them, and each request creates a claim.
    size_bytes = _counted_bytes = _medium_bytes = 0
    _shared: Sequence[bytes] = ()
    is_batch = _is_closed = False
    _token: Token[MemoryClaim | None]

    def __init__(self, budget: MemoryBudget, *, is_group: bool = False) -> None:
        self.budget = budget
        self.is_group = is_group

    def __enter__(self) -> Self:
        self._token = CURRENT_CLAIM.set(self)
        return self

    def __exit__(self, *error: object) -> None:
        CURRENT_CLAIM.reset(self._token)
        self.close()

    @property
    def is_rationed(self) -> bool:
        """True if the claim holds more than `SMALL_BYTES`, so that the budget may delay or refuse its growth."""
        return self.size_bytes > SMALL_BYTES

    @property
    def others_bytes(self) -> int:
        """The memory that all other requests and connections hold."""
        return self.budget.used_bytes - (0 if self.is_group else self._counted_bytes)

    def fits(self, size_bytes: int, *, uncounted_bytes: int = 0) -> bool:
        """Return True if `take` would succeed after other requests have taken `uncounted_bytes`.

        This changes nothing, so any thread may call it.
        """
        request_bytes = size_bytes + (0 if self.is_group else self.size_bytes)
        return (
            request_bytes <= SMALL_BYTES
            or self.others_bytes + uncounted_bytes < self.budget.full_bytes
            or self.budget.fits_reserve(request_bytes, uncounted_bytes, is_batch=self.is_batch)
        )

    def add(self, size_bytes: int) -> None:
        """Count bytes, whether or not they fit."""
        if not self._is_closed:
            self.size_bytes += size_bytes
            counted_bytes = self.size_bytes if self.is_group else min(self.size_bytes, self.budget.half_bytes)
            self.budget.add(counted_bytes - self._counted_bytes)
            self._counted_bytes = counted_bytes
            if counted_bytes > SMALL_BYTES or self._medium_bytes:
                self._count_medium()

    def _count_medium(self) -> None:
        is_medium = SMALL_BYTES < self.size_bytes <= self.budget.max_medium_bytes
        previous_bytes = self._medium_bytes
        self._medium_bytes = self.size_bytes if is_medium else 0
        self.budget.add_medium(self._medium_bytes - previous_bytes, is_batch=self.is_batch)

    def take(self, size_bytes: int) -> None:
        """Count bytes that have just arrived. Raise `NoMemoryError` if they do not fit."""
        if not self.fits(size_bytes):
            raise self.budget.refuse()
        self.add(size_bytes)

    async def wait_for(self, size_bytes: int) -> None:
        """Count bytes that the request is about to load. A rationed request may first have to wait in the queue.

        Raises:
            NoMemoryError: the queue is full, or `limits.read_deadline_s` has passed.
        """
        if self.size_bytes + size_bytes <= SMALL_BYTES:
            self.add(size_bytes)
        elif size_bytes:
            await self.budget.wait(self, size_bytes)

    def share(self, objects: Iterable[bytes]) -> int:
        """Hold the first objects, as many as fit, and return their number. Call `release` before sharing others.

        This is for the changes that many watchers send at the same time. An object counts once for all of them.
        """
        budget = self.budget
        shared: list[bytes] = []
        total_bytes = 0
        for data in () if self._is_closed else objects:
            total_bytes += len(data)
            # There can be twice as many watchers as other requests, so half as much always fits.
            # Above that size, only an object that no other claim holds needs new memory, and so must fit the budget.
            if total_bytes > SMALL_BYTES // 2 and not budget.is_shared(data):
                needed_bytes = len(data) if shared else 0  # as everywhere, the first object may pass the level
                if budget.used_bytes + needed_bytes >= budget.full_bytes:
                    break

            budget.share(data)
            shared.append(data)

        self._shared = shared
        return len(shared)

    def release(self) -> None:
        """Free all its memory. The claim can be used again."""
        if self.size_bytes:
            counted_bytes = self._counted_bytes
            self.size_bytes = self._counted_bytes = 0
            self.budget.add(-counted_bytes)
            # The size is now 0, so this gives back the claim's part of the reserve for medium requests.
            if self._medium_bytes:
                self._count_medium()

        if self._shared:
            for data in self._shared:
                self.budget.unshare(data)
            self._shared = ()

    def close(self) -> None:
        """Free all its memory, and count nothing more.

        A commit can end after its request has timed out. If its values were counted then, nothing would free them.
        """
        self._is_closed = True
        self.release()
