"""A tier of a running node: its backend behind a deadline and a circuit breaker.

There are two kinds of calls, and both have a deadline:

* The ordinary calls of requests share the tier's circuit breaker. After a few failures in a row the breaker opens, and
  these calls fail at once until a trial call succeeds. Writes to the store have a breaker of their own (see
  `Tier.for_writes`), because a database whose commits are slow can still answer reads.
* Background work, administration, listings and calls with large values use `Tier.without_breaker`. Their results say
  little about ordinary calls: a purge can time out while reads work, and a poll of the change log can succeed while
  writes fail.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import math
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final, Generic, Literal, ParamSpec, TypeVar, cast

from msgspec.structs import replace

from kvcore.backends import Capability, Kind, require
from kvcore.backends.tracer import REQUEST_CONTEXT, Tracer, is_sampled, start_span
from kvcore.config.settings import StoreSettings, TierSettings
from kvcore.errors import (
    BackendError,
    DamagedStoreError,
    DiskFullError,
    KvcoreError,
    OverloadedError,
    ReadOnlyError,
    RequestError,
    UnavailableError,
)
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.circuit_breaker import BreakerState, CircuitBreaker
from kvcore.node.tuning import TUNING, TierTuning, Tuning
from kvcore.wire.health import ComponentHealth

__all__ = ("CallOutcome", "Tier", "ping")

logger = logging.getLogger(__name__)

_MAX_LATE_S: Final = 0.1
"""If a timeout is noticed this much after its deadline, this process was busy, for example copying a large value.

The tier may then have replied in time, so such a timeout does not count as an ordinary failure.
"""

B = TypeVar("B")
P = ParamSpec("P")
Item = TypeVar("Item")
Result = TypeVar("Result")


CallOutcome = Literal["ok", "overloaded", "unavailable", "timeout", "fault", "cancelled"]
"""How a call to a backend ended. "fault": the backend raised an exception that its contract does not allow."""

CallObserver = Callable[[CallOutcome, float], None]
"""Called with the outcome of a call and its duration in seconds."""


class Tier(Generic[B]):
    """One tier of a running node.

    Args:
        kind: "cache", "queue" or "store".
        backend: The open backend.
        settings: The name of the backend, and the deadline of its calls.
        tuning: The limits of the circuit breaker and of bulk calls.
        clock: Returns seconds, for the circuit breaker.
        call_observer: Takes the name of an operation, and returns the function that counts the calls of that operation.
        on_state_change: Called with each new state of the circuit breaker.
        on_refused: Called for each call that the circuit breaker refused.
        tracer: Makes a span for each call.
    """

    def __init__(
        self,
        kind: Kind,
        backend: B,
        settings: TierSettings,
        *,
        tuning: Tuning = TUNING,
        clock: Callable[[], float] = time.monotonic,
        call_observer: Callable[[str], CallObserver] = lambda operation: lambda outcome, seconds: None,
        on_state_change: Callable[[BreakerState], None] = lambda state: None,
        on_refused: Callable[[], None] = lambda: None,
        tracer: Tracer | None = None,
    ) -> None:
        self.kind = kind
        self.backend = backend
        self.settings = settings
        self.tuning: TierTuning = getattr(tuning, kind)
        self.name = f"the {kind} ({settings.backend})"

        create_breaker = partial(
            CircuitBreaker,
            failures=self.tuning.failures,
            recovery_s=self.tuning.recovery_s,
            clock=clock,
            on_state_change=on_state_change,
            on_refused=on_refused,
        )
        self.breaker = create_breaker(self.name)
        self.write_breaker = create_breaker(f"writing to {self.name}")

        self.tracer = tracer
        self._call_observer = call_observer

    def guarded(
        self,
        operation: str,
        call: Callable[P, Awaitable[Result]],
        *,
        deadline_s: float = 0,
        results_for: Literal["all", "first"] | None = None,
        refusals: tuple[type[RequestError], ...] = (),
    ) -> Callable[P, Awaitable[Result]]:
        """Return `call`, an operation of the backend, behind the circuit breaker and with a deadline.

        The returned function only raises `UnavailableError` and `refusals`.

        Args:
            operation: The name for metrics and traces.
            call: The operation.
            deadline_s: A deadline for an operation that needs more time than the tier's deadline gives it. The longer
                of the two applies. `math.inf` saves the timer.
            results_for: For a bulk call, whether it must return results for "all" items of its argument, or at least
                for the "first" one. Any other number of results is a bug in the backend.
            refusals: The errors by which the contract lets the backend refuse this operation.
        """
        timeout_s = max(deadline_s, self.settings.deadline_s)
        timed_call = call if timeout_s == math.inf else _Timeouts(timeout_s).limit(call)
        on_call_end = self._call_observer(operation)
        # These errors are replies of a server that works, so they do not count against the circuit breaker.
        responses: tuple[type[KvcoreError], ...] = (OverloadedError, ReadOnlyError, DamagedStoreError, *refusals)

        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Result:
            self.breaker.acquire()
            outcome: CallOutcome = "cancelled"
            started_at = time.perf_counter()

            try:
                result: Any = await timed_call(*args, **kwargs)
                # The first argument of a bulk call has its items.
                if results_for is not None and len(result) != len(args[0]):  # type: ignore[arg-type]
                    _check_partial_result(len(result), len(args[0]), results_for)  # type: ignore[arg-type]
            except TimeoutError as error:
                outcome = "timeout"
                reason = (
                    _get_retried_error(error)
                    or f"{self.name} did not respond within {self.describe_deadline(timeout_s)}"
                )
                self._record_timeout(reason, time.perf_counter() - started_at - timeout_s)
                raise UnavailableError(reason) from None
            except responses as error:
                outcome = _classify_response(error)
                self.breaker.record_success()  # a full, read-only or damaged tier can still serve reads
                raise
            except UnavailableError as error:
                outcome = "unavailable"
                self.breaker.record_failure(str(error))
                raise
            except (KeyboardInterrupt, GeneratorExit):
                raise
            # A bug in a backend must not stop the node. Catch more than `Exception`, because SystemExit, a panic of a
            # Rust extension and a stray CancelledError do not inherit from it.
            except BaseException as error:
                # Pass on a cancellation only if this task was really cancelled.
                task = asyncio.current_task()
                if isinstance(error, asyncio.CancelledError) and (task is None or task.cancelling()):
                    self.breaker.record_cancellation()
                    raise

                outcome = "fault"
                self.breaker.record_cancellation()  # the server may be fine, and other calls may work
                logger.exception("%s raised an unexpected error", self.name)
                raise BackendError(f"{self.name} failed: {type(error).__name__}") from error
            else:
                outcome = "ok"
                self.breaker.record_success()
                return result  # type: ignore[no-any-return]  # a cast would cost a call
            finally:
                on_call_end(outcome, time.perf_counter() - started_at)

        return wrapper if self.tracer is None else self._with_span(self.tracer, operation, wrapper)

    def describe_deadline(self, timeout_s: float) -> str:
        """Return a timeout as text for an error. If it is the tier's deadline, name the setting that raises it."""
        advice = f": check its server with `kvctl doctor`, or raise {self.kind}.deadline_s if the server is far away"
        return f"{timeout_s:g} s{advice if timeout_s == self.settings.deadline_s else ''}"

    @property
    def breaker_state(self) -> BreakerState:
        """The state for health checks and metrics. It is closed only if both circuit breakers are closed."""
        return self.write_breaker.state if self.breaker.state is BreakerState.CLOSED else self.breaker.state

    def for_writes(self) -> Tier[B]:
        """Return a copy of the tier whose calls use the circuit breaker for writes."""
        tier = copy.copy(self)
        tier.breaker = self.write_breaker
        return tier

    def without_breaker(self) -> Tier[B]:
        """Return a copy of the tier whose calls neither obey nor affect a circuit breaker."""
        tier = copy.copy(self)
        tier.breaker = tier.write_breaker = CircuitBreaker(self.name, failures=sys.maxsize, recovery_s=0)
        return tier

    def _record_timeout(self, reason: str, late_s: float) -> None:
        if late_s < _MAX_LATE_S:
            self.breaker.record_failure(reason)
        else:
            self.breaker.record_late_timeout(reason)

    def _with_span(
        self, tracer: Tracer, operation: str, call: Callable[P, Awaitable[Result]]
    ) -> Callable[P, Awaitable[Result]]:
        """Return `call`, which now runs in a span of its own whenever the current request is sampled."""
        name = f"{self.kind}.{operation}"
        attributes: dict[str, str | int] = {"kvcore.tier": self.kind, "kvcore.backend": self.settings.backend}

        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Result:
            context = REQUEST_CONTEXT.get()
            if not is_sampled(context.traceparent):  # background work has no trace at all
                return await call(*args, **kwargs)
            with start_span(tracer, name, "client", context, attributes):
                return await call(*args, **kwargs)

        return wrapper

    def batcher(
        self,
        call: Callable[[Sequence[Item]], Awaitable[Sequence[Result | KvcoreError]]],
        *,
        item_size: Callable[[Item], int],
        coalesce: bool = False,
        observe: Callable[[int], None] | None = None,
        in_flight: int | None = None,
    ) -> Batcher[Item, Result]:
        """Return a batcher over `call`, with this tier's limits. `in_flight` overrides how many calls run at once."""
        if in_flight is None:
            in_flight = self.settings.in_flight if isinstance(self.settings, StoreSettings) else self.tuning.in_flight

        limits = replace(self.tuning, in_flight=in_flight)
        traced = self.tracer is not None
        return Batcher(call, self.name, limits, item_size=item_size, coalesce=coalesce, observe=observe, traced=traced)


class _Timeouts:
    """Cancels calls that take longer than `timeout_s`, as `asyncio.timeout` does.

    Setting and cancelling a timer for each call would cost more than a fast call itself. So all calls share one timer,
    which is set for the earliest deadline and is never cancelled. Each task has one deadline, so a call must not
    contain another call with the same `_Timeouts`.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._deadlines: dict[asyncio.Task[Any], float] = {}  # in the order of their times
        self._has_timer = False

    def limit(self, call: Callable[P, Awaitable[Result]]) -> Callable[P, Awaitable[Result]]:
        """Return `call`, which now raises `TimeoutError` if it takes too long."""
        deadlines = self._deadlines

        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Result:
            loop = asyncio.get_running_loop()
            task = cast("asyncio.Task[Any]", asyncio.current_task(loop))
            deadlines[task] = loop.time() + self._timeout_s
            cancellations = task.cancelling()
            if not self._has_timer:
                self._set_timer(deadlines[task])

            try:
                return await call(*args, **kwargs)
            except asyncio.CancelledError as error:
                # `_cancel_late` removes the deadline and cancels once. Any other cancellation is not a timeout.
                has_timed_out = task not in deadlines
                has_other_cancellation = task.cancelling() > cancellations + 1
                if has_other_cancellation or not has_timed_out:
                    raise
                raise TimeoutError from error
            finally:
                # After a timeout, take back its cancellation, so that the task does not count as cancelled.
                has_timed_out = deadlines.pop(task, None) is None
                if has_timed_out:
                    task.uncancel()

        return wrapper

    def _set_timer(self, due_at: float) -> None:
        self._has_timer = True
        # Use an empty context, because the timer would otherwise keep the current request in memory.
        asyncio.get_running_loop().call_at(due_at, self._cancel_late, due_at, context=Context())

    def _cancel_late(self, due_at: float) -> None:
        self._has_timer = False
        now_s = max(due_at, asyncio.get_running_loop().time())  # a timer can fire a little early
        for task, deadline_at in list(self._deadlines.items()):
            if deadline_at > now_s:
                self._set_timer(deadline_at)
                return
            del self._deadlines[task]
            task.cancel()


def _get_retried_error(timeout: TimeoutError) -> str:
    """Return the error because of which a backend was retrying a call when the deadline passed, or an empty string.

    A server that refuses each attempt would otherwise look like a server that is silent. The deadline cancels the call,
    and the backend adds the error to the `CancelledError` as a note.
    """
    notes = getattr(timeout.__cause__ or timeout.__context__, "__notes__", None)
    return f"the deadline passed during retries after this error: {notes[0]}" if notes else ""


def _check_partial_result(count: int, item_count: int, results_for: Literal["all", "first"]) -> None:
    if results_for == "all" or not 0 < count < item_count:
        raise RuntimeError(f"{count} results for {item_count} items")


def _classify_response(error: KvcoreError) -> CallOutcome:
    if isinstance(error, RequestError):
        return "ok"
    return "overloaded" if isinstance(error, OverloadedError) else "unavailable"


async def ping(tier: Tier[Any]) -> ComponentHealth:
    """Ping a tier, even if its circuit breaker is open, and return its health."""
    started_at = time.perf_counter()
    server = detail = ""
    is_full = False

    try:
        async with asyncio.timeout(tier.settings.deadline_s):
            server = await tier.backend.ping()
        tier.breaker.record_ping()
        tier.write_breaker.record_ping()
    except TimeoutError as error:
        detail = _get_retried_error(error) or f"no response within {tier.describe_deadline(tier.settings.deadline_s)}"
    except UnavailableError as error:
        detail = str(error)
        is_full = isinstance(error, DiskFullError)  # a full store still serves reads and deletes
    except Exception as error:  # a bug in the backend
        logger.exception("%s raised an unexpected error", tier.name)
        detail = type(error).__name__

    is_down = bool(detail) and not is_full
    # A server can respond to pings but refuse other calls, for example if its disk is full.
    for breaker in (tier.breaker, tier.write_breaker):
        if breaker.state is not BreakerState.CLOSED:
            detail = detail or breaker.last_error

    has_status = Capability.STATUS in tier.backend.capabilities
    warnings = require(tier.backend, Capability.STATUS).warnings() if has_status else ()
    return ComponentHealth(
        status="down" if is_down else "up",
        backend=tier.settings.backend,
        server=server,
        breaker=tier.breaker_state,
        ping_ms=round((time.perf_counter() - started_at) * 1000, 3),
        detail=detail,
        warnings=tuple(warnings),
    )
