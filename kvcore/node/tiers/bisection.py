"""Finds the item that has made a bulk call fail, so that the other items succeed.

A backend may refuse one item, or have a bug that one rare value triggers. `bisect` then makes the call for each half,
and so on, until it has found the item. Before a write is blamed for a bug, the call is made with a *probe*, which is a
harmless item. If the probe fails too, the whole backend is broken, and the caller tries again later.
"""

from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from kvcore.errors import (
    BackendError,
    DamagedStoreError,
    KvcoreError,
    RejectedByStoreError,
    UnavailableError,
    copy_error,
)
from kvcore.model import ZERO, Entry, Mutation

PROBE: Final = Mutation("kvcore.probe", Entry(ZERO))
"""The mutation that tests a tier. It leaves nothing in a store or cache."""
_MAX_FAILED_CALLS: Final = 24
"""After so many failed calls, the backend counts as broken. They suffice to find two bad items among a thousand."""


class FailedCall[ItemT](NamedTuple):
    """A bulk call that has failed. `failed_calls` also counts the earlier calls of the same bisection."""

    items: Sequence[ItemT]
    error: KvcoreError
    failed_calls: int = 1


class Resend(Enum):
    """How to repeat a bulk call that has failed."""

    WHOLE = auto()
    IN_HALVES = auto()


type BulkCall[ItemT, Result] = Callable[[Sequence[ItemT]], Awaitable[Sequence[Result]]]
type Recover[ItemT, Result] = Callable[[FailedCall[ItemT]], Awaitable[Sequence[Result] | Resend]]
"""Returns the results of the failed items, or says how to try them again. If it raises an error, the bisection ends."""


async def bisect[ItemT, Result](
    call: BulkCall[ItemT, Result], failure: FailedCall[ItemT], recover: Recover[ItemT, Result]
) -> list[Result]:
    """Return the results for the items of a failed call. Like the call, this may return only the first results."""
    results: list[Result] = []
    untried_parts: list[Sequence[ItemT]] = []
    part, _, failed_calls = failure
    outcome = await recover(failure)

    while True:
        if outcome is Resend.IN_HALVES:
            middle = len(part) // 2
            untried_parts.append(part[middle:])
            part = part[:middle]
        elif outcome is not Resend.WHOLE:
            results += outcome
            has_stopped_early = len(outcome) < len(part)
            if has_stopped_early or not untried_parts:
                return results
            part = untried_parts.pop()

        try:
            outcome = await call(part)
        except KvcoreError as error:
            failed_calls += 1
            outcome = await recover(FailedCall(part, error, failed_calls))


async def split_on_bug(failure: FailedCall[Any]) -> Sequence[KvcoreError] | Resend:
    """Let a bug in the backend fail only the items that trigger it. Other errors fail all items."""
    items, error, failed_calls = failure
    if isinstance(error, BackendError) and len(items) > 1 and failed_calls < _MAX_FAILED_CALLS:
        return Resend.IN_HALVES

    # After the first failure, these items were also part of an earlier call, which may have had an effect.
    if isinstance(error, UnavailableError):
        error = error.after(may_have_applied=failed_calls > 1)
    return [copy_error(error) for _ in items]


async def split_on_damage(failure: FailedCall[Any]) -> Sequence[KvcoreError] | Resend:
    """Let damage in the store fail only the items that meet it. Other errors fail all items."""
    items, error, _ = failure
    if isinstance(error, DamagedStoreError) and error.outcome == "not-applied" and len(items) > 1:
        return Resend.IN_HALVES
    return [copy_error(error) for _ in items]


async def probe[ItemT](call: BulkCall[ItemT, Any], harmless_item: ItemT) -> None:
    """Raise `UnavailableError` if a call fails even for a harmless item."""
    try:
        await call([harmless_item])
    except (BackendError, RejectedByStoreError) as error:
        raise UnavailableError(str(error)) from error
