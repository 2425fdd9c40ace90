"""How long calls wait during an outage: time budgets, and the circuit breakers of calls that have a fallback.

A call has a fallback if its caller can go on without kvcore, for example by running a memoized function. Such a call
gets one attempt for each request, and sends nothing while a breaker is open.
"""

import logging
import math
from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from kvcore.client._calls.responses import ReceivedResponse, is_foreign_outage, unexpected_response_error
from kvcore.client._calls.retry import LET_OTHERS_RUN, Attempt, Steps, Wait, run_steps
from kvcore.errors import UnavailableError

FALLBACK_WAIT_S: Final = 1.0
_MIN_OPEN_S: Final = 1.0
_OPEN_FACTOR: Final = 10
"""After a failed request, a breaker stays open for this many times as long as the request has taken."""
_DEADLINE_MARGIN_S: Final = 0.05
"""If the timeout of an attempt comes before its deadline, `AsyncDispatcher` needs no timer for the attempt."""
_WARNING_INTERVAL_S: Final = 60.0

_logger: Final = logging.getLogger("kvcore.client")


class _BudgetSpentError(UnavailableError):
    """A step was not carried out, because the call has no time left."""

    default_outcome = "not-applied"


class _Breaker:
    """Refuses requests for a while after a request has failed, so that an outage does not delay every call."""

    def __init__(self, clock: Callable[[], float], *, opens_on_503: bool) -> None:
        self._clock = clock
        self._opens_on_503 = opens_on_503
        self.is_open = False
        self._probe_at = 0.0
        self._reason = ""

    def send(self, attempt: Attempt, *, is_rushed: bool) -> Steps[Any]:
        """Return the reply to an attempt. While the breaker is open, raise UnavailableError instead."""
        started_at = self._clock()
        if self.is_open:
            if started_at < self._probe_at:
                message = f"not sent, because kvcore has failed a moment ago: {self._reason}"
                raise UnavailableError(message, outcome="not-applied")
            self._probe_at = started_at + attempt.deadline_s  # only this caller finds out whether kvcore is back

        try:
            reply = yield replace(attempt, has_passed_breaker=True)
        except _BudgetSpentError:  # an outer budget has sent nothing, so this says nothing about kvcore
            self._probe_at = min(self._probe_at, started_at)
            raise
        except UnavailableError as error:
            if not is_rushed:
                self._record(error.status, started_at, str(error))
            raise

        status = reply.status if isinstance(reply, ReceivedResponse) else 200
        # Only the body tells the 404 of a proxy from a missing key. After a HEAD with that status, a GET follows.
        if isinstance(reply, ReceivedResponse) and attempt.call.method != "HEAD" and is_foreign_outage(reply):
            self._record(None, started_at, str(unexpected_response_error(reply)))
        else:
            self._record(status, started_at, f"the response had the status {status}")
        return reply

    def close(self) -> None:
        """Let all requests pass again."""
        self.is_open = False

    def _record(self, status: int | None, started_at: float, reason: str) -> None:
        """Open or close the breaker after a request. A request that no node has responded to has no status."""
        is_unreachable = status in (None, 502, 504)
        is_unavailable = status == 503 and self._opens_on_503
        if not (is_unreachable or is_unavailable or status == 429):
            self.close()
            return

        now = self._clock()
        lost_s = min(now - started_at, FALLBACK_WAIT_S)
        self._probe_at = now + max(lost_s * _OPEN_FACTOR, _MIN_OPEN_S)
        self._reason = reason
        self.is_open = True


class Breakers:
    """The two circuit breakers of a client.

    While only the store is down, a node responds with 503 to reads of uncached keys and to some writes, but still
    serves its cache. So a failed write does not stop reads, and neither does a 503 for another read.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._reads = _Breaker(clock, opens_on_503=False)
        self._writes = _Breaker(clock, opens_on_503=True)
        self._clock = clock
        self._warned_at = -math.inf

    def send(self, attempt: Attempt, *, is_rushed: bool) -> Steps[Any]:
        """Return the reply to an attempt. While its breaker is open, raise UnavailableError instead.

        `is_rushed`: earlier steps have used most of the caller's time, so a timeout does not show an outage.
        """
        # Budgets can be nested: Django's `ignore_errors` puts a budget around the near cache, which has its own. If
        # both asked the breaker, the outer budget would refuse each probe that the inner budget has let pass.
        if attempt.has_passed_breaker:
            return (yield attempt)

        if attempt.call.is_write:
            return (yield from self._writes.send(attempt, is_rushed=is_rushed))

        is_probe = self._reads.is_open
        reply = yield from self._reads.send(attempt, is_rushed=is_rushed)
        if is_probe and not self._reads.is_open:
            self.close()
        return reply

    def close(self) -> None:
        """Note that an outage has ended. Writes resume together with reads, or the reads would get old values."""
        self._reads.close()
        self._writes.close()

    def warn(self, error: UnavailableError) -> None:
        """Log an error that a fallback hides from the application, at most once a minute."""
        now = self._clock()
        if now - self._warned_at >= _WARNING_INTERVAL_S:
            self._warned_at = now
            _logger.warning("kvcore is unavailable, so calls with a fallback go on without it: %s", error)


class TimeBudget:
    """The time that one or more operations may spend waiting. Pass `breakers` if the operations have a fallback."""

    def __init__(self, budget_s: float, clock: Callable[[], float], breakers: Breakers | None = None) -> None:
        self.remaining_s = self._budget_s = budget_s
        self._last_failure = "kvcore has not responded in time"
        self._clock = clock
        self._breakers = breakers

    def run[T](self, steps: Steps[T]) -> Steps[T]:
        """Return the result of an operation, and shorten its steps to the remaining time.

        A step that does not fit fails with UnavailableError. The error is thrown into the operation, because only the
        operation knows the outcome of its earlier attempts, and whether it has a stale value to return instead.
        """
        try:
            return (yield from run_steps(steps, self._spend))
        except UnavailableError as error:
            if self._breakers is not None:
                self._breakers.warn(error)
            raise

    def _spend(self, step: Attempt | Wait | float) -> Steps[Any]:
        step = self._shorten(step)

        started_at = self._clock()
        try:
            if isinstance(step, Attempt) and self._breakers is not None:
                return (yield from self._breakers.send(step, is_rushed=self.remaining_s < self._budget_s / 2))
            return (yield step)
        except UnavailableError as error:
            self._last_failure = str(error)
            raise
        finally:
            self.remaining_s -= self._clock() - started_at

    def _shorten(self, step: Attempt | Wait | float) -> Attempt | Wait | float:
        """Return a step that ends within the remaining time, or raise UnavailableError."""
        remaining_s = self.remaining_s
        match step:
            case Attempt() if remaining_s > 0:
                timeout_s = min(step.timeout_s, remaining_s)
                deadline_s = min(step.deadline_s, remaining_s + _DEADLINE_MARGIN_S)
                return replace(step, timeout_s=timeout_s, deadline_s=deadline_s)
            case Wait() if remaining_s > 0:
                return replace(step, timeout_s=min(step.timeout_s, remaining_s))
            case _ if step == LET_OTHERS_RUN:
                return step
            case float() | int() if step < remaining_s and self._breakers is None:
                return step

        raise _BudgetSpentError(f"the call may not wait any longer: {self._last_failure}")
