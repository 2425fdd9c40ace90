"""The write path: reserve the slots in the cache, then write to the queue ("accepted") or to the store.

The queue confirms a write before the cache gets it, so no reader sees a write that was never accepted. A failing cache
never fails a write. `kvcore.slots` explains the order of the steps.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from kvcore.backends import Cache, Install, Queue, Reserve, Store
from kvcore.config.settings import NO_CACHE
from kvcore.errors import DiskFullError, KvcoreError, OverloadedError, UnavailableError
from kvcore.model import FENCED, Mutation, Outcome, Version
from kvcore.node.applying import Lifetimes, WriteReport, answer_to, apply_all, refreshes
from kvcore.node.batching import Batcher
from kvcore.node.invalidator import Invalidator
from kvcore.node.isolating import isolated_apply, isolated_refresh
from kvcore.node.metrics import Metrics
from kvcore.node.tiers import Tier, complete, nothing_of
from kvcore.slots import TAKEN, Reservation

__all__ = ("WritePath",)

_MIN_STORE_WAIT_S: Final = 0.5


class WritePath:
    """Sends mutations to the queue or the store. `report` gets the outcomes of those that go to the store."""

    def __init__(
        self,
        cache: Tier[Cache],
        queue: Tier[Queue] | None,
        store: Tier[Store],
        *,
        invalidator: Invalidator,
        lifetimes: Lifetimes,
        metrics: Metrics,
        report: WriteReport,
    ) -> None:
        self._lifetimes = lifetimes
        self._metrics = metrics.writes
        self._invalidator = invalidator
        self._has_cache = cache.settings.backend != NO_CACHE
        self._report = report
        self._apply = isolated_apply(store)
        # Other nodes still read the cache while this node's circuit breaker is open, so writes always try to reach it.
        self._refresh = isolated_refresh(cache, insists=True)
        batches = metrics.tiers.batches
        self._reserve = cache.batcher(
            cache.guarded("reserve", complete(cache.backend.reserve), insists=True),
            weigh=lambda asked: len(asked.key),
            observe=batches("cache", "reserve"),
        )
        self._install = cache.batcher(
            cache.guarded("install", complete(cache.backend.install)),
            weigh=lambda install: len(install.key) + len(install.entry.value or b"") + 64,
            observe=batches("cache", "install"),
        )
        self._store = store.batcher(self._apply_what_fits, weigh=_size_of, observe=batches("store", "apply"))
        self._batchers: list[Batcher[Any, Any]] = [self._reserve, self._install, self._store]
        if queue is not None:
            publish = queue.guarded("publish", partial(queue.backend.publish, "writes"))
            self._publish = queue.batcher(nothing_of(publish), weigh=_size_of, observe=batches("queue", "publish"))
            self._batchers.append(self._publish)

    async def aclose(self) -> None:
        """Wait for running calls."""
        for batcher in self._batchers:
            await batcher.aclose()

    async def reserve(self, keys: Sequence[str], tokens: Sequence[str]) -> list[Reservation]:
        """Announce writes to the cache, with a token for each. If the cache does not respond, no lease is granted."""
        if not self._has_cache:
            return [TAKEN] * len(keys)
        lease_ms = self._lifetimes.lease_ms
        asked = [
            Reserve(key, token, reader=False, lifetime_ms=lease_ms) for key, token in zip(keys, tokens, strict=True)
        ]
        return [slot if isinstance(slot, Reservation) else TAKEN for slot in await self._reserve.many(asked)]

    async def store(self, writes: Sequence[Mutation], until_s: float) -> list[Outcome | KvcoreError]:
        """Apply mutations to the store. Return an outcome or an error for each. `until_s` is a time of the event loop."""
        return await self._store.many(writes, until_s)

    async def accept(self, writes: Sequence[Mutation], until_s: float) -> list[Outcome | KvcoreError | None]:
        """Put plain mutations on the queue or, if it is down, `store` them. None: the queue has accepted the mutation."""
        errors = await self._publish.many(writes, until_s)
        results: list[Outcome | KvcoreError | None] = list(errors)
        queued = [write for write, error in zip(writes, errors, strict=True) if error is None]
        self._metrics.ways["queue"].inc(len(queued))
        if hidden := await self._show(queued, until_s):
            results = [hidden.get(write.version, error) for write, error in zip(writes, errors, strict=True)]
        if len(queued) == len(writes) or asyncio.get_running_loop().time() >= until_s:
            return results
        failed = {
            position: error
            for position, error in enumerate(errors)
            if isinstance(error, UnavailableError) and not isinstance(error, OverloadedError)
        }
        outcomes = await self.store([writes[position] for position in failed], until_s)
        for (position, error), outcome in zip(failed.items(), outcomes, strict=True):
            may_be_queued = error.outcome == "unknown"
            if isinstance(outcome, Outcome):
                self._metrics.past_queue.inc()
                results[position] = answer_to(writes[position], outcome, repeated=may_be_queued)
            elif isinstance(outcome, UnavailableError):
                results[position] = outcome.after(may_have_applied=may_be_queued)
            else:
                results[position] = outcome
        return results

    async def _show(self, writes: Sequence[Mutation], until_s: float) -> dict[Version, Outcome | KvcoreError]:
        """Make accepted writes visible to the next read: in the cache, or else in the store.

        Return the results of those that must not get 202, by version: a fence has stopped them, or the store is overloaded.
        """
        lifetime_ms = self._lifetimes.pending_ms
        installed = await self._install.many(
            [Install(write.key, write.entry, write.token, lifetime_ms(), accepted=True) for write in writes]
        )
        # A cache that is not trusted may be about to be cleared. After a long pause, a worker may have discarded the write.
        now_s = asyncio.get_running_loop().time()
        is_enough = self._invalidator.trusts_cache() and now_s < until_s
        rest = [
            (write, shown) for write, shown in zip(writes, installed, strict=True) if not (shown is True and is_enough)
        ]
        if not rest:
            return {}
        self._metrics.uncached.inc(len(rest))
        # If the store is down, the queue still has them.
        outcomes = await self.store([write for write, _ in rest], max(until_s, now_s + _MIN_STORE_WAIT_S))
        hidden: dict[Version, Outcome | KvcoreError] = {}
        for (write, shown), outcome in zip(rest, outcomes, strict=True):
            if shown is False and isinstance(outcome, Outcome) and outcome.reason == FENCED:
                hidden[write.version] = outcome
            elif shown is not True and isinstance(outcome, OverloadedError):
                hidden[write.version] = outcome.after(may_have_applied=True)
        return hidden

    async def _apply_what_fits(self, writes: Sequence[Mutation]) -> Sequence[Outcome | KvcoreError]:
        """Apply a batch. On a full disk, its puts must not fail the deletes that would make room."""
        try:
            return await self._apply_and_refresh(writes)
        except DiskFullError as error:
            deletes = [write for write in writes if write.entry.value is None]
            if error.outcome == "unknown" or len(deletes) in (0, len(writes)):
                raise
            outcomes = iter(await self._apply_and_refresh(deletes))
            return [next(outcomes) if write.entry.value is None else copy.copy(error) for write in writes]

    async def _apply_and_refresh(self, writes: Sequence[Mutation]) -> Sequence[Outcome]:
        try:
            outcomes = await apply_all(self._apply, writes)
        except UnavailableError as error:
            if error.outcome == "unknown" and self._has_cache:
                self._invalidator.expect_late_write()
            raise
        try:
            if self._has_cache:
                await self._refresh(refreshes(writes, outcomes, self._lifetimes))
        except UnavailableError:
            self._invalidator.suspect()
        self._metrics.ways["store"].inc(len(writes))
        self._report.add(writes, outcomes)
        return outcomes


def _size_of(mutation: Mutation) -> int:
    return mutation.size_bytes
