"""Operations without I/O, which both clients share, and how they repeat requests."""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine, Generator, Mapping
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

import httpx
import msgspec

from kvcore.errors import ConditionFailedError, KvcoreError, SettingsError, UnavailableError, VersionNotReachedError

__all__ = ("Attempt", "Attempts", "Call", "Retries", "Retrying", "Steps", "awaitable", "backoff_s", "blocking")

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Retries(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How often a client sends a request, and how long it waits.

    `tries` is the largest number of attempts. Each may take `try_timeout_s` without receiving anything, and all of them,
    with the pauses between them, `deadline_s`.

    The first pause is `first_pause_s`. Each further pause is twice as long, up to `longest_pause_s`, and is shortened at
    random by up to half. If the node sends `Retry-After`, that time is added.
    """

    tries: int = 4
    deadline_s: float = 30.0
    try_timeout_s: float = 10.0
    first_pause_s: float = 0.1
    longest_pause_s: float = 5.0

    def __post_init__(self) -> None:
        if self.tries < 1 or min(self.deadline_s, self.try_timeout_s, self.first_pause_s, self.longest_pause_s) <= 0:
            raise SettingsError("tries must be at least 1, and every time must be greater than 0")


class Call(msgspec.Struct, Generic[T_co], frozen=True, kw_only=True):
    """A request. `read` returns the result from the answer, or raises the error that the answer means.

    `writes`: the request can change something. `repeatable`: sending it twice has the same effect as sending it once.
    `once`: never send it again. `wait_s`: how long the node may wait before it answers.
    """

    method: str
    target: str
    read: Callable[[httpx.Response], T_co]
    headers: Mapping[str, str] = {}
    body: bytes | None = None
    writes: bool = False
    repeatable: bool = True
    once: bool = False
    wait_s: float = 0.0


class Attempt(msgspec.Struct, frozen=True):
    """A request to send now, and how many seconds to wait for the answer."""

    call: Call[object]
    timeout_s: float


Steps = Generator[Attempt | float, Any, T]
"""An operation without I/O. It yields attempts, each to be answered with a response or an error, and pauses in seconds."""


class Attempts:
    """The attempts of one call."""

    def __init__(self, call: Call[object], retries: Retries, clock: Callable[[], float], extra_s: float) -> None:
        self._call = call
        self._retries = retries
        self._clock = clock
        self._start_s = clock()
        self._deadline_s = self._start_s + retries.deadline_s + extra_s
        self._failed = 0
        self.may_have_applied = False

    def elapsed_s(self) -> float:
        """Return the time since the start of the first attempt."""
        return self._clock() - self._start_s

    def timeout_s(self) -> float:
        """Return how long the next attempt may take."""
        remaining_s = max(self._deadline_s - self._clock(), 0.001)
        return min(remaining_s, self._retries.try_timeout_s + self._call.wait_s)

    def pause_after(self, error: UnavailableError) -> float:
        """Return how many seconds to wait before the next attempt.

        Raises:
            UnavailableError: there must not be another attempt. `outcome` covers all attempts.
        """
        if not self._call.writes:
            error.outcome = "not-applied"
        error = error.after(may_have_applied=self.may_have_applied)
        self.may_have_applied = error.outcome == "unknown"
        self._failed += 1
        pause_s = backoff_s(self._retries, self._failed, error.retry_after_s)
        if (
            self._failed >= self._retries.tries
            or self._call.once
            or (self.may_have_applied and not self._call.repeatable)
            or isinstance(error, VersionNotReachedError)  # the node has already waited
            or self._clock() + pause_s >= self._deadline_s
        ):
            raise error
        return pause_s


def backoff_s(retries: Retries, failed: int, retry_after_s: float) -> float:
    """Return how long to pause after a number of failed attempts."""
    doubled_s = retries.first_pause_s * 2.0 ** min(failed - 1, 60)  # avoids an overflow
    jittered_s = doubled_s * random.uniform(0.5, 1)  # noqa: S311 - not a secret
    return min(retry_after_s + jittered_s, retries.longest_pause_s)


class Retrying:
    """Makes calls, and repeats them when this is safe and useful."""

    def __init__(self, retries: Retries, clock: Callable[[], float]) -> None:
        self._retries = retries
        self._clock = clock

    def begin(self, call: Call[object], *, extra_s: float = 0.0) -> Attempts:
        """Start to count the attempts of a call and their time. `extra_s` extends the deadline."""
        return Attempts(call, self._retries, self._clock, extra_s)

    def result(self, call: Call[T], attempts: Attempts | None = None) -> Steps[T]:
        """Return the result of a call. It can share the attempts of an earlier call.

        Raises:
            KvcoreError: the last attempt failed.
        """
        attempts = attempts or self.begin(call)
        while True:
            try:
                return call.read((yield Attempt(call, attempts.timeout_s())))
            except UnavailableError as error:
                pause_s = attempts.pause_after(error)
            except KvcoreError as error:
                # A failed condition covers all attempts, which share an idempotency key. Other refusals cover only the last.
                if attempts.may_have_applied and not isinstance(error, ConditionFailedError):
                    raise UnavailableError(f"an attempt failed, and its retry was refused: {error}") from error
                raise
            yield pause_s

    def part(self, call: Call[T], *, may_have_applied: bool) -> Steps[T]:
        """Return the result of one of several calls. `may_have_applied`: an earlier one may have changed something."""
        try:
            return (yield from self.result(call))
        except UnavailableError as error:
            raise error.after(may_have_applied=may_have_applied) from None


def blocking(operation: Callable[Concatenate[Any, P], Steps[T]]) -> Callable[Concatenate[Any, P], T]:
    """Return a method that does an operation and waits for the result."""

    @wraps(operation)
    def method(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        result: T = self._drive(operation(self._operations, *arguments, **options))
        return result

    return method


def awaitable(
    operation: Callable[Concatenate[Any, P], Steps[T]],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return a coroutine method that does an operation."""

    @wraps(operation)
    async def method(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        result: T = await self._drive(operation(self._operations, *arguments, **options))
        return result

    return method
