"""Sending the attempts of many threads or tasks over a limited number of connections."""

import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from time import monotonic
from typing import Final, Protocol
lazy import asyncio

from kvcore.client._calls.responses import ReceivedResponse
from kvcore.client._calls.retry import SEND_ALONE, Attempt, Call
from kvcore.client._endpoint.endpoint import RESPONSE_TIMED_OUT, Endpoint
from kvcore.client._transport.request_queue import Group, RequestQueue, Waiter
from kvcore.errors import KvcoreError, UnavailableError, unwrap

_MAX_JOINABLE_IN_THREADS: Final = 8
"""The most requests in progress for one kind of joinable call. Further threads wait, and then share a batch.

A lower number would join more calls, but a few slow calls would then delay all others.
"""
_MAX_JOINABLE_IN_TASKS: Final = 32
"""The same limit for tasks. 32 full batches stay below the 10,000 operations that may wait in a node."""
_DEADLINE_TOLERANCE_S: Final = 0.05
_INTERRUPTED: Final = "the request was interrupted"
_get_deadline: Final = attrgetter("deadline_at")
_YOUR_TURN_TO_SEND: Final = object()
"""Wakes a caller that must send the request of its group."""


class Transport(Protocol):
    """Sends a request once, or raises `UnavailableError`."""

    def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse: ...

    def close(self) -> None: ...


class AsyncTransport(Protocol):
    """A `Transport` for one event loop."""

    async def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse: ...

    async def close(self) -> None: ...


class _ThreadFuture:
    """The part of `asyncio.Future` that a waiting thread needs. `concurrent.futures.Future` takes ten times as long."""

    __slots__ = ("_is_done", "lock", "result")

    def __init__(self) -> None:
        self._is_done = False
        self.result: object = None
        self.lock = threading.Lock()
        self.lock.acquire()

    def done(self) -> bool:
        return self._is_done

    def set_result(self, result: object) -> None:
        self.result = result
        self._is_done = True
        self.lock.release()


class Dispatcher:
    """Sends the attempts of the threads of one process. One thread of each group sends its request."""

    def __init__(self, endpoint: Endpoint, transport: Transport, max_connections: int) -> None:
        self._endpoint = endpoint
        self.transport = transport
        self._queue = RequestQueue(max_connections, _MAX_JOINABLE_IN_THREADS)
        self._lock = threading.RLock()  # reentrant, because a signal handler or a finalizer may use the client too
        self._waiters: dict[int, Waiter] = {}

    def send(self, attempt: Attempt) -> object:
        """Return the reply to an attempt, as `Steps` describes it.

        Raises:
            KvcoreError: there is no response, or the operation has failed in its batch.
        """
        # A long poll bypasses the queue, because it does not count towards `max_connections`.
        if attempt.call.is_long_poll:
            return self.transport.send(attempt.call, attempt.timeout_s, attempt.deadline_s)

        thread = threading.get_ident()
        future = _ThreadFuture()
        if thread in self._waiters:  # an exception from a signal handler has interrupted an earlier `_leave`
            self._leave(thread)

        try:
            with self._lock:
                waiter = self._waiters[thread] = Waiter(attempt, monotonic() + attempt.deadline_s, future)
                self._queue.add(waiter)
                self._start_requests()

            # The lock of the future is released when the future gets its result.
            is_woken = future.done() or future.lock.acquire(timeout=attempt.deadline_s)
            if not is_woken:
                with self._lock:
                    _expire(waiter, self._endpoint)

            return unwrap(self._send_group(waiter) if future.result is _YOUR_TURN_TO_SEND else future.result)
        finally:
            self._leave(thread)

    def _send_group(self, sender: Waiter) -> object:
        """Send the request of the sender's group, wake the other threads, and return the sender's own reply."""
        group = sender.group
        if group is None or len(group.waiters) == 1:
            return self.transport.send(sender.attempt.call, *sender.get_limits(monotonic()))

        reply: ReceivedResponse | KvcoreError
        try:
            reply = self.transport.send(group.build_batch(), *sender.get_limits(monotonic()))
        except KvcoreError as error:
            reply = error

        replies = group.split_reply(reply)
        with self._lock:
            self._queue.adapt(group, reply)
            _wake(group, replies)
        return replies[group.waiters.index(sender)]

    def _start_requests(self) -> None:
        while self._queue and (group := self._queue.take()):
            # The sending thread cannot return before the response arrives, so choose the one with the last deadline.
            sender = max(group.waiters, key=_get_deadline)
            sender.future.set_result(_YOUR_TURN_TO_SEND)
            group.has_sender = True

    def _leave(self, thread: int) -> None:
        """Remove the waiter of a thread, however its call has ended, and start the requests that can now be sent."""
        with self._lock:
            waiter = self._waiters.get(thread)
            if waiter is None:
                return
            # A future that is done tells the queue and the sender to skip this waiter.
            if not waiter.future.done():
                waiter.future.set_result(self._endpoint.response_error(_INTERRUPTED))

            # The request ends when its sender leaves, so wake the threads that still wait for it. The same applies if
            # the group has no sender, because an exception from a signal handler has interrupted `_start_requests`.
            if waiter.group and (waiter.future.result is _YOUR_TURN_TO_SEND or not waiter.group.has_sender):
                _fail(waiter.group, self._endpoint)
                self._queue.release(waiter.group)
            elif waiter.group and not waiter.group.has_reply:
                # The request goes on for the other threads, and may still apply this thread's write.
                self._queue.abandon(waiter, waiter.group)

            self._start_requests()
            del self._waiters[thread]
            waiter.group = None  # a cycle would keep the request until the garbage collector runs


class AsyncDispatcher:
    """Sends the attempts of the tasks of one event loop. It joins the calls that start in the same turn of the loop."""

    def __init__(self, endpoint: Endpoint, transport: AsyncTransport, max_connections: int) -> None:
        self._endpoint = endpoint
        self.transport = transport
        self._queue = RequestQueue(max_connections, _MAX_JOINABLE_IN_TASKS)
        self._loop = asyncio.get_running_loop()
        self._new_waiters: list[Waiter] = []
        self._is_start_scheduled = False
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        """End the background tasks, and close the transport."""
        cancelled_tasks = [task for task in self._tasks if task.cancel()]
        if cancelled_tasks:
            await asyncio.wait(cancelled_tasks)
        await self.transport.close()

    def start_task(self, work: Callable[[], Awaitable[None]], *, name: str) -> None:
        """Run a function in the background, until it returns or the client is closed."""

        async def run() -> None:
            with suppress(RuntimeError):  # another event loop has closed the client
                await work()

        task = self._loop.create_task(run(), name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def send(self, attempt: Attempt) -> object:
        """Return the reply to an attempt. See `Dispatcher.send`."""
        # A long poll bypasses the queue, because it does not count towards `max_connections`.
        if attempt.call.is_long_poll:
            return await self.transport.send(attempt.call, attempt.timeout_s, attempt.deadline_s)

        waiter = Waiter(attempt, monotonic() + attempt.deadline_s, self._loop.create_future())
        self._queue.add(waiter)
        self._new_waiters.append(waiter)
        if not self._is_start_scheduled:
            self._schedule_start()

        try:
            reply = await waiter.future
            if reply is _YOUR_TURN_TO_SEND:
                return await self.transport.send(attempt.call, *waiter.get_limits(monotonic()))
            return unwrap(reply)
        finally:
            if waiter.timer is not None:
                waiter.timer.cancel()

            group = waiter.group
            if group:
                waiter.group = None  # a cycle would keep the value until the garbage collector runs
                # The last caller to leave ends the request. If a caller leaves before the reply, the request goes on
                # for the others, and may still apply that caller's write.
                group.callers_waiting -= 1
                if not group.callers_waiting:
                    self._end_request(group)
                elif not group.has_reply:
                    self._queue.abandon(waiter, group)

    def _schedule_start(self) -> None:
        self._loop.call_soon(self._start_requests)
        self._is_start_scheduled = True

    def _start_requests(self) -> None:
        """Start all requests that the limits allow, and make sure that each new call ends by its deadline."""
        self._is_start_scheduled = False
        while group := self._queue.take():
            if len(group.waiters) == 1:
                group.waiters[0].future.set_result(_YOUR_TURN_TO_SEND)
            else:  # in a task of its own, so that cancelling one caller does not affect the others
                latest_waiter = max(group.waiters, key=_get_deadline)
                group.deadline_at = latest_waiter.deadline_at
                group.task = self._loop.create_task(self._send_batch(group, latest_waiter), name="kvcore-batch")
                group.task.add_done_callback(partial(self._fail_remaining, group))

        new_waiters, self._new_waiters = self._new_waiters, []
        for waiter in new_waiters:
            # A timer would take a third of the CPU time of a joined call. Most calls need none, because their request
            # times out no later than they do.
            needs_timer = (
                waiter.group is None  # the call still waits for a connection
                or waiter.attempt.deadline_s <= waiter.attempt.timeout_s
                # The batch runs until the later deadline of another call.
                or waiter.deadline_at + _DEADLINE_TOLERANCE_S < waiter.group.deadline_at
            )
            if needs_timer and not waiter.future.done():
                delay_s = waiter.deadline_at - monotonic()
                waiter.timer = self._loop.call_later(delay_s, _expire, waiter, self._endpoint)

    async def _send_batch(self, group: Group, last: Waiter) -> None:
        reply: ReceivedResponse | KvcoreError
        try:
            reply = await self.transport.send(group.build_batch(), *last.get_limits(monotonic()))
        except KvcoreError as error:
            reply = error

        self._queue.adapt(group, reply)
        _wake(group, group.split_reply(reply))

    def _fail_remaining(self, group: Group, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            _fail(group, self._endpoint)
        elif task.exception():
            _fail(group, self._endpoint, f" by {task.exception()!r}")

    def _end_request(self, group: Group) -> None:
        if group.task is not None:
            group.task.cancel()
        self._queue.release(group)
        if self._queue and not self._is_start_scheduled:
            self._schedule_start()


def _wake(group: Group, replies: list[object]) -> None:
    for waiter, reply in zip(group.waiters, replies, strict=True):
        if not waiter.future.done():
            waiter.future.set_result(reply)


def _fail(group: Group, endpoint: Endpoint, cause: str = "") -> None:
    """Wake the callers of an interrupted request. A read is sent again alone, and a write has an unknown outcome."""
    for waiter in group.waiters:
        if not waiter.future.done():
            join = waiter.attempt.call.join
            is_joined_read = join is not None and join.kind == "read"
            waiter.future.set_result(SEND_ALONE if is_joined_read else endpoint.response_error(_INTERRUPTED + cause))


def _expire(waiter: Waiter, endpoint: Endpoint) -> None:
    """Wake a caller whose deadline has passed. If the caller has no group yet, nothing was sent."""
    if waiter.future.done():
        return
    if waiter.group is None:
        message = f"{endpoint.url}: all connections of the client were busy until the deadline"
        waiter.future.set_result(UnavailableError(message, outcome="not-applied", retry_after_s=0))
    else:
        waiter.future.set_result(endpoint.response_error(RESPONSE_TIMED_OUT))
