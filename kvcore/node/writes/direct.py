"""Writes that go straight to the store. The cache is refreshed afterwards; a failing cache never fails a write."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import attrgetter

from kvcore.backends import Store
from kvcore.config.settings import LimitSettings
from kvcore.errors import DiskFullError, KvcoreError, UnavailableError, copy_error
from kvcore.model import ApplyResult, Mutation
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import Requester
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.poison import isolated_apply
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.apply import ApplyFunction, WriteObserver, apply_all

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
        self._cache = cache.refresher
        self._written = metrics.writes.by_destination["store"]
        self._observer = observer
        observe = metrics.tiers.batch_observer("store", "apply")
        self._batcher: Batcher[Mutation, ApplyResult] = store.batcher(
            partial(self._apply_batch, isolated_apply(store)), item_size=attrgetter("size_bytes"), observe=observe
        )
        # A large value can take seconds. So large values have their own batcher, which sends them one by one, and other
        # writes do not wait behind them. Each counts as one full batch, or two of them would exceed the waiting limit.
        self._large_batcher: Batcher[Mutation, ApplyResult] = store.batcher(
            partial(self._apply_batch, isolated_apply(store.without_breaker(), deadline_s=limits.write_deadline_s)),
            item_size=lambda write: min(write.size_bytes, store.tuning.batch_bytes),
            observe=observe,
            in_flight=1,
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._batcher.aclose()
        await self._large_batcher.aclose()

    async def store(
        self, writes: Sequence[Mutation], deadline_at: float, requesters: Sequence[Requester] = ()
    ) -> list[ApplyResult | KvcoreError]:
        """Return a result or an error for each mutation. See `Batcher.iter_results` for the other arguments."""
        is_large = any(write.entry.is_large for write in writes)
        return await (self._large_batcher if is_large else self._batcher).many(writes, deadline_at, requesters)

    async def _apply_batch(
        self, apply: ApplyFunction, writes: Sequence[Mutation]
    ) -> Sequence[ApplyResult | KvcoreError]:
        """Apply a batch. If the disk is full, apply its deletes alone, because they free space."""
        try:
            return await self._apply_and_refresh(apply, writes)
        except DiskFullError as error:
            deletes = [write for write in writes if write.entry.value is None]
            if error.outcome == "unknown" or len(deletes) in (0, len(writes)):
                raise
            results = iter(await self._apply_and_refresh(apply, deletes))
            return [next(results) if write.entry.value is None else copy_error(error) for write in writes]

    async def _apply_and_refresh(self, apply: ApplyFunction, writes: Sequence[Mutation]) -> Sequence[ApplyResult]:
        try:
            results = await apply_all(apply, writes)
        except UnavailableError as error:
            self._cache.record_failed_write(error)
            raise
        await self._cache.refresh(writes, results)
        self._written.inc(len(writes))
        self._observer.add(writes, results)
        return results
