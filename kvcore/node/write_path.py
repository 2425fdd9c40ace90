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

from kvcore.backends import Cache, InstallRequest, Queue, ReserveRequest, Store
from kvcore.config.settings import NO_CACHE
from kvcore.errors import DiskFullError, KvcoreError, OverloadedError, UnavailableError
from kvcore.model import FENCED, ApplyResult, Mutation, Version
from kvcore.node.apply import TtlPolicy, WriteReporter, apply_all, build_refreshes, result_for_writer
from kvcore.node.batcher import Batcher
from kvcore.node.invalidator import Invalidator
from kvcore.node.metrics import Metrics
from kvcore.node.poison import isolated_apply, isolated_refresh
from kvcore.node.tier import Tier, check_result_count, with_none_results
from kvcore.slots import TAKEN, Reservation

__all__ = ("WritePath",)

_MIN_STORE_WAIT_S: Final = 0.5


class WritePath:
    """Sends mutations to the queue or the store. `report` gets the results of those that go to the store."""

    def __init__(
        self,
        cache: Tier[Cache],
        queue: Tier[Queue] | None,
        store: Tier[Store],
        *,
        invalidator: Invalidator,
        ttl_policy: TtlPolicy,
        metrics: Metrics,
        report: WriteReporter,
    ) -> None:
        self._ttl_policy = ttl_policy
        self._metrics = metrics.writes
        self._invalidator = invalidator
        self._has_cache = cache.settings.backend != NO_CACHE
        self._report = report
        self._apply = isolated_apply(store)
        # Other nodes still read the cache while this node's circuit breaker is open, so writes always try to reach it.
        self._refresh = isolated_refresh(cache, bypass_breaker=True)
        batch_observer = metrics.tiers.batch_observer
        self._reserve = cache.batcher(
            cache.guarded("reserve", check_result_count(cache.backend.reserve), bypass_breaker=True),
            item_size=lambda request: len(request.key),
            observe=batch_observer("cache", "reserve"),
        )
        self._install = cache.batcher(
            cache.guarded("install", check_result_count(cache.backend.install)),
            item_size=lambda install: len(install.key) + len(install.entry.value or b"") + 64,
            observe=batch_observer("cache", "install"),
        )
        self._store = store.batcher(self._apply_batch, item_size=_get_size, observe=batch_observer("store", "apply"))
        self._batchers: list[Batcher[Any, Any]] = [self._reserve, self._install, self._store]
        if queue is not None:
            publish = queue.guarded("publish", partial(queue.backend.publish, "writes"))
            self._publish = queue.batcher(
                with_none_results(publish), item_size=_get_size, observe=batch_observer("queue", "publish")
            )
            self._batchers.append(self._publish)

    async def aclose(self) -> None:
        """Wait for running calls."""
        for batcher in self._batchers:
            await batcher.aclose()

    async def reserve(self, keys: Sequence[str], tokens: Sequence[str]) -> list[Reservation]:
        """Announce writes to the cache, with a token for each. If the cache does not respond, no lease is granted."""
        if not self._has_cache:
            return [TAKEN] * len(keys)
        lease_ms = self._ttl_policy.lease_ms
        requests = [
            ReserveRequest(key, token, reader=False, ttl_ms=lease_ms) for key, token in zip(keys, tokens, strict=True)
        ]
        return [
            reservation if isinstance(reservation, Reservation) else TAKEN
            for reservation in await self._reserve.many(requests)
        ]

    async def store(self, writes: Sequence[Mutation], deadline_at: float) -> list[ApplyResult | KvcoreError]:
        """Apply mutations to the store. Return a result or an error for each. `deadline_at` is a time of the event loop."""
        return await self._store.many(writes, deadline_at)

    async def accept(self, writes: Sequence[Mutation], deadline_at: float) -> list[ApplyResult | KvcoreError | None]:
        """Put plain mutations on the queue or, if it is down, `store` them. None: the queue has accepted the mutation."""
        errors = await self._publish.many(writes, deadline_at)
        results: list[ApplyResult | KvcoreError | None] = list(errors)
        queued = [write for write, error in zip(writes, errors, strict=True) if error is None]
        self._metrics.by_destination["queue"].inc(len(queued))
        if not_visible := await self._make_visible(queued, deadline_at):
            results = [not_visible.get(write.version, error) for write, error in zip(writes, errors, strict=True)]
        if len(queued) == len(writes) or asyncio.get_running_loop().time() >= deadline_at:
            return results
        failed = {
            position: error
            for position, error in enumerate(errors)
            if isinstance(error, UnavailableError) and not isinstance(error, OverloadedError)
        }
        store_results = await self.store([writes[position] for position in failed], deadline_at)
        for (position, error), result in zip(failed.items(), store_results, strict=True):
            may_be_queued = error.outcome == "unknown"
            if isinstance(result, ApplyResult):
                self._metrics.queue_fallbacks.inc()
                results[position] = result_for_writer(writes[position], result, repeated=may_be_queued)
            elif isinstance(result, UnavailableError):
                results[position] = result.after(may_have_applied=may_be_queued)
            else:
                results[position] = result
        return results

    async def _make_visible(
        self, writes: Sequence[Mutation], deadline_at: float
    ) -> dict[Version, ApplyResult | KvcoreError]:
        """Make accepted writes visible to the next read: in the cache, or else in the store.

        Return the results of those that must not get 202, by version: a fence has stopped them, or the store is overloaded.
        """
        ttl_ms = self._ttl_policy.pending_ms
        installed = await self._install.many(
            [InstallRequest(write.key, write.entry, write.token, ttl_ms(), accepted=True) for write in writes]
        )
        # A cache that is not trusted may be about to be cleared. After a long pause, a worker may have discarded the write.
        now_s = asyncio.get_running_loop().time()
        cache_suffices = self._invalidator.trusts_cache() and now_s < deadline_at
        remaining = [
            (write, is_cached)
            for write, is_cached in zip(writes, installed, strict=True)
            if not (is_cached is True and cache_suffices)
        ]
        if not remaining:
            return {}
        self._metrics.uncached.inc(len(remaining))
        # If the store is down, the queue still has them.
        results = await self.store([write for write, _ in remaining], max(deadline_at, now_s + _MIN_STORE_WAIT_S))
        not_visible: dict[Version, ApplyResult | KvcoreError] = {}
        for (write, is_cached), result in zip(remaining, results, strict=True):
            if is_cached is False and isinstance(result, ApplyResult) and result.reason == FENCED:
                not_visible[write.version] = result
            elif is_cached is not True and isinstance(result, OverloadedError):
                not_visible[write.version] = result.after(may_have_applied=True)
        return not_visible

    async def _apply_batch(self, writes: Sequence[Mutation]) -> Sequence[ApplyResult | KvcoreError]:
        """Apply a batch. On a full disk, its puts must not fail the deletes that would make room."""
        try:
            return await self._apply_and_refresh(writes)
        except DiskFullError as error:
            deletes = [write for write in writes if write.entry.value is None]
            if error.outcome == "unknown" or len(deletes) in (0, len(writes)):
                raise
            results = iter(await self._apply_and_refresh(deletes))
            return [next(results) if write.entry.value is None else copy.copy(error) for write in writes]

    async def _apply_and_refresh(self, writes: Sequence[Mutation]) -> Sequence[ApplyResult]:
        try:
            results = await apply_all(self._apply, writes)
        except UnavailableError as error:
            if error.outcome == "unknown" and self._has_cache:
                self._invalidator.expect_late_write()
            raise
        try:
            if self._has_cache:
                await self._refresh(build_refreshes(writes, results, self._ttl_policy))
        except UnavailableError:
            self._invalidator.distrust_cache()
        self._metrics.by_destination["store"].inc(len(writes))
        self._report.add(writes, results)
        return results


def _get_size(mutation: Mutation) -> int:
    return mutation.size_bytes
