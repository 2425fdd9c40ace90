"""Finds the one item that makes a backend fail, so that the others of a bulk call succeed.

A backend may have a bug that one rare value triggers. The core then makes the call for each half, and so on, until it has
found the item. First it makes the call with a harmless item: if that fails too, the whole backend is broken, and the
caller tries again later.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from kvcore.backends import Cache, Refresh, Store
from kvcore.errors import BackendError, UnavailableError
from kvcore.logs import about
from kvcore.model import NEVER, ZERO, Entry, Mutation, Outcome, Verdict
from kvcore.node.applying import answer_to
from kvcore.node.tiers import Tier, complete

__all__ = ("PROBE_KEY", "isolated_apply", "isolated_refresh")

logger = logging.getLogger(__name__)

PROBE_KEY: Final = "kvcore.probe"
"""The key of harmless items. They leave nothing in a store or cache."""

Item = TypeVar("Item")
Result = TypeVar("Result")
Bulk = Callable[[Sequence[Item]], Awaitable[Sequence[Result]]]


def isolated_apply(
    store: Tier[Store],
    *,
    deadline_s: float | None = None,
    put_off: Callable[[Mutation], Awaitable[None]] | None = None,
) -> Bulk[Mutation, Outcome]:
    """Return the store's `apply`, guarded. A mutation that triggers a bug in the store is REJECTED.

    A store may be unavailable for a single key, as CockroachDB is if a range has lost its majority. With `put_off`, such a
    mutation is passed to that function, and its outcome is UNKNOWN.
    """
    apply = store.guarded("apply", complete(store.backend.apply), deadline_s=deadline_s)

    async def probe(mutations: Sequence[Mutation]) -> None:
        await _probe(apply, Mutation(PROBE_KEY, Entry(mutations[0].version), NEVER))

    async def apply_one(mutation: Mutation) -> Outcome:
        await probe([mutation])
        try:
            (outcome,) = await apply([mutation])
        except BackendError as error:
            return Outcome(Verdict.REJECTED, reason=str(error))
        except UnavailableError:
            if put_off is None:
                raise
            await probe([mutation])
            await put_off(mutation)
            return Outcome(Verdict.UNKNOWN)
        return outcome

    def doubt(mutation: Mutation, outcome: Outcome) -> Outcome:
        return answer_to(mutation, outcome, repeated=True)

    return _halving(apply, apply_one, doubt=doubt, if_unavailable=None if put_off is None else probe)


def isolated_refresh(
    cache: Tier[Cache], *, deadline_s: float | None = None, insists: bool = False
) -> Bulk[Refresh, bool]:
    """Return the cache's `refresh`, guarded. An entry that triggers a bug in the cache is not cached."""
    refresh = cache.guarded("refresh", complete(cache.backend.refresh), deadline_s=deadline_s, insists=insists)

    async def refresh_one(one: Refresh) -> bool:
        await _probe(refresh, Refresh(PROBE_KEY, ZERO, None, 1))
        try:
            (was_stale,) = await refresh([Refresh(one.key, one.version, None, one.lifetime_ms)])
        except BackendError as error:
            logger.error("a key may be stale in the cache until it expires there: %s", error, extra=about(key=one.key))  # noqa: TRY400 - the tier has logged the traceback
            return False
        return was_stale

    return _halving(refresh, refresh_one, doubt=lambda _, result: result)


async def _probe(call: Bulk[Item, Any], harmless: Item) -> None:
    try:
        await call([harmless])
    except BackendError as error:
        raise UnavailableError(str(error)) from error


def _halving(
    call: Bulk[Item, Result],
    call_one: Callable[[Item], Awaitable[Result]],
    *,
    doubt: Callable[[Item, Result], Result],
    if_unavailable: Callable[[Sequence[Item]], Awaitable[None]] | None = None,
) -> Bulk[Item, Result]:
    """Return a function that makes `call` and, after a `BackendError`, repeats it for each half, down to `call_one`.

    It does the same after any `UnavailableError` if `if_unavailable` finds that the backend works. `doubt` corrects the
    results of items that an earlier call may have done already.
    """

    async def isolated(items: Sequence[Item]) -> Sequence[Result]:
        try:
            return await call(items)
        except UnavailableError as error:
            if not isinstance(error, BackendError):
                if if_unavailable is None:
                    raise
                await if_unavailable(items)
            is_repeated = error.outcome == "unknown"
        try:
            if len(items) == 1:
                results = [await call_one(items[0])]
            else:
                middle = len(items) // 2
                results = [*await isolated(items[:middle]), *await isolated(items[middle:])]
            return list(map(doubt, items, results)) if is_repeated else results
        except UnavailableError as error:
            raise error.after(may_have_applied=True) from error.__cause__  # an earlier call may have done a part

    return isolated
