"""Combines concurrent calls into bulk calls.

A fixed number of bulk calls can run at once. Meanwhile, new items wait in a list. When a call returns, the next call
takes all waiting items, up to a limit. There is no timer. So an idle node adds only a few microseconds to a call, and a
busy node makes large batches.
"""

import asyncio
import copy
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence, Sized
from contextvars import Context
from dataclasses import dataclass, field
from itertools import repeat, takewhile
from operator import attrgetter
from typing import Any, Final

import msgspec

from kvcore.backends.tracer import REQUEST_CONTEXT, RequestContext, merge_contexts
from kvcore.errors import BackendError, KvcoreError, OverloadedError, UnavailableError, without_frames
from kvcore.node.requester import abandoned_error
from kvcore.node.tiers.bisection import BulkCall, FailedCall, Recover, bisect, split_on_bug
from kvcore.node.tiers.deadlines import Deadlines, describe_request_deadline
from kvcore.node.tuning import TierTuning

_MAX_LINGER_ITERATIONS: Final = 16
"""For how many iterations of the event loop, at most, a batch waits for more items."""
_WAKE_BATCH_SIZE: Final = 100
"""How many waiters to wake at once. Waking thousands would delay all other tasks by milliseconds."""
_PENDING: Final[Any] = object()
_get_argument: Final = attrgetter("argument")
_get_item_and_reply: Final = attrgetter("item", "reply")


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


class _Ticket(msgspec.Struct, eq=False, gc=False):
    """The place of an item in the waiting list. `argument` is what the bulk call gets for the item."""

    item: Any
    argument: Any
    size_bytes: int
    waiter: _WaitingTask
    reply: Any = _PENDING


@dataclass(slots=True, eq=False)
class _WaitingTask:
    """A task that waits for the replies to its tickets. `crash` is an unexpected exception, which the task raises."""

    context: RequestContext
    pending_count: int
    timeout_message: str
    wakeup: asyncio.Future[None] | None = None
    tickets: list[_Ticket] = field(init=False)
    is_waiting: bool = True
    crash: BaseException | None = None

    def wake(self) -> None:
        """Let the task look at its tickets."""
        if self.wakeup is not None and not self.wakeup.done():
            self.wakeup.set_result(None)

    def expire(self) -> None:
        """Give up the pending tickets, because the deadline has passed."""
        self.abort(UnavailableError(self.timeout_message))

    def abort(self, error: KvcoreError) -> None:
        """Make an error the reply to every pending ticket, and ignore later replies."""
        _fail([ticket for ticket in self.tickets if ticket.reply is _PENDING], error)
        self.is_waiting = False

    def pop_replies(self, check_reply: Callable[[Any], None] | None) -> list[tuple[Any, Any]]:
        """Remove the tickets before the first pending ticket, and return their items and replies."""
        if self.crash is not None:
            raise self.crash

        ready = self.tickets
        if self.pending_count:
            ready = list(takewhile(lambda ticket: ticket.reply is not _PENDING, ready))
        self.tickets = self.tickets[len(ready) :]

        if check_reply is not None:
            for ticket in ready:
                try:
                    if not isinstance(ticket.reply, KvcoreError):
                        check_reply(ticket.reply)
                except KvcoreError as error:
                    ticket.reply = without_frames(error)
                    if self.pending_count:
                        self.abort(error)
        return list(map(_get_item_and_reply, ready))


class Batcher[ItemT, Reply]:
    """Passes the items of many tasks, the *waiters*, to `call` together, in their order and in a task of its own.

    A waiter that leaves never cancels a bulk call. Its items are left out of further calls.

    Args:
        call: Returns a reply or an error for each argument. It may stop after the first arguments, and the others then
            wait for the next call.
        name: The backend, for error messages.
        limits: Bounds the calls and the waiting items.
        kind: The tier whose deadline an error recommends to raise.
        size_of: Returns the approximate size of an argument in bytes.
        argument_of: Returns what `call` gets for an item. By default, `call` gets the item itself.
        recover: Decides what happens after `call` has raised a `KvcoreError`.
        coalesce: Send equal arguments once. An item never joins a call that is already running, because that call may
            have read its reply before the item was asked for.
        drops_abandoned: Each item has a `requester`. If that client leaves, the item gets an error and is not sent.
        observe: Gets the number of arguments of each call.
        traced: During a call, `REQUEST_CONTEXT` has the traces of all its requests.
    """

    def __init__(
        self,
        call: BulkCall[Any, Reply | KvcoreError],
        name: str,
        limits: TierTuning,
        *,
        kind: str = "store",
        size_of: Callable[[Any], int],
        argument_of: Callable[[ItemT], object] | None = None,
        recover: Recover[Any, Reply | KvcoreError] = split_on_bug,
        coalesce: bool = False,
        drops_abandoned: bool = False,
        observe: Callable[[int], None] = lambda count: None,
        traced: bool = False,
    ) -> None:
        self._call = call
        self._name = name
        self._timeout_message = f"{name} did not respond within {describe_request_deadline(kind)}"
        self._limits = limits
        self._size_of = size_of
        self._argument_of = argument_of
        self._recover = recover
        self._coalesce = coalesce
        self._drops_abandoned = drops_abandoned
        self._observe = observe
        self._traced = traced

        self._waiting: list[_Ticket] = []
        self._waiting_bytes = 0
        self._deadlines = Deadlines()
        self._tasks: set[asyncio.Task[None]] = set()
        self._collecting_task: asyncio.Task[None] | None = None
        self._running_calls = 0

    async def send(
        self, items: Sequence[ItemT], deadline_at: float | None = None
    ) -> list[tuple[ItemT, Reply | KvcoreError]]:
        """Return the items in order, each with its reply.

        The reply is `BatcherFullError` if too many items wait, and `UnavailableError` if there is no reply by
        `deadline_at`, which is a time of the event loop.
        """
        waiter = self._enter(items, deadline_at)
        try:
            self._start_call()
            while waiter.pending_count and waiter.crash is None:
                waiter.wakeup = asyncio.Future()
                await waiter.wakeup

            if waiter.crash is not None:
                raise waiter.crash
            return list(map(_get_item_and_reply, waiter.tickets))
        finally:
            self._leave(waiter)

    async def stream(
        self,
        items: Sequence[ItemT],
        deadline_at: float | None = None,
        check_reply: Callable[[Reply], None] | None = None,
        *,
        inline: bool = False,
    ) -> AsyncGenerator[list[tuple[ItemT, Reply | KvcoreError]]]:
        """Like `send`, but yield the replies after each bulk call, so that large values do not pile up.

        Args:
            items: The items.
            deadline_at: As in `send`.
            check_reply: Gets each reply. If it raises a `KvcoreError`, that error becomes the reply to this item and to
                all items that have no reply yet.
            inline: If the batcher is idle, make the call at once, in this task. That saves a task and two iterations of
                the event loop. But the call does not wait for the items of other waiters, and is cancelled with its
                waiter. So use this only if the waiter has collected its items itself, and the call changes nothing.
        """
        waiter = self._enter(items, deadline_at)
        try:
            if inline and deadline_at is None and not (self._tasks or self._running_calls):
                await self._make_call(self._pop_batch())
            else:
                self._start_call()

            while waiter.tickets:
                while waiter.tickets[0].reply is _PENDING and waiter.crash is None:
                    waiter.wakeup = asyncio.Future()
                    await waiter.wakeup
                yield waiter.pop_replies(check_reply)
        finally:
            self._leave(waiter)

    async def call_now(self, arguments: Sequence[Any]) -> Sequence[Reply | KvcoreError]:
        """Make a bulk call in this task, without the waiting list. If the call fails, let `recover` decide."""
        self._observe(len(arguments))
        try:
            return await self._call(arguments)
        except KvcoreError as error:
            return await bisect(self._call, FailedCall(arguments, error), self._recover)

    async def aclose(self) -> None:
        """Wait until all items have a reply."""
        while self._tasks:
            done, _ = await asyncio.wait(self._tasks)
            self._tasks -= done

    # --- in the task of a waiter --------------------------------------------------------------------------------------

    def _enter(self, items: Sequence[ItemT], deadline_at: float | None) -> _WaitingTask:
        """Put items on the waiting list, and return their waiter. Items that do not fit get `BatcherFullError`."""
        arguments = items if self._argument_of is None else list(map(self._argument_of, items))
        sizes = list(map(self._size_of, arguments))
        waiter = _WaitingTask(REQUEST_CONTEXT.get(), len(items), self._timeout_message)
        waiter.tickets = list(map(_Ticket, items, arguments, sizes, repeat(waiter)))
        if deadline_at is not None:
            self._deadlines.add(waiter, deadline_at)

        self._waiting += waiter.tickets
        self._waiting_bytes += sum(sizes)

        for ticket in reversed(waiter.tickets):
            # A ticket's own size does not count, so that an empty list takes an item of any size.
            earlier_bytes = self._waiting_bytes - ticket.size_bytes
            if len(self._waiting) <= self._limits.waiting and earlier_bytes < self._limits.waiting_bytes:
                break
            self._waiting_bytes = earlier_bytes
            _fail([self._waiting.pop()], BatcherFullError(f"too many requests wait for {self._name}: try again"))

        return waiter

    def _leave(self, waiter: _WaitingTask) -> None:
        if waiter.pending_count or not waiter.is_waiting:
            # The tickets may stay on the list until a slow call ends, but the memory budget no longer counts the items.
            for ticket in waiter.tickets:
                ticket.item = ticket.argument = None

        waiter.is_waiting = False
        waiter.tickets.clear()  # they refer to the waiter, and the garbage collector cannot see that cycle
        self._deadlines.pop(waiter, None)

    def _start_call(self) -> None:
        """Start the next bulk call if items wait and fewer than `in_flight` calls run."""
        if self._waiting and self._collecting_task is None and self._running_calls < self._limits.in_flight:
            self._collecting_task = asyncio.get_running_loop().create_task(self._collect_and_call(), context=Context())
            self._tasks.add(self._collecting_task)

    # --- in the task of a bulk call -----------------------------------------------------------------------------------

    async def _collect_and_call(self) -> None:
        task = self._collecting_task
        try:
            # A single item means that the node is idle, and a waiter with several items has collected them itself.
            waiting = self._waiting
            are_waiters_arriving = len(waiting) > 1 and waiting[-1].waiter is not waiting[-2].waiter
            if are_waiters_arriving and self._waiting_bytes <= self._limits.batch_bytes:
                await linger(waiting, self._limits.batch)

            batch = self._pop_batch()
            self._collecting_task = None
            if self._traced:
                REQUEST_CONTEXT.set(merge_contexts(ticket.waiter.context for ticket in batch))
            await self._make_call(batch)
        finally:
            self._tasks.discard(task)

    def _pop_batch(self) -> list[_Ticket]:
        """Take the tickets of the next bulk call from the list, and return those whose waiters have not left."""
        count = len(self._waiting)
        size_bytes = self._waiting_bytes
        if count > self._limits.batch or size_bytes > self._limits.batch_bytes:
            count = self._count_fitting()
            size_bytes = sum(ticket.size_bytes for ticket in self._waiting[:count])

        batch = []
        for ticket in self._waiting[:count]:
            if not ticket.waiter.is_waiting:
                continue
            if self._drops_abandoned and ticket.item.requester.is_gone:
                _fail([ticket], abandoned_error())
            else:
                batch.append(ticket)

        del self._waiting[:count]
        self._waiting_bytes -= size_bytes
        return batch

    def _count_fitting(self) -> int:
        """Return how many of the waiting tickets fit into one call. The first ticket fits whatever its size."""
        distinct: set[Any] = set()
        total_bytes = 0
        for count, ticket in enumerate(self._waiting):
            identity = ticket.argument if self._coalesce else ticket
            if identity not in distinct and ticket.waiter.is_waiting:
                total_bytes += ticket.size_bytes
                if len(distinct) == self._limits.batch or (distinct and total_bytes > self._limits.batch_bytes):
                    return count
                distinct.add(identity)
        return len(self._waiting)

    async def _make_call(self, batch: list[_Ticket]) -> None:
        """Make a bulk call, and give the replies to the waiters."""
        arguments = list(map(_get_argument, batch))
        if self._coalesce:
            arguments = list(dict.fromkeys(arguments))

        self._running_calls += 1
        try:
            self._start_call()  # for the tickets that did not fit into this batch
            if not batch:
                return

            replies = await self.call_now(arguments)
            if not 0 < len(replies) <= len(arguments):
                raise BackendError(f"{self._name} returned {len(replies)} results for {len(arguments)} items")
        except BaseException as error:  # the waiters get it
            _fail(batch, error)
            if not isinstance(error, Exception):
                raise
        else:
            if len(replies) < len(batch):
                batch, replies = self._match_replies(batch, arguments, replies)

            for count, waiter in enumerate(_set_replies(batch, replies), 1):
                waiter.wake()
                if count % _WAKE_BATCH_SIZE == 0:
                    await asyncio.sleep(0)  # let other tasks run
        finally:
            self._running_calls -= 1
            self._start_call()

    def _match_replies(
        self, batch: list[_Ticket], arguments: list[Any], replies: Sequence[Reply | KvcoreError]
    ) -> tuple[list[_Ticket], Sequence[Reply | KvcoreError]]:
        """Return the tickets that have a reply, and their replies. Put the others back at the front of the list."""
        if self._coalesce:
            by_argument = dict(zip(arguments, replies, strict=False))
            unanswered = [ticket for ticket in batch if ticket.argument not in by_argument]
            batch = [ticket for ticket in batch if ticket.argument in by_argument]
            replies = [by_argument[ticket.argument] for ticket in batch]
        else:
            unanswered = batch[len(replies) :]
            batch = batch[: len(replies)]

        self._waiting[:0] = unanswered
        self._waiting_bytes += sum(ticket.size_bytes for ticket in unanswered)
        return batch, replies


def _set_replies(batch: list[_Ticket], replies: Sequence[Any]) -> Iterable[_WaitingTask]:
    """Give each ticket its reply. Return the waiters that have got replies."""
    waiters: dict[_WaitingTask, None] = {}
    for ticket, reply in zip(batch, replies):  # noqa: B905 - the lengths were checked, and a keyword is slow
        waiter = ticket.waiter
        if waiter.is_waiting:
            ticket.reply = reply
            waiter.pending_count -= 1
            waiters[waiter] = None
    return waiters


def _fail(batch: list[_Ticket], error: BaseException) -> None:
    """Make a `KvcoreError` the reply to each ticket. Raise any other exception in the waiters."""
    for waiter in _set_replies(batch, [_copy_error(error) for _ in batch]):
        if not isinstance(error, KvcoreError):
            waiter.crash = _copy_error(error)
        waiter.wake()


def _copy_error(error: BaseException) -> BaseException:
    """Return a copy of an error if possible. Waiters must not share one, since each `raise` adds to its traceback."""
    try:
        return copy.copy(error)
    except Exception:  # noqa: BLE001 - copying runs the error's constructor, which can raise anything
        return error
