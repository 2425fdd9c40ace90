"""Writes that go straight to the store. The cache is refreshed afterwards; a failing cache never fails a write."""

from collections.abc import Awaitable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from kvcore.backends.operations import Requester
from kvcore.backends.store import Store
from kvcore.config.settings import LimitSettings
from kvcore.errors import DiskFullError, KvcoreError, UnavailableError, copy_error
from kvcore.model import LARGE_VALUE_BYTES, ApplyResult, Mutation
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.items import WriteItem
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import NOBODY
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.bisection import FailedCall, Resend, bisect, split_on_damage
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import is_heavy_request
from kvcore.node.writes.apply import StoreApplier, WriteObserver

StoreReply = ApplyResult | KvcoreError


class _StampedWrite(NamedTuple):
    """A write that has its final version already, such as an imported entry."""

    mutation: Mutation
    requester: Requester
    is_heavy: bool


class DirectWriter:
    """Applies mutations to the store. `observer` gets their results. Deadlines are times of the event loop."""

    def __init__(
        self,
        limits: LimitSettings,
        cache: CacheCoordinator,
        store: Tier[Store],
        *,
        metrics: Metrics,
        observer: WriteObserver,
    ) -> None:
        def build_batcher(applier: StoreApplier, **options: Any) -> Batcher[Any, ApplyResult]:
            writer = _BatchWriter(applier, cache, metrics, observer)
            return store.batcher(
                writer.write_batch,
                recover=writer.recover,
                argument_of=attrgetter("mutation"),
                drops_abandoned=True,
                observe=metrics.tiers.batch_observer("store", "apply"),
                **options,
            )

        self._store_probe = cache.store_probe
        self._batcher = build_batcher(StoreApplier(store.for_writes()), size_of=attrgetter("size_bytes"))

        heavy_applier = StoreApplier(store.without_breaker(), deadline_s=limits.write_deadline_s)
        self._heavy_batcher = build_batcher(heavy_applier, size_of=attrgetter("size_bytes"))

        # A large value can take seconds. So large values have their own batcher, which sends them one by one, and other
        # writes do not wait behind them. Each counts as one full batch, or two of them would exceed the waiting limit.
        self._large_value_batcher = build_batcher(
            heavy_applier,
            size_of=lambda mutation: min(mutation.size_bytes, store.tuning.batch_bytes),
            in_flight=1,
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._batcher.aclose()
        await self._heavy_batcher.aclose()
        await self._large_value_batcher.aclose()

    def store[ItemT: (WriteItem, _StampedWrite)](
        self, items: Sequence[ItemT], deadline_at: float
    ) -> Awaitable[list[tuple[ItemT, StoreReply]]]:
        """Add writes to the next call of `_BatchWriter.write_batch`, and return each with the store's reply."""
        if self._store_probe.is_down:
            return self._batcher.send(items, deadline_at)  # only this batcher has a circuit breaker

        batcher = self._batcher
        for item in items:
            if len(item.mutation.entry.value or b"") > LARGE_VALUE_BYTES:
                return self._large_value_batcher.send(items, deadline_at)
            if item.is_heavy:
                batcher = self._heavy_batcher
        return batcher.send(items, deadline_at)

    async def store_mutations(
        self, mutations: Sequence[Mutation], deadline_at: float, requester: Requester = NOBODY
    ) -> list[StoreReply]:
        """Like `store`, for the mutations of one request that belong to no `WriteItem`."""
        size_bytes = sum(len(mutation.key) + len(mutation.entry.value or b"") for mutation in mutations)
        is_heavy = is_heavy_request(len(mutations), size_bytes)
        writes = [_StampedWrite(mutation, requester, is_heavy) for mutation in mutations]
        return [reply for _, reply in await self.store(writes, deadline_at)]

    async def store_accepted(self, items: Sequence[WriteItem], deadline_at: float) -> list[StoreReply]:
        """Like `store`, for writes that the queue has confirmed. They are stored even if their client leaves."""
        writes = [_StampedWrite(item.mutation, NOBODY, item.is_heavy) for item in items]
        return [reply for _, reply in await self.store(writes, deadline_at)]


class _BatchWriter:
    """What a batcher does with the mutations that it has collected."""

    def __init__(
        self, applier: StoreApplier, cache: CacheCoordinator, metrics: Metrics, observer: WriteObserver
    ) -> None:
        self._applier = applier
        self._cache_refresher = cache.refresher
        self._store_probe = cache.store_probe
        self._written = metrics.writes.by_destination["store"]
        self._observer = observer

    async def write_batch(self, mutations: Sequence[Mutation]) -> Sequence[StoreReply]:
        """Apply mutations, and refresh the cache."""
        results = await self._applier.apply(mutations)
        if self._store_probe.is_down:
            self._store_probe.record_response()
        await self._cache_refresher.refresh(mutations, results)

        self._written.value += len(mutations)
        self._observer.add(mutations, results)
        return results

    async def recover(self, failure: FailedCall[Mutation]) -> Sequence[StoreReply] | Resend:
        """Handle an error of `write_batch`. If the disk is full, apply the deletes alone, because they free space."""
        mutations, error, _ = failure
        if isinstance(error, UnavailableError):
            self._cache_refresher.record_failed_write(error)
            self._store_probe.record_failure()

        deletes = [mutation for mutation in mutations if mutation.entry.value is None]
        is_refused_for_space = isinstance(error, DiskFullError) and error.outcome != "unknown"
        has_puts_and_deletes = 0 < len(deletes) < len(mutations)
        if not (is_refused_for_space and has_puts_and_deletes):
            return await split_on_damage(failure)

        try:
            deleted = iter(await self.write_batch(deletes))
        except KvcoreError as second_error:
            deleted = iter(await bisect(self.write_batch, FailedCall(deletes, second_error), self.recover))
        return [next(deleted) if mutation.entry.value is None else copy_error(error) for mutation in mutations]
