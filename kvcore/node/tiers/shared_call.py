"""A call whose result any number of callers share."""

import asyncio
import contextvars
import math
from collections.abc import Awaitable, Callable
from typing import Final

from kvcore.errors import UnavailableError, copy_error

_WAIT_S: Final = 0.5
"""How long `latest` waits for a call if the previous result is recent."""
_MAX_WAIT_S: Final = 3.0
"""How long `latest` waits for a call otherwise."""
_RECENT_S: Final = 5.0
"""A result counts as recent until it is this much older than the interval that the caller asks for."""


class SharedCall[T]:
    """Runs a call on demand, one at a time. The methods differ in how old a result may be.

    A caller that stops waiting does not cancel the call, because a cancellation can make a backend drop connections
    that requests use.

    Attributes:
        last: The result of the last successful call of `recent` or `latest`, however old, or None.
        last_at: When that call ended, by the clock of the event loop.
    """

    def __init__(self, call: Callable[[], Awaitable[T]]) -> None:
        self._call = call
        self._now_s = asyncio.get_running_loop().time
        self._task: asyncio.Task[T | UnavailableError] | None = None
        self._has_begun = False
        self._started_at = self._ended_at = self.last_at = -math.inf
        self._error: UnavailableError | None = None
        self.last: T | None = None

    async def fresh(self, *, slow_s: float = math.inf) -> T:
        """Return the result of a call that begins after now, or raise its error. The result is not kept.

        If a call is running, and takes more than `slow_s` in all, use its result instead of waiting for two slow calls.
        """
        # A call that has already begun may have read old data, so let it end. The first waiter to wake up then starts
        # the next call, and the others join that call.
        earlier = self._task
        if earlier is not None and self._has_begun:
            started_at = self._started_at
            was_running = not earlier.done()
            await asyncio.wait([earlier])
            if self._task is earlier:
                self._task = None
            if was_running and self._now_s() - started_at > slow_s:
                return _unwrap(await _wait_for_result(earlier))

        task = self._task or self._start(keep=False)
        result = await _wait_for_result(task)
        if self._task is task:
            self._task = None  # free the result, which may be large
        return _unwrap(result)

    async def recent(self, interval_s: float) -> T:
        """Return the result of the last call, or raise its error.

        Make a new call first, unless the last call is still running or began less than `interval_s` ago.
        """
        return _unwrap(await _wait_for_result(self._join(interval_s)))

    async def latest(self, interval_s: float) -> T | UnavailableError:
        """Like `recent`, but return the previous result if the call is slow. An error is returned, not raised."""
        task = self._join(interval_s)
        if not task.done():
            wait_s = _WAIT_S if self._is_recent(interval_s) else _MAX_WAIT_S
            await asyncio.wait([task], timeout=max(0, self._started_at + wait_s - self._now_s()))

        result = self._error or self.last
        if self._is_recent(interval_s) and result is not None:
            return result
        return UnavailableError(f"no response within {_MAX_WAIT_S:g} s")

    async def aclose(self) -> None:
        """Cancel the call in progress."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _join(self, interval_s: float) -> asyncio.Task[T | UnavailableError]:
        if self._task is None or (self._task.done() and self._now_s() - self._started_at >= interval_s):
            return self._start(keep=True)
        return self._task

    def _start(self, *, keep: bool) -> asyncio.Task[T | UnavailableError]:
        self._started_at = self._now_s()
        self._has_begun = False
        # The call serves many requests, so it must not inherit the trace of the first request.
        self._task = asyncio.create_task(self._run(keep=keep), context=contextvars.Context())
        return self._task

    def _is_recent(self, interval_s: float) -> bool:
        return self._now_s() - self._ended_at < interval_s + _RECENT_S

    async def _run(self, *, keep: bool) -> T | UnavailableError:
        """Make the call, and return its result or its `UnavailableError`. With `keep`, save the result in `last`."""
        self._has_begun = True
        try:
            result = await self._call()
        except UnavailableError as error:
            self._error = error
            self._ended_at = self._now_s()
            return error

        if keep:
            self.last = result
            self._error = None
            self.last_at = self._ended_at = self._now_s()
        return result


async def _wait_for_result[T](task: asyncio.Task[T | UnavailableError]) -> T | UnavailableError:
    """Wait for a call without cancelling it. If `aclose` cancels the call, its callers get an error."""
    await asyncio.wait([task])
    if task.cancelled():
        return UnavailableError("the node is stopping: try again", outcome="not-applied")
    return task.result()


def _unwrap[T](result: T | UnavailableError) -> T:
    if isinstance(result, UnavailableError):
        raise copy_error(result)  # each `raise` adds to the traceback of an error
    return result
