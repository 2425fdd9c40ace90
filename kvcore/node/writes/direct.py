"""Writes that go straight to the store. The cache is refreshed afterwards; a failing cache never fails a write."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from functools import partial
from operator import attrgetter

from kvcore.backends import Store
from kvcore.backends.operations import Requester
from kvcore.config.settings import LimitSettings
from kvcore.errors import DiskFullError, KvcoreError, UnavailableError, copy_error
from kvcore.model import LARGE_VALUE_BYTES, ApplyResult, Mutation
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.poison import BulkCall, bisect, isolated_apply, split_on_damage
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.apply import WriteObserver, apply_all

__all__ = ("DirectWriter",)


class DirectWriter:
    """Applies mutations to the store. `observer` gets their results."""

    def __init__(
        self,
        limits: LimitSettings,
        cache: CacheCoordinator,
        store: Tier[Store],
        *,
        metrics: Metrics,
        observer: WriteObserver,
    ) -> None:
        self._cache_refresher = cache.refresher
        self._written = metrics.writes.by_destination["store"]
        self._observer = observer

        observe = metrics.tiers.batch_observer("store", "apply")
        self._batcher: Batcher[Mutation, ApplyResult] = store.batcher(
            partial(self._apply_batch, isolated_apply(store)), item_size=attrgetter("size_bytes"), observe=observe
        )

        # A large value can take seconds. So large values have their own batcher, which sends them one by one, and other
        # writes do not wait behind them. Each counts as one full batch, or two of them would exceed the waiting limit.
        self._large_value_batcher: Batcher[Mutation, ApplyResult] = store.batcher(
            partial(self._apply_batch, isolated_apply(store.without_breaker(), deadline_s=limits.write_deadline_s)),
            item_size=lambda write: min(write.size_bytes, store.tuning.batch_bytes),
            observe=observe,
            in_flight=1,
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._batcher.aclose()
        await self._large_value_batcher.aclose()

    def store(
        self, writes: Sequence[Mutation], deadline_at: float, requesters: Sequence[Requester] = ()
    ) -> Awaitable[list[ApplyResult | KvcoreError]]:
        """Return a result or an error for each mutation. See `Batcher.many` for the other arguments."""
        batcher = self._batcher
        for write in writes:
            if len(write.entry.value or b"") > LARGE_VALUE_BYTES:
                batcher = self._large_value_batcher
        return batcher.many(writes, deadline_at, requesters)

    def _apply_batch(
        self, apply: BulkCall[Mutation, ApplyResult], writes: Sequence[Mutation]
    ) -> Awaitable[Sequence[ApplyResult | KvcoreError]]:
        return bisect(partial(self._commit, apply), writes, split_on_damage)

    async def _commit(
        self, apply: BulkCall[Mutation, ApplyResult], writes: Sequence[Mutation]
    ) -> Sequence[ApplyResult | KvcoreError]:
        """Apply writes, and refresh the cache. If the disk is full, apply the deletes alone: they free space."""
        try:
            results = await apply_all(apply, writes)
        except UnavailableError as error:
            self._cache_refresher.record_failed_write(error)

            deletes = [write for write in writes if write.entry.value is None]
            is_refused_for_space = isinstance(error, DiskFullError) and error.outcome != "unknown"
            has_puts_and_deletes = 0 < len(deletes) < len(writes)
            if not (is_refused_for_space and has_puts_and_deletes):
                raise

            # Keep the order of `writes`: each delete gets its own result, and each put gets the error.
            deleted = iter(await self._apply_batch(apply, deletes))
            return [next(deleted) if write.entry.value is None else copy_error(error) for write in writes]

        await self._cache_refresher.refresh(writes, results)
        self._written.inc(len(writes))
        self._observer.add(writes, results)
        return results
