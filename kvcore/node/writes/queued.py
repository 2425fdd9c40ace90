"""Writes that go to the queue ("accepted").

The queue confirms a write before the cache gets it, so no reader sees a write that was never accepted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from kvcore.backends import Queue
from kvcore.errors import KvcoreError, OverloadedError, UnavailableError
from kvcore.model import BELOW_HORIZON, FENCED, ApplyResult, Mutation, Version
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import Requester
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.poison import isolated, result_of_repeat
from kvcore.node.tiers.tier import Tier, with_none_results
from kvcore.node.writes.direct import DirectWriter

__all__ = ("QueuedWriter",)

_MIN_STORE_WAIT_S: Final = 0.5


class QueuedWriter:
    """Publishes mutations, and makes them visible. It uses `direct_writer` if the queue or the cache fails."""

    def __init__(
        self, cache: CacheCoordinator, queue: Tier[Queue], *, direct_writer: DirectWriter, metrics: Metrics
    ) -> None:
        self._cache = cache
        self._direct_writer = direct_writer
        self._metrics = metrics.writes
        publish = queue.guarded("publish", partial(queue.backend.publish, "writes"))
        self._publish: Batcher[Mutation, None] = queue.batcher(
            isolated(with_none_results(publish)),
            item_size=attrgetter("size_bytes"),
            observe=metrics.tiers.batch_observer("queue", "publish"),
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._publish.aclose()

    async def accept(
        self, writes: Sequence[Mutation], deadline_at: float, requesters: Sequence[Requester]
    ) -> list[ApplyResult | KvcoreError | None]:
        """Put mutations on the queue or, if it is down, store them. None: the queue has accepted the mutation."""
        errors = await self._publish.many(writes, deadline_at, requesters)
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
        store_results = await self._direct_writer.store(
            [writes[position] for position in failed], deadline_at, [requesters[position] for position in failed]
        )
        for (position, error), result in zip(failed.items(), store_results, strict=True):
            may_be_queued = error.outcome == "unknown"
            if isinstance(result, ApplyResult):
                self._metrics.queue_fallbacks.inc()
                results[position] = result_of_repeat(result) if may_be_queued else result
            elif isinstance(result, UnavailableError):
                results[position] = result.after(may_have_applied=may_be_queued)
            else:
                results[position] = result
        return results

    async def _make_visible(
        self, writes: Sequence[Mutation], deadline_at: float
    ) -> dict[Version, ApplyResult | KvcoreError]:
        """Make accepted writes visible to the next read: in the cache, or else in the store.

        Return the results of those that must not get 202, by version: a fence or the horizon has stopped them, or
        the store is overloaded.
        """
        installed = await self._cache.install_accepted(writes)
        # A cache that is not trusted may be cleared soon. After a long pause, a worker may have discarded the write.
        now_s = asyncio.get_running_loop().time()
        cache_suffices = self._cache.invalidator.trusts_cache() and now_s < deadline_at
        remaining = [
            (write, is_cached)
            for write, is_cached in zip(writes, installed, strict=True)
            if not (is_cached is True and cache_suffices)
        ]
        if not remaining:
            return {}
        self._metrics.uncached.inc(len(remaining))
        # If the store is down, the queue still has them.
        results = await self._direct_writer.store(
            [write for write, _ in remaining], max(deadline_at, now_s + _MIN_STORE_WAIT_S)
        )
        not_visible: dict[Version, ApplyResult | KvcoreError] = {}
        for (write, is_cached), result in zip(remaining, results, strict=True):
            if is_cached is False and isinstance(result, ApplyResult) and result.reason in (FENCED, BELOW_HORIZON):
                not_visible[write.version] = result
            elif is_cached is not True and isinstance(result, OverloadedError):
                not_visible[write.version] = result.after(may_have_applied=True)
        return not_visible
