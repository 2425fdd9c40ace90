"""A tier of a running node: its backend behind a deadline and a circuit breaker.

There are two kinds of calls, and both have a deadline:

* The ordinary calls of requests share the tier's circuit breaker. After a few failures in a row the breaker opens, and
  these calls fail at once until a trial call succeeds. Writes to the store have a breaker of their own (see
  `Tier.for_writes`), because a database whose commits are slow can still answer reads.
* Background work, administration, listings and heavy writes use `Tier.without_breaker`. Their results say
  little about ordinary calls: a purge can time out while reads work, and a poll of the change log can succeed while
  writes fail. Heavy writes use the breaker only while the store is known to be down.
"""

import asyncio
import copy
import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal

from msgspec.structs import replace

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind
from kvcore.backends.tracer import REQUEST_CONTEXT, Tracer, is_sampled, start_span
from kvcore.config.settings import TierSettings
from kvcore.errors import (
    BackendError,
    DamagedStoreError,
    DiskFullError,
    KvcoreError,
    OverloadedError,
    ReadOnlyError,
    RequestError,
    UnavailableError,
    UnsupportedError,
)
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.bisection import PROBE, BulkCall
from kvcore.node.tiers.circuit_breaker import BreakerState, CircuitBreaker
from kvcore.node.tiers.deadlines import Deadlines, Timeout
from kvcore.node.tiers.gate import Gate
from kvcore.node.tuning import TUNING, TierTuning, Tuning
from kvcore.wire.health import ComponentHealth

logger = logging.getLogger(__name__)

_MAX_LATE_S: Final = 0.1
"""If a timeout is noticed this much after its deadline, this process was busy, for example copying a large value.

The tier may then have replied in time, so such a timeout does not count as an ordinary failure.
"""
_SLOW_PING_S: Final = 0.1
"""After this time, the health check tries a read without waiting for the end of the store's ping."""
READS_ONLY: Final = "writes are refused by the store, although it serves reads"
"""Begins the `detail` of such a store."""


CallOutcome = Literal["ok", "overloaded", "unavailable", "timeout", "fault", "cancelled"]
"""How a call to a backend ended. "fault": the backend raised an exception that its contract does not allow."""

CallObserver = Callable[[str, CallOutcome], Callable[[float], None]]
"""Takes an operation and an outcome, and returns the function that counts the duration of such a call in seconds."""


class Tier[B]:
    """One tier of a running node.

    Args:
        kind: "cache", "queue" or "store".
        backend: The open backend.
        settings: The name of the backend, and the deadline of its calls.
        tuning: The limits of the circuit breaker and of bulk calls.
        clock: Returns seconds, for the circuit breaker.
        call_observer: Counts the calls.
        on_state_change: Called with each new state of the circuit breaker.
        on_refused: Called for each call that the circuit breaker refused.
        tracer: Makes a span for each call.
        gate: Stops all calls while it is closed.
    """

    def __init__(
        self,
        kind: Kind,
        backend: B,
        settings: TierSettings,
        *,
        tuning: Tuning = TUNING,
        clock: Callable[[], float] = time.monotonic,
        call_observer: CallObserver = lambda operation, outcome: lambda seconds: None,
        on_state_change: Callable[[BreakerState], None] = lambda state: None,
        on_refused: Callable[[], None] = lambda: None,
        tracer: Tracer | None = None,
        gate: Gate | None = None,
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
        self.breaker_for_calls: CircuitBreaker | None = self.breaker

        self.gate = gate or Gate()
        self.tracer = tracer
        self.call_observer = call_observer

    def require(self, capability: Capability) -> Any:
        """Return the backend as the protocol of a capability, or raise an `UnsupportedError` that names the backend."""
        backend: Any = self.backend
        if capability not in backend.capabilities:
            raise UnsupportedError(f"{self.name} lacks the capability '{capability}': choose another backend")
        return backend

    def list_warnings(self) -> tuple[str, ...]:
        """Return the warnings of a backend with the capability STATUS."""
        backend: Any = self.backend
        return tuple(backend.warnings()) if Capability.STATUS in backend.capabilities else ()

    def guarded[**P, Result](
        self,
        operation: str,
        call: Callable[P, Awaitable[Result]],
        *,
        deadline_s: float = 0,
        results_for: Literal["all", "first"] | None = None,
        refusals: tuple[type[RequestError], ...] = (),
    ) -> Callable[P, Awaitable[Result]]:
        """Return `call`, an operation of the backend, behind the circuit breaker and with a deadline.

        The returned function is `_GuardedMethod.call`. It only raises `UnavailableError` and `refusals`.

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
        guarded = _GuardedMethod(self, operation, call, self.breaker_for_calls, timeout_s, results_for, refusals)
        return guarded.call if self.tracer is None else partial(guarded.call_in_span, self.tracer)

    def describe_deadline(self, timeout_s: float) -> str:
        """Return a timeout as text for an error, with the setting that raises it."""
        # A call with a deadline of its own gets the longer of the two, so the tier's deadline helps for every call.
        setting = f"{self.kind}.deadline_s"
        if timeout_s > self.settings.deadline_s:
            setting += f" above {timeout_s:g}"
        return f"{timeout_s:g} s: check its server with `kvctl doctor`, or raise {setting} if it is slow or far away"

    @property
    def breaker_state(self) -> BreakerState:
        """The state for health checks and metrics. It is closed only if both circuit breakers are closed."""
        return self.write_breaker.state if self.breaker.state is BreakerState.CLOSED else self.breaker.state

    def for_writes(self) -> Tier[B]:
        """Return a copy of the tier whose calls use the circuit breaker for writes."""
        tier = copy.copy(self)
        tier.breaker_for_calls = self.write_breaker
        return tier

    def without_breaker(self) -> Tier[B]:
        """Return a copy of the tier whose calls neither obey nor affect a circuit breaker."""
        tier = copy.copy(self)
        tier.breaker_for_calls = None
        return tier

    def batcher[Result](
        self, call: BulkCall[Any, Result | KvcoreError], *, in_flight: int | None = None, **options: Any
    ) -> Batcher[Any, Result]:
        """Return a `Batcher` with this tier's limits. `in_flight` overrides how many calls run at once."""
        limits = self.tuning if in_flight is None else replace(self.tuning, in_flight=in_flight)
        return Batcher(call, self.name, limits, kind=self.kind, traced=self.tracer is not None, **options)


@dataclass
class _GuardedMethod:
    """A method of a backend, and how to call it. `Tier.guarded` explains the fields."""

    tier: Tier[Any]
    name: str
    method: Callable[..., Awaitable[Any]]
    breaker: CircuitBreaker | None
    timeout_s: float
    results_for: Literal["all", "first"] | None
    refusals: tuple[type[RequestError], ...]

    def __post_init__(self) -> None:
        self._deadlines = Deadlines()
        self._count_success = self.tier.call_observer(self.name, "ok")

    async def call(self, *args: Any, **kwargs: Any) -> Any:
        """Call the backend. Except for `ping` and consuming, every call to a tier passes this function."""
        if self.tier.gate.problem:
            raise self.tier.gate.build_error()
        if self.breaker is not None:
            self.breaker.acquire()
        started_at = time.perf_counter()

        try:
            if self.timeout_s == math.inf:
                result = await self.method(*args, **kwargs)
            else:
                with Timeout(self._deadlines, self.timeout_s):
                    result = await self.method(*args, **kwargs)

            if self.results_for is not None and len(result) != len(args[0]):
                _check_partial_result(len(result), len(args[0]), self.results_for)
        # A bug in a backend must not stop the node. Catch more than `Exception`, because SystemExit, a panic of a Rust
        # extension and a stray CancelledError do not inherit from it.
        except BaseException as error:
            outcome = self._classify(error)
            duration_s = time.perf_counter() - started_at
            self._tell_breaker(outcome, error, duration_s)
            self.tier.call_observer(self.name, outcome)(duration_s)

            if outcome == "timeout":
                raise UnavailableError(self._describe_timeout(error)) from None
            if outcome == "fault":
                logger.exception("%s raised an unexpected error", self.tier.name)
                raise BackendError(f"{self.tier.name} failed: {type(error).__name__}") from error
            raise

        if self.breaker is not None:
            self.breaker.record_success()
        self._count_success(time.perf_counter() - started_at)
        return result

    async def call_in_span(self, tracer: Tracer, *args: Any, **kwargs: Any) -> Any:
        """Like `call`, but in a span of its own if the current request is sampled."""
        context = REQUEST_CONTEXT.get()
        if not is_sampled(context.traceparent):  # background work has no trace at all
            return await self.call(*args, **kwargs)

        tier = self.tier
        attributes: dict[str, str | int] = {"kvcore.tier": tier.kind, "kvcore.backend": tier.settings.backend}
        with start_span(tracer, f"{tier.kind}.{self.name}", "client", context, attributes):
            return await self.call(*args, **kwargs)

    def _classify(self, error: BaseException) -> CallOutcome:
        if isinstance(error, TimeoutError):
            return "timeout"
        if isinstance(error, self.refusals):
            return "ok"
        if isinstance(error, UnavailableError):
            return "overloaded" if isinstance(error, OverloadedError) else "unavailable"
        if isinstance(error, asyncio.CancelledError):
            task = asyncio.current_task()
            return "cancelled" if task is None or task.cancelling() else "fault"
        return "cancelled" if isinstance(error, (KeyboardInterrupt, GeneratorExit)) else "fault"

    def _tell_breaker(self, outcome: CallOutcome, error: BaseException, duration_s: float) -> None:
        if self.breaker is None:
            return

        if outcome in ("fault", "cancelled"):
            self.breaker.record_cancellation()  # the server may be fine, and other calls may work
        elif outcome in ("ok", "overloaded") or isinstance(error, (ReadOnlyError, DamagedStoreError)):
            self.breaker.record_success()  # a full, read-only or damaged tier can still serve reads
        elif outcome == "unavailable":
            self.breaker.record_failure(str(error))
        elif duration_s - self.timeout_s < _MAX_LATE_S:
            self.breaker.record_failure(self._describe_timeout(error))
        else:
            self.breaker.record_late_timeout(self._describe_timeout(error))

    def _describe_timeout(self, error: BaseException) -> str:
        deadline = self.tier.describe_deadline(self.timeout_s)
        return _get_retried_error(error) or f"{self.tier.name} did not respond within {deadline}"


def _get_retried_error(timeout: BaseException) -> str:
    """Return the error because of which a backend was retrying a call when the deadline passed, or an empty string.

    A server that refuses each attempt would otherwise look like a server that is silent. The deadline cancels the call,
    and the backend adds the error to the `CancelledError` as a note.
    """
    notes = getattr(timeout.__cause__ or timeout.__context__, "__notes__", None)
    return f"the deadline passed during retries after this error: {notes[0]}" if notes else ""


def _check_partial_result(count: int, item_count: int, results_for: Literal["all", "first"]) -> None:
    if results_for == "all" or not 0 < count < item_count:
        raise RuntimeError(f"{count} results for {item_count} items")


async def ping(tier: Tier[Any]) -> ComponentHealth:
    """Ping a tier, even if its circuit breaker is open, and return its health."""
    if tier.kind != "store":
        return await _ping(tier)

    # The ping of a store writes, so its failure says nothing about reads. The read runs beside a slow ping, because a
    # hanging store would otherwise delay the health check by two deadlines.
    async with asyncio.TaskGroup() as tasks:
        pinging = tasks.create_task(_ping(tier))
        await asyncio.wait([pinging], timeout=_SLOW_PING_S)
        if pinging.done() and pinging.result().status == "up":
            return pinging.result()

        serves_reads = await _serves_reads(tier)

    health = pinging.result()
    if health.status == "down" and serves_reads:
        return replace(health, status="up", reads_only=True, detail=f"{READS_ONLY}: {health.detail}")
    return health


async def _ping(tier: Tier[Any]) -> ComponentHealth:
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

    ping_ms = round((time.perf_counter() - started_at) * 1000, 3)
    is_down = bool(detail) and not is_full

    # A server can respond to pings but refuse other calls, for example if its disk is full.
    for breaker in (tier.breaker, tier.write_breaker):
        if breaker.state is not BreakerState.CLOSED:
            detail = detail or breaker.last_error

    return ComponentHealth(
        status="down" if is_down else "up",
        backend=tier.settings.backend,
        server=server,
        breaker=tier.breaker_state,
        ping_ms=ping_ms,
        detail=detail,
        warnings=tier.list_warnings(),
    )


async def _serves_reads(store: Tier[Any]) -> bool:
    try:
        async with asyncio.timeout(store.settings.deadline_s):
            await store.backend.get([PROBE.key])
    except Exception:  # noqa: BLE001 - the error of the ping is the one to report
        return False
    return True
