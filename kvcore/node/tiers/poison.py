"""Finds the one item that makes a backend fail, so that the others of a bulk call succeed.

A backend may have a bug that one rare value triggers. The core then makes the call for each half, and so on, until it has
found the item. First it makes the call with a harmless item: if that fails too, the whole backend is broken, and the
caller tries again later.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from kvcore.backends import Cache, RefreshRequest, Store
from kvcore.errors import BackendError, UnavailableError
from kvcore.logs import log_fields
from kvcore.model import NEVER, ZERO, ApplyResult, ApplyStatus, Entry, Mutation
from kvcore.node.tiers.tier import Tier, check_result_count
from kvcore.node.writes.apply import result_for_writer

__all__ = ("PROBE_KEY", "isolated_apply", "isolated_refresh")

logger = logging.getLogger(__name__)

PROBE_KEY: Final = "kvcore.probe"
"""The key of harmless items. They leave nothing in a store or cache."""

Item = TypeVar("Item")
Result = TypeVar("Result")
BulkCall = Callable[[Sequence[Item]], Awaitable[Sequence[Result]]]


def isolated_apply(
    store: Tier[Store],
    *,
    deadline_s: float | None = None,
    defer: Callable[[Mutation], Awaitable[None]] | None = None,
) -> BulkCall[Mutation, ApplyResult]:
    """Return the store's `apply`, guarded. A mutation that triggers a bug in the store is REJECTED.

    A store may be unavailable for a single key, as CockroachDB is if a range has lost its majority. With `defer`, such a
    mutation is passed to that function, and its status is UNKNOWN.
    """
    apply = store.guarded("apply", check_result_count(store.backend.apply), deadline_s=deadline_s)

    async def probe(mutations: Sequence[Mutation]) -> None:
        await _probe(apply, Mutation(PROBE_KEY, Entry(mutations[0].version), NEVER))

    async def apply_one(mutation: Mutation) -> ApplyResult:
        await probe([mutation])
        try:
            (result,) = await apply([mutation])
        except BackendError as error:
            return ApplyResult(ApplyStatus.REJECTED, reason=str(error))
        except UnavailableError:
            if defer is None:
                raise
            await probe([mutation])
            await defer(mutation)
            return ApplyResult(ApplyStatus.UNKNOWN)
        return result

    def adjust_retried(mutation: Mutation, result: ApplyResult) -> ApplyResult:
        return result_for_writer(mutation, result, repeated=True)

    return _bisect_on_error(
        apply, apply_one, adjust_retried=adjust_retried, check_available=None if defer is None else probe
    )


def isolated_refresh(
    cache: Tier[Cache], *, deadline_s: float | None = None, bypass_breaker: bool = False
) -> BulkCall[RefreshRequest, bool]:
    """Return the cache's `refresh`, guarded. An entry that triggers a bug in the cache is not cached."""
    refresh = cache.guarded(
        "refresh", check_result_count(cache.backend.refresh), deadline_s=deadline_s, bypass_breaker=bypass_breaker
    )

    async def refresh_one(request: RefreshRequest) -> bool:
        await _probe(refresh, RefreshRequest(PROBE_KEY, ZERO, None, 1))
        try:
            (was_stale,) = await refresh([RefreshRequest(request.key, request.version, None, request.ttl_ms)])
        except BackendError as error:
            logger.error(  # noqa: TRY400 - the tier has logged the traceback
                "a key may be stale in the cache until it expires there: %s", error, extra=log_fields(key=request.key)
            )
            return False
        return was_stale

    return _bisect_on_error(refresh, refresh_one, adjust_retried=lambda _, result: result)


async def _probe(call: BulkCall[Item, Any], probe_item: Item) -> None:
    try:
        await call([probe_item])
    except BackendError as error:
        raise UnavailableError(str(error)) from error


def _bisect_on_error(
    call: BulkCall[Item, Result],
    call_one: Callable[[Item], Awaitable[Result]],
    *,
    adjust_retried: Callable[[Item, Result], Result],
    check_available: Callable[[Sequence[Item]], Awaitable[None]] | None = None,
) -> BulkCall[Item, Result]:
    """Return a function that makes `call` and, after a `BackendError`, repeats it for each half, down to `call_one`.

    It does the same after any `UnavailableError` if `check_available` finds that the backend works. `adjust_retried` corrects the
    results of items that an earlier call may have done already.
    """

    async def bisect(items: Sequence[Item]) -> Sequence[Result]:
        try:
            return await call(items)
        except UnavailableError as error:
            if not isinstance(error, BackendError):
                if check_available is None:
                    raise
                await check_available(items)
            is_retry = error.outcome == "unknown"
        try:
            if len(items) == 1:
                results = [await call_one(items[0])]
            else:
                middle = len(items) // 2
                results = [*await bisect(items[:middle]), *await bisect(items[middle:])]
            return list(map(adjust_retried, items, results)) if is_retry else results
        except UnavailableError as error:
            raise error.after(may_have_applied=True) from error.__cause__  # an earlier call may have done a part

    return bisect
