"""A circuit breaker: calls to a failing backend fail at once, until a trial call succeeds."""

import logging
import time
from collections.abc import Callable
from enum import StrEnum
from typing import Final

from kvcore.errors import CircuitOpenError

logger = logging.getLogger(__name__)

_MAX_LATE_TIMEOUTS: Final = 20
"""So many late timeouts in a row are put down to a pause of this process: see `record_late_timeout`."""


class BreakerState(StrEnum):
    """The state of a circuit breaker."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half-open"


class CircuitBreaker:
    """Opens after `failures` failed calls in a row. After `recovery_s` it allows one trial call.

    If the trial succeeds, the breaker closes. If not, it stays open for another `recovery_s`.
    """

    def __init__(
        self,
        name: str,
        *,
        failures: int,
        recovery_s: float,
        clock: Callable[[], float] = time.monotonic,
        on_state_change: Callable[[BreakerState], None] = lambda state: None,
        on_refused: Callable[[], None] = lambda: None,
    ) -> None:
        self._name = name
        self._on_state_change = on_state_change
        self._on_refused = on_refused
        self._max_failures = failures
        self._recovery_s = recovery_s
        self._clock = clock

        self._failure_count = self._late_count = 0
        self._retry_at = 0.0
        self.state = BreakerState.CLOSED
        self.last_error = "no response"

    def acquire(self) -> None:
        """Ask to make a call. If it is allowed, the caller must report its end with one of the `record_` methods.

        Raises:
            CircuitOpenError: the breaker is open.
        """
        if self.state is not BreakerState.CLOSED:
            self.check()
            self._set_state(BreakerState.HALF_OPEN)

    def check(self) -> None:
        """Raise `CircuitOpenError` if `acquire` would. This is for a call whose end is not reported."""
        if self.state is BreakerState.CLOSED:
            return

        wait_s = self._retry_at - self._clock()
        if self.state is BreakerState.HALF_OPEN or wait_s > 0:
            self._on_refused()
            message = f"{self._name} failed a moment ago: try again. The last error was: {self.last_error}"
            raise CircuitOpenError(message, retry_after_s=max(wait_s, 0.1))

    def record_success(self) -> None:
        """Record a response."""
        self._failure_count = self._late_count = 0
        if self.state is not BreakerState.CLOSED:
            self._set_state(BreakerState.CLOSED)

    def record_failure(self, error: str = "no response") -> None:
        """Record a call that got no response, or that the tier could not serve. Refusals repeat `error`."""
        self.last_error = error
        self._failure_count += 1
        if self.state is BreakerState.HALF_OPEN or self._failure_count >= self._max_failures:
            self._retry_at = self._clock() + self._recovery_s
            if self.state is not BreakerState.OPEN:
                self._set_state(BreakerState.OPEN)

    def record_late_timeout(self, error: str = "no response") -> None:
        """Record a deadline that passed while this process was busy. The reply may have been there in time.

        One pause of the process makes all its running calls time out, so a few late timeouts do not count as failures.
        But if they go on without any response in between, the tier is down.
        """
        self._late_count += 1
        if self._late_count > _MAX_LATE_TIMEOUTS or self.state is BreakerState.HALF_OPEN:
            self.record_failure(error)

    def record_cancellation(self) -> None:
        """Record a call that says nothing about the tier, such as a cancelled call. The next call may be the trial."""
        if self.state is BreakerState.HALF_OPEN:
            self._set_state(BreakerState.OPEN)

    def record_ping(self) -> None:
        """Record a response to a ping. It serves as the trial, so that the breaker of an idle node closes too."""
        if self.state is BreakerState.OPEN and self._clock() >= self._retry_at:
            self.record_success()

    def _set_state(self, state: BreakerState) -> None:
        # Log the first failure and the recovery, not each trial.
        if state is BreakerState.CLOSED:
            logger.info("%s works again", self._name)
        elif self.state is BreakerState.CLOSED:
            logger.warning(
                "%s failed %d times in a row: its circuit breaker is open. The last error was: %s",
                self._name,
                self._failure_count,
                self.last_error,
            )

        self.state = state
        self._on_state_change(state)
