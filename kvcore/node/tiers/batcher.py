"""Combines concurrent calls into bulk calls.

A fixed number of bulk calls can run at once. Meanwhile, new items wait in a list. When a call returns, the next call
takes all waiting items, up to a limit. There is no timer. So an idle node adds only a few microseconds to a call, and a
busy node makes large batches.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence, Sized
from typing import Any, Final, Generic, TypeVar

import msgspec

from kvcore.backends.operations import Requester
from kvcore.backends.tracer import REQUEST_CONTEXT, merge_contexts
from kvcore.errors import BackendError, KvcoreError, OverloadedError, UnavailableError
from kvcore.node.requester import abandoned_error
from kvcore.node.tuning import TierTuning

__all__ = ("Batcher", "BatcherFullError", "linger")

_MAX_LINGER_ITERATIONS: Final = 16
"""For how many iterations of the event loop, at most, a batch waits for more items."""
_WAKE_BATCH_SIZE: Final = 100
"""How many callers to wake at once. Waking thousands would delay all other tasks by milliseconds."""
_TOO_LATE: Final = "no response within the deadline of the request (limits.read_deadline_s, limits.write_deadline_s)"
_PENDING: Final[Any] = object()
"""Stands for a result that has not arrived yet."""

Item = TypeVar("Item")  # hashable if equal items are coalesced
Result = TypeVar("Result")


class BatcherFullError(OverloadedError):
    """Too many items wait for a backend, so this item was not sent. The backend itself may be fine."""


async def linger(batch: Sized, max_size: int) -> None:
    """Wait as long as each iteration of the event loop adds to a batch, but only for a few iterations."""
    size = 0
    for _ in range(_MAX_LINGER_ITERATIONS):
        if not size < len(batch) < max_size:
            return
        size = len(batch)
        await asyncio.sleep(0)  # one iteration


class _Caller:
    """A task that waits for a batcher, and its results so far. `deadline_at` is a time of the event loop."""

    __slots__ = ("_timer", "_wakeup", "context", "error", "is_waiting", "pending_count", "requesters", "results")

    def __init__(self, count: int, deadline_at: float | None, requesters: Sequence[Requester]) -> None:
        self.requesters = requesters
        self.results = [_PENDING] * count
        self.pending_count = count
        self.is_waiting = True
        self.error: BaseException | None = None  # an unexpected exception, which the caller raises
        self.context = REQUEST_CONTEXT.get()
        self._wakeup: asyncio.Future[None] | None = None
        self._timer = None if deadline_at is None else asyncio.get_running_loop().call_at(deadline_at, self._time_out)

    def wait(self) -> asyncio.Future[None]:
        """Return a future that is done when there are more results."""
        self._wakeup = asyncio.get_running_loop().create_future()
        return self._wakeup

    def wake(self) -> None:
        """Let the caller look at its results."""
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def leave(self) -> None:
        """Stop waiting."""
        self.is_waiting = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _time_out(self) -> None:
        self.abort(UnavailableError(_TOO_LATE))

    def abort(self, error: KvcoreError) -> None:
        """Give an error to every item that has no result yet, and ignore later results."""
        self.results = [_copy_error(error) if result is _PENDING else result for result in self.results]
        self.pending_count = 0
        self.is_waiting = False
        self.wake()

    def pop(self, start: int, on_result: Callable[[Any], None] | None) -> list[Any]:
        """Return the results from a position up to the first missing result, and free them here.

        For `on_result`, see `Batcher.iter_results`.
        """
        if self.error is not None:
            raise self.error

        stop = self.results.index(_PENDING, start) if self.pending_count else len(self.results)
        results = self.results[start:stop]
        self.results[start:stop] = [None] * len(results)

        if on_result is not None:
            for position, result in enumerate(results):
                try:
                    if not isinstance(result, KvcoreError):
                        on_result(result)
                except KvcoreError as error:
                    results[position] = error.with_traceback(None)  # its frames would keep the results in memory
                    if self.pending_count:
                        self.abort(error)
        return results


class _QueuedItem(msgspec.Struct, gc=False):
    """An item, its size, its caller, and its position among the items of that caller."""

    item: Any
    size_bytes: int
    caller: _Caller
    position: int


class Batcher(Generic[Item, Result]):
    """Passes the items of many concurrent callers to `call` together.

    * `call` returns results or errors in the order of its items. It may stop after the first items, and the other
      items then wait for the next call.
    * With `coalesce`, equal waiting items are sent once. An item never joins a call that is already running,
      because that call may have read its result before the item was asked for.
    * A caller that stops waiting never cancels a bulk call. Its items are left out of further calls.
    * Items keep their order.
    * `limits` bounds the calls and the waiting items. `item_size` returns the approximate size of an item in bytes.
    * With `traced`, `REQUEST_CONTEXT` has the traces of all requests during a bulk call.
    """

    def __init__(
        self,
        call: Callable[[Sequence[Item]], Awaitable[Sequence[Result | KvcoreError]]],
        name: str,
        limits: TierTuning,
        *,
        item_size: Callable[[Item], int],
        coalesce: bool = False,
        observe: Callable[[int], None] | None = None,
        traced: bool = False,
    ) -> None:
        self._call = call
        self._name = name
        self._limits = limits
        self._item_size = item_size
        self._coalesce = coalesce
        self._observe = observe
        self._traced = traced

        self._waiting: list[_QueuedItem] = []
        self._waiting_bytes = 0
        self._running: set[asyncio.Task[None]] = set()
        self._is_collecting = self._is_inline_running = False

    async def iter_results(
        self,
        items: Sequence[Item],
        deadline_at: float | None = None,
        on_result: Callable[[Result], None] | None = None,
        *,
        inline: bool = False,
    ) -> AsyncGenerator[Iterator[tuple[Item, Result | KvcoreError]], None]:
        """Yield the items with their results, in order, as soon as a bulk call has returned them.

        Instead of a result, an item can have the error of its bulk call, or `BatcherFullError` if too many items wait.

        Args:
            items: The items.
            deadline_at: A time of the event loop. Items that have no result by then get `UnavailableError`.
            on_result: Called with each result. If it raises a `KvcoreError`, that error becomes the result of this item
                and of all items that have no result yet.
            inline: If the batcher is idle, make the call at once, in this task. That saves a task and two iterations of
                the event loop. But the call does not wait for the items of other callers, and is cancelled with its
                caller. So use this only if the caller has collected its items itself, and the call changes nothing.
        """
        if not items:
            return

        caller = self._add(items, deadline_at, ())
        start = 0
        try:
            if inline and deadline_at is None and not (self._running or self._is_inline_running):
                await self._run_inline()
            else:
                self._schedule()

            # `start` is the first item that was not yielded yet. Wait for its result, and yield all that are ready.
            while start < len(items):
                while caller.results[start] is _PENDING and caller.error is None:
                    await caller.wait()
                results = caller.pop(start, on_result)
                yield zip(items[start:], results, strict=False)
                start += len(results)
        finally:
            caller.leave()

    async def many(
        self, items: Sequence[Item], deadline_at: float | None = None, requesters: Sequence[Requester] = ()
    ) -> list[Result | KvcoreError]:
        """Return the result or the error of each item: see `iter_results`.

        `requesters` has the client of each item. If a client leaves before its item is sent, the item gets an error.
        """
        caller = self._add(items, deadline_at, requesters)
        try:
            self._schedule()
            while caller.pending_count and caller.error is None:
                await caller.wait()
        finally:
            caller.leave()

        if caller.error is not None:
            raise caller.error
        return caller.results

    async def aclose(self) -> None:
        """Wait until all items have a result."""
        while self._running:
            await asyncio.wait(self._running)

    def _add(self, items: Sequence[Item], deadline_at: float | None, requesters: Sequence[Requester]) -> _Caller:
        """Put items on the waiting list, and return their caller. Items that do not fit get `BatcherFullError`."""
        caller = _Caller(len(items), deadline_at, requesters)
        sizes = list(map(self._item_size, items))
        # Each item gets its size, its caller and its position.
        added = list(map(_QueuedItem, items, sizes, itertools.repeat(caller), itertools.count()))
        self._waiting_bytes += sum(sizes)

        # Reject items from the end, until the others are within the limits.
        # The last item's own size does not count, so that an empty list takes an item of any size.
        rejected: list[_QueuedItem] = []
        while added and (
            len(self._waiting) + len(added) > self._limits.waiting
            or self._waiting_bytes - added[-1].size_bytes >= self._limits.waiting_bytes
        ):
            self._waiting_bytes -= added[-1].size_bytes
            rejected.append(added.pop())
        if rejected:
            _fail(rejected, BatcherFullError(f"too many requests wait for {self._name}: try again"))

        self._waiting += added
        return caller

    def _schedule(self) -> None:
        """Start the next bulk call if items wait and fewer than `in_flight` calls run."""
        if (
            self._waiting
            and not self._is_collecting
            and len(self._running) + self._is_inline_running < self._limits.in_flight
        ):
            self._is_collecting = True
            task = asyncio.create_task(self._run(), context=contextvars.Context())
            self._running.add(task)
            task.add_done_callback(self._on_call_end)

    def _on_call_end(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self._schedule()

    def _pop_batch(self) -> list[_QueuedItem]:
        """Take the items of the next bulk call from the list, and return the items whose callers still wait."""
        count = len(self._waiting)
        size_bytes = self._waiting_bytes
        if count > self._limits.batch or size_bytes > self._limits.batch_bytes:
            count = self._count_fitting()
            size_bytes = sum(queued.size_bytes for queued in self._waiting[:count])

        batch = []
        for queued in self._waiting[:count]:
            caller = queued.caller
            if caller.requesters and caller.requesters[queued.position].is_gone:
                _fail([queued], abandoned_error())
            elif caller.is_waiting:
                batch.append(queued)

        del self._waiting[:count]
        self._waiting_bytes -= size_bytes
        return batch

    def _count_fitting(self) -> int:
        """Return how many of the waiting items fit into one call."""
        distinct: set[Any] = set()
        total_bytes = 0
        for count, queued in enumerate(self._waiting):
            # Equal items count once if they are coalesced. Otherwise the position makes every item distinct.
            identity = queued.item if self._coalesce else count
            if identity not in distinct and queued.caller.is_waiting:
                total_bytes += queued.size_bytes
                # The first item always fits, whatever its size.
                if len(distinct) == self._limits.batch or (distinct and total_bytes > self._limits.batch_bytes):
                    return count
                distinct.add(identity)
        return len(self._waiting)

    async def _run(self) -> None:
        """Make a bulk call with the items that wait."""
        # Wait for more items only if several callers are arriving. A single item means that the node is idle. If the
        # last caller has brought several items, it has already collected them itself.
        waiting = self._waiting
        limits = self._limits
        if len(waiting) > 1 and self._waiting_bytes <= limits.batch_bytes and waiting[-1].position == 0:
            await linger(waiting, limits.batch)

        batch = self._pop_batch()
        self._is_collecting = False
        if self._traced:
            REQUEST_CONTEXT.set(merge_contexts(queued.caller.context for queued in batch))
        await self._send(batch)

    async def _run_inline(self) -> None:
        self._is_inline_running = True
        try:
            await self._send(self._pop_batch())
        finally:
            self._is_inline_running = False
            self._schedule()

    async def _send(self, batch: list[_QueuedItem]) -> None:
        """Make a bulk call, and give the results to the callers."""
        # Items that did not fit into this batch may start another call meanwhile.
        self._schedule()
        if not batch:
            return

        items = [queued.item for queued in batch]
        if self._coalesce:
            items = list(dict.fromkeys(items))
        if self._observe is not None:
            self._observe(len(items))

        try:
            results = await self._call(items)
            if not 0 < len(results) <= len(items):
                raise BackendError(f"{self._name} returned {len(results)} results for {len(items)} items")
        except BaseException as error:  # the callers get it
            _fail(batch, error)
            if not isinstance(error, Exception):
                raise
            return

        # Either equal items were sent once and must share a result, or the call has stopped early.
        if len(results) < len(batch):
            batch, results = self._requeue_unfinished(batch, items, results)
        for count, caller in enumerate(_set_results(batch, results), 1):
            caller.wake()
            if count % _WAKE_BATCH_SIZE == 0:
                await asyncio.sleep(0)  # let other tasks run

    def _requeue_unfinished(
        self, batch: list[_QueuedItem], items: list[Item], results: Sequence[Result | KvcoreError]
    ) -> tuple[list[_QueuedItem], Sequence[Result | KvcoreError]]:
        """Return the items that have a result, and their results. Put the others back at the front of the list."""
        if self._coalesce:
            # `items` is what was sent. It has each item once, whereas `batch` has it once for each time it was added.
            by_item = dict(zip(items, results, strict=False))
            remaining = [queued for queued in batch if queued.item not in by_item]
            batch = [queued for queued in batch if queued.item in by_item]
            results = [by_item[queued.item] for queued in batch]
        else:
            remaining = batch[len(results) :]
            batch = batch[: len(results)]

        self._waiting[:0] = remaining
        self._waiting_bytes += sum(queued.size_bytes for queued in remaining)
        return batch, results


def _set_results(batch: list[_QueuedItem], results: Sequence[Any]) -> list[_Caller]:
    """Give each result to its caller. Return the callers."""
    callers: dict[_Caller, None] = {}
    for queued, result in zip(batch, results, strict=True):
        caller = queued.caller
        if caller.is_waiting:
            caller.results[queued.position] = result
            caller.pending_count -= 1
            callers[caller] = None
    return list(callers)


def _fail(batch: list[_QueuedItem], error: BaseException) -> None:
    """Make a `KvcoreError` the result of each item. Raise any other exception in the callers."""
    for caller in _set_results(batch, [_copy_error(error) for _ in batch]):
        if not isinstance(error, KvcoreError):
            caller.error = _copy_error(error)
        caller.wake()


def _copy_error(error: BaseException) -> BaseException:
    """Return a copy of an error if possible. Callers must not share one, since each `raise` adds to its traceback."""
    try:
        return copy.copy(error)
    except Exception:  # noqa: BLE001 - copying runs the error's constructor, which can raise anything
        return error
