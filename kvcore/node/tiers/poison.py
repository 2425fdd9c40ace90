"""Finds the one item that makes a bulk call fail, so that the others succeed.

A backend may refuse one item, or have a bug that one rare value triggers. `bisect` then makes the call for each half,
and so on, until it has found the item. Before a write is blamed for a bug, the call is made with a *probe*, which is a
harmless item. If the probe fails too, the whole backend is broken, and the caller tries again later.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from kvcore.backends import RefreshRequest, Store
from kvcore.errors import (
    BackendError,
    DamagedStoreError,
    KvcoreError,
    RejectedByStoreError,
    UnavailableError,
    copy_error,
)
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation
from kvcore.node.logs import log_fields
from kvcore.node.tiers.tier import Tier

__all__ = (
    "KEY_UNAVAILABLE",
    "PROBE",
    "BulkCall",
    "bisect",
    "isolated",
    "isolated_apply",
    "isolated_refresh",
    "result_of_repeat",
    "split_on_damage",
)

logger = logging.getLogger(__name__)

PROBE: Final = Mutation("kvcore.probe", Entry(ZERO))
"""The mutation that tests a tier. It leaves nothing in a store or cache."""
KEY_UNAVAILABLE: Final = ApplyResult(ApplyStatus.UNKNOWN, ZERO)
"""The result of a mutation that got no reply although the store works for other keys. It must be sent again."""
_MAX_FAILED_CALLS: Final = 24
"""After so many failed calls, the backend counts as broken. They suffice to find two bad items among a thousand."""

Item = TypeVar("Item")
Result = TypeVar("Result")
BulkCall = Callable[[Sequence[Item]], Awaitable[Sequence[Result]]]


async def bisect(
    call: BulkCall[Item, Result],
    items: Sequence[Item],
    recover: Callable[[Sequence[Item], KvcoreError], Awaitable[Sequence[Result] | None]],
) -> Sequence[Result]:
    """Return the results of a bulk call. Like the call, this may return results for the first items only.

    After an error, `recover` gets the items of the failed call. It can return their results or raise an error. If there
    are several items, it can also return None, and the call is then repeated for each half of them.
    """
    try:
        return await call(items)
    except KvcoreError as error:
        results = await recover(items, error)
        if results is not None:
            return results

    middle = len(items) // 2
    first = await bisect(call, items[:middle], recover)
    if len(first) < middle:  # the call has stopped early, and the results must have no gap
        return first

    second = await bisect(call, items[middle:], recover)
    return [*first, *second]


async def split_on_damage(part: Sequence[object], error: KvcoreError) -> Sequence[KvcoreError] | None:
    """A `recover` for `bisect`: damage in the store fails only the items that meet it. Other errors fail all items."""
    if isinstance(error, DamagedStoreError) and error.outcome == "not-applied" and len(part) > 1:
        return None
    return [copy_error(error) for _ in part]


def isolated(call: BulkCall[Item, Result]) -> BulkCall[Item, Result | KvcoreError]:
    """Return a guarded bulk call in which an item that triggers a bug gets `BackendError`, and the others succeed."""

    def run(items: Sequence[Item]) -> Awaitable[Sequence[Result | KvcoreError]]:
        failures = 0

        async def recover(part: Sequence[Item], error: KvcoreError) -> Sequence[Result | KvcoreError] | None:
            nonlocal failures
            failures += 1
            # None makes `bisect` try each half.
            if isinstance(error, BackendError) and len(part) > 1 and failures < _MAX_FAILED_CALLS:
                return None

            # After the first failure, these items were also part of an earlier call, which may have had an effect.
            if isinstance(error, UnavailableError):
                error = error.after(may_have_applied=failures > 1)
            return [copy_error(error) for _ in part]

        return bisect(call, items, recover)

    return run


def isolated_apply(
    store: Tier[Store],
    *,
    deadline_s: float = 0,
    skip_unavailable_keys: bool = False,
) -> BulkCall[Mutation, ApplyResult]:
    """Return the store's `apply`, guarded. A mutation that the store refuses, or that triggers a bug, is REJECTED.

    A store may be unavailable for a single key, as CockroachDB is if a range has lost its majority. With
    `skip_unavailable_keys`, the other mutations are applied, and the result of such a mutation is `KEY_UNAVAILABLE`.
    """
    apply = store.for_writes().guarded(
        "apply", store.backend.apply, results_for="all", deadline_s=deadline_s, refusals=(RejectedByStoreError,)
    )

    async def run(mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        may_have_applied = False

        async def recover(part: Sequence[Mutation], error: KvcoreError) -> Sequence[ApplyResult] | None:
            nonlocal may_have_applied
            # Any other error means that the store is unavailable. The probe raises if that holds for other keys too.
            if not isinstance(error, (BackendError, RejectedByStoreError)):
                if not skip_unavailable_keys:
                    raise error
                await _probe(apply, PROBE)

            # The failed call may have stored some mutations. None makes `bisect` try each half.
            may_have_applied = True
            return None if len(part) > 1 else [await _apply_alone(apply, part[0], skip_unavailable_keys)]

        try:
            results = await bisect(apply, mutations, recover)
        except UnavailableError as error:
            raise error.after(may_have_applied=may_have_applied) from error.__cause__
        return list(map(result_of_repeat, results)) if may_have_applied else results

    return run


async def _apply_alone(
    apply: BulkCall[Mutation, ApplyResult], mutation: Mutation, skip_unavailable_keys: bool
) -> ApplyResult:
    """Apply a mutation that has failed, right after a probe has shown that the store works."""
    await _probe(apply, PROBE)

    try:
        (result,) = await apply([mutation])
    except (BackendError, RejectedByStoreError) as error:
        return ApplyResult(ApplyStatus.REJECTED, reason=str(error))
    except UnavailableError:
        if not skip_unavailable_keys:
            raise
        # Blame the key only if the store still works. Otherwise this probe raises.
        await _probe(apply, PROBE)
        return KEY_UNAVAILABLE
    return result


def result_of_repeat(result: ApplyResult) -> ApplyResult:
    """Return the result of a mutation that was sent before. It may have been applied then, and overwritten since.

    So it must not count as superseded: its writer would send it a third time, with a higher version.
    """
    return replace(result, status=ApplyStatus.UNKNOWN) if result.status is ApplyStatus.SUPERSEDED else result


def isolated_refresh(refresh: BulkCall[RefreshRequest, bool]) -> BulkCall[RefreshRequest, bool]:
    """Return a guarded `refresh` that empties the slot of an entry if that entry triggers a bug in the cache."""

    async def recover(part: Sequence[RefreshRequest], error: KvcoreError) -> Sequence[bool] | None:
        if not isinstance(error, BackendError):
            raise error
        # None makes `bisect` try each half, until one request is left.
        if len(part) > 1:
            return None

        # The probe raises if the whole cache is broken. Otherwise refresh without the entry, which only drops old data.
        await _probe(refresh, RefreshRequest(PROBE.key, ZERO, None, 1))
        try:
            return await refresh([replace(part[0], entry=None)])
        except BackendError as second_error:
            logger.error(  # noqa: TRY400 - the tier has logged the traceback
                "a key may be stale in the cache until it expires there: %s",
                second_error,
                extra=log_fields(key=part[0].key),
            )
            return [False]

    return lambda requests: bisect(refresh, requests, recover)


async def _probe(call: BulkCall[Item, Any], probe: Item) -> None:
    try:
        await call([probe])
    except (BackendError, RejectedByStoreError) as error:
        raise UnavailableError(str(error)) from error
