"""Turns a short outage of the store into a pause, because Redis clients do not repeat a command after an error."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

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

T = TypeVar("T")

_QUIET_S: Final = 5.0
"""An outage has ended once no call has failed for this time."""
_MIN_DELAY_S: Final = 0.05
_MAX_DELAY_S: Final = 0.5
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


class Outage:
    """The current outage, which all connections of a node share.

    The time counts from the node's first failure, and not from the start of each command. Otherwise every command of a
    long outage would wait, and so hold a thread of the application.

    Attributes:
        wait_s: For how long after the beginning of an outage calls are repeated.
    """

    def __init__(self, wait_s: float) -> None:
        self.wait_s = wait_s
        self._began_at = self._failed_at = -math.inf

    async def repeat(
        self, call: Callable[[], Awaitable[T]], requester: Requester, failure: KvcoreError | None = None
    ) -> T:
        """Return the result of a call, or raise its last error. `failure` is the error of an attempt before this."""
        is_retry = False
        while True:
            try:
                if failure is not None:
                    raise failure
                return await call()
            except KvcoreError as error:
                should_repeat = await self._pause(error, requester, is_retry=is_retry)
                if not should_repeat:
                    raise
            finally:
                failure = None  # it would form a reference cycle with its traceback
            is_retry = True

    async def _pause(self, error: KvcoreError, requester: Requester, *, is_retry: bool) -> bool:
        """Note the error of a call. If the call should be repeated, wait a moment and return True."""
        if not is_outage(error) or requester.is_gone:  # the service also drops the writes of clients that have left
            return False

        # A retry begins no new outage, however long it has taken. Otherwise it could be repeated for ever.
        now = asyncio.get_running_loop().time()
        if now - self._failed_at >= _QUIET_S and not is_retry:
            self._began_at = now
        self._failed_at = now

        age_s = now - self._began_at
        if error.outcome != "not-applied" or age_s >= self.wait_s:
            return False

        await asyncio.sleep(min(_MIN_DELAY_S + age_s / 4, _MAX_DELAY_S, self.wait_s - age_s))
        return not requester.is_gone
