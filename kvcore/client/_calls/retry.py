"""Operations without I/O, which both clients share, and the rules for their retries and outcomes.

A refusal tells the caller that nothing was changed, so it must hold for the whole call. For example, a node applies a
write, the response is lost, the token expires, and the retry gets 401. Reporting that 401 would be wrong. So every
write follows these rules:

* If an earlier *attempt* may have been applied, the outcome is "unknown". See `cover_attempts`.
* If an earlier *part* of the call was sent, such as a page of a deletion, the outcome is "unknown". See `run_part`.
"""

import math
import random
import time
import types
from collections.abc import Callable, Coroutine, Generator, Mapping
from concurrent.futures import Future
from functools import wraps
from typing import Any, Concatenate, Final, Literal

import msgspec

from kvcore.client._calls.responses import ReceivedResponse
from kvcore.client._values.arguments import to_float, to_int
from kvcore.errors import (
    ConditionFailedError,
    KvcoreError,
    SettingsError,
    UnavailableError,
    ValueGoneError,
    VersionNotReachedError,
)
from kvcore.model import LARGE_VALUE_BYTES, Ack
from kvcore.wire.idempotency import RETRY_WINDOW_S

MAX_ATTEMPT_S: Final = 1e6
"""Sockets and timers refuse infinity, so no attempt waits longer than this."""
_NODE_BYTES_PER_S: Final = 2 << 20
"""How fast a busy node checks and stores a large body. An earlier retry would only add to the node's work."""
_AUTO_TRIES: Final = 4


class Retries(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How often a client sends a request, and how long it waits.

    `tries` is the maximum number of attempts. With None, the client tries until the deadline. With "auto", it makes
    four attempts, but starts to count again whenever the node says that it waits for a failover.

    Each attempt may take `try_timeout_s` without receiving anything, and all of them, with the pauses between them,
    `deadline_s`. An attempt with a body above 4 MiB gets one more second for each 2 MiB, within that deadline.

    The first pause is `initial_delay_s`. Each further pause is twice as long, up to `max_delay_s`, and is shortened at
    random by up to half. If the node sends `Retry-After`, that time is added. No pause exceeds `max_delay_s`.

    Whatever the limits, the retries of a write with a generated idempotency key end 5 minutes after an attempt that may
    have been applied. Later, the store could have forgotten that attempt.
    """

    tries: int | Literal["auto"] | None = "auto"
    deadline_s: float = 30.0
    try_timeout_s: float = 10.0
    initial_delay_s: float = 0.1
    max_delay_s: float = 5.0

    def __post_init__(self) -> None:
        for name, number in msgspec.structs.asdict(self).items():
            convert = to_int if name == "tries" else to_float
            if name != "tries" or number not in (None, "auto"):
                msgspec.structs.force_setattr(self, name, convert(name, number))

        times_s = (self.deadline_s, self.try_timeout_s, self.initial_delay_s, self.max_delay_s)
        if (isinstance(self.tries, int) and self.tries < 1) or min(times_s) <= 0:
            raise SettingsError("tries must be at least 1, and every time must be greater than 0")


class Join(msgspec.Struct, frozen=True):
    """A call as an operation of a batch. Calls with the same `kind`, `ack` and `from_store` can share a batch."""

    operation: Any
    kind: Literal["read", "write", "conditional"]
    ack: Ack | None = None
    from_store: bool = False
    min_version: str = ""


class RetryWindow:
    """The time in which a request with a short-lived idempotency key is safe to repeat.

    The window starts with the first attempt that may have been applied. It is measured on the wall clock too, because
    the monotonic clock stops while the machine sleeps.
    """

    def __init__(self) -> None:
        self._is_open = False
        self._sent_at = self._sent_at_unix_s = 0.0

    def record_attempt(self, now: float) -> None:
        """Note that an attempt starts."""
        if not self._is_open:
            self._sent_at, self._sent_at_unix_s = now, time.time()

    def open(self) -> None:
        """Note that the last attempt may have been applied."""
        self._is_open = True

    def remaining_s(self, now: float) -> float:
        """Return the time that is left for further attempts."""
        if not self._is_open:
            return math.inf
        return RETRY_WINDOW_S - max(now - self._sent_at, time.time() - self._sent_at_unix_s)


class Call[T](msgspec.Struct, frozen=True, kw_only=True):
    """A request. `parse` returns the result from the response, or raises the error in the response.

    `is_write`: the request can change something. `idempotent`: sending it twice has the same effect as sending it once.
    `no_retry`: the request is never sent again. `wait_s`: how long the node may wait before it responds.
    `is_long_poll`: the request waits for a change, so it does not count towards `max_connections`.
    `join`: the same call as an operation, if the call can share a batch with others.
    `window`: set if the request has a short-lived idempotency key. Requests with the same keys share one window.
    """

    method: str
    target: str
    parse: Callable[[ReceivedResponse], T]
    headers: Mapping[str, str] = {}
    body: bytes | None = None
    is_write: bool = False
    idempotent: bool = True
    no_retry: bool = False
    wait_s: float = 0.0
    is_long_poll: bool = False
    join: Join | None = None
    window: RetryWindow | None = None

    def expects_response_within(self, duration_s: float) -> bool:
        """Return False if a healthy node may hold this long poll for longer."""
        return not self.is_long_poll or duration_s > self.wait_s


class Attempt(msgspec.Struct, frozen=True):
    """A request to send now.

    `timeout_s` limits each wait for the node. `deadline_s` limits the whole attempt, with its wait for a connection.
    `is_urgent`: the attempt does not queue behind the other calls of the client.
    """

    call: Call[object]
    timeout_s: float
    deadline_s: float = MAX_ATTEMPT_S
    is_urgent: bool = False
    has_passed_breaker: bool = False


class Wait(msgspec.Struct, frozen=True):
    """A pause that ends when another thread or task completes a future, or after `timeout_s`."""

    future: Future[Any]
    timeout_s: float


type Steps[T] = Generator[Attempt | Wait | float, Any, T]
"""An operation without I/O. It yields an `Attempt`, a `Wait`, or a pause in seconds, and the client carries that out.

The reply to an attempt is its response. If the attempt was joined with others, the reply is its result from the batch,
or `SEND_ALONE`. If the attempt fails, the client throws the error into the generator. A `TimeBudget` that has run out
throws `UnavailableError` at any kind of step.
"""

LET_OTHERS_RUN: Final = 0.0
"""The pause that only lets other tasks or greenlets run."""

SEND_ALONE: Final = object()
"""The reply that tells a joined call to send its own request: the batch was refused, or its result is not usable."""


@types.coroutine
def run_steps[T](steps: Steps[T], carry_out: Callable[[Any], Any]) -> Generator[Any, Any, T]:
    """Carry out each step of an operation, and pass the reply or the error back to it. Return its result.

    `carry_out` returns a generator or a coroutine, whose result is the reply. This function waits the way that
    `carry_out` does: a time budget yields further steps, `AsyncClient` awaits, and `Client` blocks without yielding.
    """
    try:
        step = next(steps)
        while True:
            try:
                reply = yield from carry_out(step)
            except KvcoreError as error:
                step = steps.throw(error)
            else:
                step = steps.send(reply)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        steps.close()  # after an interrupt or a cancellation, this runs their cleanup, such as updating the near cache


class RetryState:
    """The attempts of one call."""

    def __init__(
        self, call: Call[object], retries: Retries, clock: Callable[[], float], extra_s: float, is_urgent: bool
    ) -> None:
        self._is_urgent = is_urgent
        self._call = call
        self._retries = retries
        self._clock = clock
        self._started_at = clock()
        self._deadline_at = self._started_at + retries.deadline_s + extra_s
        self._failures = 0
        self.may_have_applied = False

    def elapsed_s(self) -> float:
        """Return the time since the start of the first attempt."""
        return self._clock() - self._started_at

    def is_overdue(self) -> bool:
        """Return True if the deadline has passed."""
        return self._clock() >= self._deadline_at

    def next_attempt(self, call: Call[object]) -> Attempt:
        """Return an attempt of `call`, which may differ from the first call, but counts towards the same limits.

        Raises:
            UnavailableError: the window has closed, for example while the process was stopped.
        """
        now = self._clock()
        remaining_s = self._deadline_at - now

        # The window is the time in which the store is sure to remember the idempotency key of an earlier attempt.
        window = self._call.window
        if window is not None:
            window_s = window.remaining_s(now)
            if window_s <= 0:
                raise UnavailableError("an attempt failed, and it is too late for a safe retry", outcome="unknown")
            window.record_attempt(now)
            remaining_s = min(remaining_s, window_s)

        timeout_s = self._retries.try_timeout_s + self._call.wait_s
        if call.body is not None and len(call.body) > LARGE_VALUE_BYTES:
            timeout_s += len(call.body) / _NODE_BYTES_PER_S

        # Sockets need times that are positive and finite, and no single wait may outlast the deadline.
        are_limits_in_range = timeout_s < remaining_s < MAX_ATTEMPT_S
        if not are_limits_in_range:
            remaining_s = min(max(remaining_s, 0.001), MAX_ATTEMPT_S)
            timeout_s = min(timeout_s, remaining_s)
        return Attempt(call, timeout_s, remaining_s, self._is_urgent)

    def pause(self, error: UnavailableError) -> Steps[None]:
        """Wait until the next attempt is due.

        Raises:
            UnavailableError: there must not be another attempt. `outcome` covers all attempts.
        """
        # If any attempt of a write may have been applied, the outcome stays "unknown" for all later attempts.
        error = cover_attempts(error, is_write=self._call.is_write, may_have_applied=self.may_have_applied)
        self.may_have_applied = error.outcome == "unknown"
        window = self._call.window
        if window is not None and self.may_have_applied:
            window.open()

        # Starting again also keeps the pauses short, so that the call ends soon after the failover.
        tries = self._retries.tries
        starts_again = error.is_failover and not isinstance(tries, int)
        self._failures = 1 if starts_again else self._failures + 1

        delay_s = backoff_s(self._retries, self._failures, error.retry_after_s)
        must_give_up = (
            self._failures >= (_AUTO_TRIES if tries == "auto" else tries or math.inf)
            or self._call.no_retry
            or (self.may_have_applied and not self._call.idempotent)
            or isinstance(error, VersionNotReachedError)  # the node has already waited
            or self._clock() + delay_s >= self._deadline_at
            or (window is not None and delay_s >= window.remaining_s(self._clock()))
        )
        if must_give_up:
            raise error

        try:
            yield delay_s
        except UnavailableError:  # a time budget has refused the pause, but knows neither the cause nor the outcome
            raise error from error.__cause__


def cover_attempts[T](result: T, *, is_write: bool, may_have_applied: bool) -> T | UnavailableError:
    """Return what to report for an operation, given the result or the error of its last attempt.

    `may_have_applied`: an earlier attempt of the operation has an unknown outcome.
    """
    if not isinstance(result, KvcoreError):
        return result
    # A read changes nothing, whatever has happened to its request.
    if not is_write:
        return result.with_outcome("not-applied") if result.outcome == "unknown" else result

    # The store gives these two errors to all attempts with the same idempotency key, so they are final.
    if not may_have_applied or isinstance(result, ConditionFailedError | ValueGoneError):
        return result
    if isinstance(result, UnavailableError):
        return result.with_outcome("unknown")

    # A refusal such as 401 would tell the caller that nothing was changed, which may not hold for the earlier attempt.
    unknown = UnavailableError(f"an attempt failed, and its retry was refused: {result}", outcome="unknown")
    unknown.__cause__ = result
    return unknown


def backoff_s(retries: Retries, failures: int, retry_after_s: float) -> float:
    """Return how long to pause after a number of failed attempts."""
    doubled_s = retries.initial_delay_s * 2.0 ** min(failures - 1, 60)  # avoids an overflow
    jittered_s = doubled_s * random.uniform(0.5, 1)  # noqa: S311 - not a secret
    return min(retry_after_s + jittered_s, retries.max_delay_s)


class Retrier:
    """Makes calls, and retries them when this is safe and useful. `url_check` must succeed once before any call."""

    def __init__(
        self, retries: Retries, clock: Callable[[], float], url_check: Call[None] | None, *, is_urgent: bool = False
    ) -> None:
        self._is_urgent = is_urgent
        self._url_check = url_check
        self._retries = retries
        self._clock = clock

    def with_retries(self, retries: Retries, *, is_urgent: bool = False) -> Retrier:
        """Return a copy with other limits. The copy checks the URL, unless that check has already succeeded."""
        return Retrier(retries, self._clock, self._url_check, is_urgent=is_urgent)

    def begin(self, call: Call[object], *, extra_s: float = 0.0) -> RetryState:
        """Start to count the attempts of a call and their time. `extra_s` extends the deadline."""
        return RetryState(call, self._retries, self._clock, extra_s, self._is_urgent)

    def run[T](self, call: Call[T], attempts: RetryState | None = None) -> Steps[T]:
        """Return the result of a call. Pass `attempts` to continue counting, or to look at the attempts afterwards.

        Raises:
            KvcoreError: the last attempt failed.
        """
        attempts = attempts or self.begin(call)
        while True:
            try:
                if self._url_check is not None:
                    yield from self.check_url(attempts)

                reply = yield attempts.next_attempt(call)
                if reply is SEND_ALONE:
                    reply = yield attempts.next_attempt(msgspec.structs.replace(call, join=None))
                return call.parse(reply) if isinstance(reply, ReceivedResponse) else reply
            except UnavailableError as error:
                yield from attempts.pause(error)
            except KvcoreError as error:
                # A refusal is not retried. But it must not hide that an earlier attempt may have been applied.
                covered = cover_attempts(error, is_write=call.is_write, may_have_applied=attempts.may_have_applied)
                raise covered from covered.__cause__

    def run_part[T](self, call: Call[T], *, is_first: bool) -> Steps[T]:
        """Return the result of one of the requests that make up a call.

        An earlier part counts as applied even if it has reported no change, because the change may have been made by
        an attempt whose response was lost.
        """
        try:
            return (yield from self.run(call))
        except KvcoreError as error:
            raise error.after(may_have_applied=call.is_write and not is_first) from error.__cause__

    def check_url(self, attempts: RetryState) -> Steps[None]:
        """Raise RequestError if the URL wrongly ends in /kv, or UnavailableError if the node cannot be asked now."""
        check = self._url_check
        if check is None:
            return

        try:
            response = yield attempts.next_attempt(check)
            check.parse(response)
        except UnavailableError as error:
            # Only the check has failed. The call itself has not been sent.
            raise error.with_outcome("not-applied") from error.__cause__
        self._url_check = None


def sync_method[**P, T](operation: Callable[Concatenate[Any, P], Steps[T]]) -> Callable[Concatenate[Any, P], T]:
    """Return a method that runs an operation and waits for the result."""

    @wraps(operation)
    def method(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = self._run_steps(operation(self._operations, *args, **kwargs))
        return result

    return method


def async_method[**P, T](
    operation: Callable[Concatenate[Any, P], Steps[T]],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return a coroutine method that runs an operation."""

    @wraps(operation)
    async def method(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = await self._run_steps(operation(self._operations, *args, **kwargs))
        return result

    return method
