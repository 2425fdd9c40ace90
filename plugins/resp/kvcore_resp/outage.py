"""Turns a short outage of the store into a pause, because Redis clients do not repeat a command after an error."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from kvcore.plugin import (
    BackendError,
    ClockSkewError,
    DamagedStoreError,
    DiskFullError,
    KvcoreError,
    OverloadedError,
    RateLimitedError,
    Requester,
    UnavailableError,
)

_DEFAULT_WAIT_S: Final = 10.0
_DEFAULT_FAILOVER_WAIT_S: Final = 20.0
"""The loss of a machine pauses transactions for up to 15 s."""
_QUIET_S: Final = 5.0
"""An outage has ended once no call has failed for this time."""
_MIN_DELAY_S: Final = 0.05
_MAX_DELAY_S: Final = 0.5
_MARGIN_S: Final = 0.01
"""The last attempt is due this long before the wait ends, because a timer is never quite on time."""
_OTHER_CAUSES: Final = (
    BackendError,
    ClockSkewError,
    DamagedStoreError,
    DiskFullError,
    OverloadedError,
    RateLimitedError,
)


def is_outage(result: object) -> bool:
    """Return True if the result of a call says that the store is unavailable."""
    return isinstance(result, UnavailableError) and not isinstance(result, _OTHER_CAUSES)


class PausingRequester(Requester, eq=False, gc=False):
    """A client whose commands can wait.

    Attributes:
        first_failed_at: When its current command first failed, by the clock of the event loop, or else None.
        read_on: Makes the connection read on, so that the node would see a close. It returns False if that is not
            possible. The command then must not wait: see `Connection._read_on`.
    """

    first_failed_at: float | None = None
    read_on: Callable[[], bool] | None = None


class Outage:
    """The current outage, which all connections of a node share.

    The time counts from the node's first failure, and not from the start of each command. Otherwise every command of a
    long outage would wait, and so hold a thread of the application.

    An outage ends when no call has failed for `_QUIET_S`, or when a repeated call has committed a write. A read that
    succeeds proves nothing, because another node may have filled the cache. Nor does a write that succeeds at its first
    attempt, because the store may be unavailable for only some keys.

    Attributes:
        wait_s: For how long after the beginning of an outage calls are repeated. With None, the error decides.
    """

    def __init__(self, wait_s: float | None) -> None:
        self.wait_s = wait_s
        self._began_at = self._last_failed_at = self._ended_at = -math.inf

    async def repeat[T](
        self,
        call: Callable[[], Awaitable[T]],
        requester: PausingRequester,
        failure: KvcoreError | None = None,
        *,
        has_written: Callable[[], bool] = lambda: False,
    ) -> T:
        """Return the result of a call, or raise its last error.

        `failure` is the error of an attempt before this. `has_written` says whether a successful call has written.
        """
        clock = asyncio.get_running_loop().time
        is_retry = False
        while True:
            started_at = clock()
            try:
                if failure is not None:
                    raise failure
                result = await call()
            except KvcoreError as error:
                should_repeat = await self._pause(error, requester, started_at, is_retry=is_retry)
                if not should_repeat:
                    raise
            else:
                if is_retry and has_written():
                    self._ended_at = clock()
                return result
            finally:
                failure = None  # it would form a reference cycle with its traceback
            is_retry = True

    async def _pause(
        self, error: KvcoreError, requester: PausingRequester, started_at: float, *, is_retry: bool
    ) -> bool:
        """Note the error of an attempt. If the call should be repeated, wait a moment and return True."""
        if not is_outage(error) or requester.is_gone:  # the service also drops the writes of clients that have left
            return False

        clock = asyncio.get_running_loop().time
        now = clock()
        if requester.first_failed_at is None:
            requester.first_failed_at = now

        since = requester.first_failed_at  # so that a command does not wait through one outage after another
        if started_at >= self._ended_at:  # otherwise the attempt is a late part of the outage that has ended
            self._note_failure(now, is_retry=is_retry)
            since = min(since, self._began_at)

        delay_s = min(_MIN_DELAY_S + (now - since) / 4, _MAX_DELAY_S, since + self._limit_s(error) - _MARGIN_S - now)
        if error.outcome != "not-applied" or delay_s <= 0 or not _can_wait(requester):
            return False

        await asyncio.sleep(delay_s)
        return clock() <= since + self._limit_s(error) and _can_wait(requester)

    def _limit_s(self, error: KvcoreError) -> float:
        if self.wait_s is not None:
            return self.wait_s
        is_failover = isinstance(error, UnavailableError) and error.is_failover
        return _DEFAULT_FAILOVER_WAIT_S if is_failover else _DEFAULT_WAIT_S

    def _note_failure(self, now: float, *, is_retry: bool) -> None:
        # A slow retry is no quiet time. Otherwise a store that hangs would begin one outage after another.
        was_quiet = now - self._last_failed_at >= _QUIET_S and not is_retry
        if was_quiet or self._last_failed_at <= self._ended_at:
            self._began_at = now
        self._last_failed_at = now


def _can_wait(requester: PausingRequester) -> bool:
    return not requester.is_gone and (requester.read_on is None or requester.read_on())
