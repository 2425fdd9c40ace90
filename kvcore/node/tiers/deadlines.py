"""Deadlines that share one timer, because setting and cancelling a timer costs more than a fast call itself."""

import asyncio
import math
from contextvars import Context
from typing import Any, Protocol

import msgspec


def describe_request_deadline(kind: str) -> str:
    """Return the deadline of a request as text for an error, with the setting that helps if this tier is slow."""
    return (
        f"the deadline of the request: raise {kind}.deadline_s, or limits.read_deadline_s and limits.write_deadline_s"
        " if you have set them"
    )


class Expirable(Protocol):
    """Something that has a deadline."""

    def expire(self) -> None:
        """React to the end of the deadline."""


class Deadlines(dict[Expirable, float]):
    """The objects that wait for their deadlines, each with a time of the event loop. `pop` takes a deadline back."""

    def __init__(self) -> None:
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def add(self, waiter: Expirable, deadline_at: float) -> None:
        """Call `waiter.expire` at this time."""
        self[waiter] = deadline_at
        if deadline_at < self._timer_at:
            self._set_timer(deadline_at)

    def _set_timer(self, due_at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()

        self._timer_at = due_at
        # Use an empty context, because the timer would otherwise keep the current request in memory.
        self._timer = asyncio.get_running_loop().call_at(due_at, self._expire_due, context=Context())

    def _expire_due(self) -> None:
        now_s = max(self._timer_at, asyncio.get_running_loop().time())  # a timer can fire a little early
        self._timer_at = math.inf

        for waiter in [waiter for waiter, deadline_at in self.items() if deadline_at <= now_s]:
            del self[waiter]
            waiter.expire()

        if self:
            self._set_timer(min(self.values()))


class Timeout(msgspec.Struct, eq=False):
    """Cancels a `with` block after `timeout_s` and raises `TimeoutError`, as `asyncio.timeout` does."""

    deadlines: Deadlines
    timeout_s: float
    task: Any = None
    earlier_cancellations: int = 0
    has_expired: bool = False

    def __enter__(self) -> None:
        loop = asyncio.get_running_loop()
        self.task = asyncio.current_task(loop)
        self.earlier_cancellations = self.task.cancelling()
        self.deadlines.add(self, loop.time() + self.timeout_s)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if not self.has_expired:
            del self.deadlines[self]
            return

        has_other_cancellation = self.task.uncancel() > self.earlier_cancellations
        if isinstance(error, asyncio.CancelledError) and not has_other_cancellation:
            raise TimeoutError from error

    def expire(self) -> None:
        """Cancel the block."""
        self.has_expired = True
        self.task.cancel()
