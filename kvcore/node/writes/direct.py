"""Writes that go straight to the store. The cache is refreshed afterwards; a failing cache never fails a write."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from operator import attrgetter

from kvcore.backends import Cache, RefreshRequest, Store
from kvcore.config.settings import NO_CACHE
from kvcore.errors import DiskFullError, KvcoreError, UnavailableError, read_only_call, unwrap
from kvcore.model import ApplyResult, Mutation, Version, version_stamp
from kvcore.node.cache.invalidator import Invalidator
from kvcore.node.metrics.families import Metrics
from kvcore.node.reads.path import ReadPath
from kvcore.node.tiers.poison import isolated_apply, isolated_refresh
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.apply import TtlPolicy, WriteReporter, apply_all, build_refreshes

__all__ = ("DirectWriter",)


class DirectWriter:
    """Applies mutations to the store. `report` gets their results."""

    def __init__(
        self,
        cache: Tier[Cache],
        store: Tier[Store],
        *,
        read_path: ReadPath,
        invalidator: Invalidator,
        ttl_policy: TtlPolicy,
        metrics: Metrics,
        report: WriteReporter,
    ) -> None:
        self._read_path = read_path
        self._ttl_policy = ttl_policy
        self._metrics = metrics.writes
        self._invalidator = invalidator
        self._has_cache = cache.settings.backend != NO_CACHE
        self._report = report
        self._apply = isolated_apply(store)
        # Other nodes still read the cache while this node's circuit breaker is open, so writes always try to reach it.
        self._refresh = isolated_refresh(cache, bypass_breaker=True)
        self._batcher = store.batcher(
            self._apply_batch,
            item_size=attrgetter("size_bytes"),
            observe=metrics.tiers.batch_observer("store", "apply"),
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._batcher.aclose()

    async def store(self, writes: Sequence[Mutation], deadline_at: float) -> list[ApplyResult | KvcoreError]:
        """Apply mutations to the store. Return a result or an error for each. `deadline_at` is a time of the event loop."""
        return await self._batcher.many(writes, deadline_at)

    async def store_accepted(self, cached: Mapping[str, Version], deadline_at: float) -> dict[str, Version]:
        """Store the cached entries that the workers have not stored yet, given their versions. Return those of the store.

        Raises:
            UnavailableError: the cache or the store does not respond.
        """
        with read_only_call():  # these writes belong to other requests
            stored_versions = await self._read_path.versions(list(cached), deadline_at)
            horizon = self._read_path.purge_horizon()
            unstored_keys = [
                key
                for key, version in cached.items()
                if version > stored_versions[key] and version_stamp(version) > horizon
            ]
            async for chunk in self._read_path.from_cache(unstored_keys):
                entries = [(key, unwrap(entry)) for key, entry in chunk if entry is not None]
                writes = [Mutation(key, entry) for key, entry in entries if entry.version > stored_versions[key]]
                for write, result in zip(writes, await self.store(writes, deadline_at), strict=True):
                    stored_versions[write.key] = unwrap(result).version
        return stored_versions

    async def refresh_and_report(
        self, writes: Sequence[Mutation], results: Sequence[ApplyResult], unwritten: Sequence[RefreshRequest] = ()
    ) -> None:
        """Finish a store call that succeeded: refresh the cache, also for `unwritten` keys, then report the results."""
        try:
            if self._has_cache:
                await self._refresh([*build_refreshes(writes, results, self._ttl_policy), *unwritten])
        except UnavailableError:
            self._invalidator.distrust_cache()
        self._metrics.by_destination["store"].inc(len(writes))
        self._report.add(writes, results)

    def record_failure(self, error: UnavailableError) -> None:
        """Finish a store call that failed: if it may still be applied, the cache must expect that."""
        if error.outcome == "unknown" and self._has_cache:
            self._invalidator.expect_late_write()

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
            self.record_failure(error)
            raise
        await self.refresh_and_report(writes, results)
        return results
