"""Writes that go to the queue, and get the status 202 ("accepted").

A write is published first, and installed in the cache only after the queue has confirmed it. So no reader sees a write
that was never accepted. If a tier fails:

* The queue is down: the node stores the write itself, and responds with 200.
* The queue is full: the node refuses the write.
* The cache does not take the write: the node also stores it, so that the next read sees it. The response is still 202.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from kvcore.backends import Queue
from kvcore.backends.operations import Requester, WriteResult
from kvcore.errors import KvcoreError, OverloadedError, UnavailableError
from kvcore.model import ApplyResult, ApplyStatus, Mutation, Version
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.batcher import Batcher
from kvcore.node.tiers.poison import isolated, result_of_repeat
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.direct import DirectWriter

__all__ = ("QueuedWriter", "SendResult")

_MIN_STORE_WAIT_S: Final = 0.5
"""How long the store gets for a write that the cache has not taken, even if the request's deadline has passed."""

SendResult = WriteResult | ApplyResult | KvcoreError
"""`WriteResult`: the write is accepted. `ApplyResult`: the node has sent it to the store, and this is the reply."""


class QueuedWriter:
    """Publishes mutations, and makes them visible. It uses `direct_writer` if the queue or the cache fails."""

    def __init__(
        self, cache: CacheCoordinator, queue: Tier[Queue], direct_writer: DirectWriter, metrics: Metrics
    ) -> None:
        self._cache = cache
        self._direct_writer = direct_writer
        self._metrics = metrics.writes

        async def publish(mutations: Sequence[Mutation]) -> Sequence[None]:
            await queue.backend.publish("writes", mutations)
            return (None,) * len(mutations)  # a batcher needs a result for each item

        self._publish: Batcher[Mutation, None] = queue.batcher(
            isolated(queue.guarded("publish", publish)),
            item_size=attrgetter("size_bytes"),
            observe=metrics.tiers.batch_observer("queue", "publish"),
        )

    async def aclose(self) -> None:
        """Wait for running calls."""
        await self._publish.aclose()

    async def accept(
        self, mutations: Sequence[Mutation], deadline_at: float, requesters: Sequence[Requester]
    ) -> list[SendResult]:
        """Publish mutations and make them visible. Return a result for each.

        `deadline_at` is a time of the event loop, and `requesters` has the client of each mutation.
        """
        errors = await self._publish.many(mutations, deadline_at, requesters)
        queued = [mutation for mutation, error in zip(mutations, errors, strict=True) if error is None]
        self._metrics.by_destination["queue"].inc(len(queued))

        # These are the results other than "accepted", by version.
        other_results = await self._make_visible(queued, deadline_at)
        if len(queued) < len(mutations):
            other_results |= await self._store_unpublished(mutations, errors, deadline_at, requesters)

        # A result from the store comes first, then the error of the queue. A write with neither is accepted.
        return [
            other_results.get(mutation.entry.version) or error or WriteResult(mutation.entry.version, stored=False)
            for mutation, error in zip(mutations, errors, strict=True)
        ]

    async def _make_visible(self, mutations: Sequence[Mutation], deadline_at: float) -> dict[Version, SendResult]:
        """Make queued mutations visible to the next read: in the cache, or else in the store.

        Return, by version, the results of the mutations that must not be reported as accepted.
        """
        installed = await self._cache.writer.install_accepted(mutations)

        # An entry in the cache is not enough in two cases. If the cache is not trusted, the invalidator may be about to
        # clear it. If the deadline has passed, this process was paused, and a worker may have rejected the write
        # before the entry was installed.
        now_s = asyncio.get_running_loop().time()
        cache_suffices = self._cache.invalidator.trusts_cache() and now_s < deadline_at
        hidden = [
            (mutation, install_result)
            for mutation, install_result in zip(mutations, installed, strict=True)
            if not (install_result is True and cache_suffices)
        ]
        if not hidden:
            return {}

        self._metrics.uncached.inc(len(hidden))
        results = await self._direct_writer.store(
            [mutation for mutation, _ in hidden], max(deadline_at, now_s + _MIN_STORE_WAIT_S)
        )

        other_results: dict[Version, SendResult] = {}
        for (mutation, install_result), result in zip(hidden, results, strict=True):
            other_result = _result_instead_of_202(result, install_result)
            if other_result:
                other_results[mutation.version] = other_result
        return other_results

    async def _store_unpublished(
        self,
        mutations: Sequence[Mutation],
        errors: Sequence[KvcoreError | None],
        deadline_at: float,
        requesters: Sequence[Requester],
    ) -> dict[Version, SendResult]:
        """Store the mutations that failed because the queue is down, and return their results by version.

        A queue that is only full is not bypassed: it is full because the store cannot keep up.
        """
        # The third item says that the queue may have taken the mutation, although it did not confirm it.
        failed = [
            (mutation, requester, error.outcome == "unknown")
            for mutation, requester, error in zip(mutations, requesters, errors, strict=True)
            if isinstance(error, UnavailableError) and not isinstance(error, OverloadedError)
        ]
        if not failed or asyncio.get_running_loop().time() >= deadline_at:
            return {}

        store_results = await self._direct_writer.store(
            [mutation for mutation, _, _ in failed], deadline_at, [requester for _, requester, _ in failed]
        )

        results: dict[Version, SendResult] = {}
        # A worker may apply a mutation that did reach the queue, so its result must not claim that nothing happened.
        for (mutation, _, may_be_queued), result in zip(failed, store_results, strict=True):
            if isinstance(result, ApplyResult):
                self._metrics.queue_fallbacks.inc()
                result = result_of_repeat(result) if may_be_queued else result
            elif isinstance(result, UnavailableError):
                result = result.after(may_have_applied=may_be_queued)
            results[mutation.version] = result
        return results


def _result_instead_of_202(result: ApplyResult | KvcoreError, install_result: bool | KvcoreError) -> SendResult | None:
    """Return the result that a queued write gets instead of 202, or None if the write counts as accepted.

    `result` is the store's reply to the node's own attempt to store the write. `install_result` says whether the cache
    has taken the write, and is an error if the node does not know that.
    """
    if isinstance(result, OverloadedError) and install_result is not True:
        return result.after(may_have_applied=True)  # an overloaded store still serves reads, which would miss the write
    if isinstance(result, KvcoreError):
        return None  # the store is down, but the queue keeps the write, and that is what "accepted" promises

    if result.status is ApplyStatus.REJECTED:
        return result
    # `stopped_by` is set if a prefix fence or the purge horizon has kept the write from creating its key.
    if result.stopped_by is None:
        # Even a superseded write counts as accepted. A worker may have applied it just before the newer write came, so
        # sending it again could apply it twice. The order of such writes therefore depends on the nodes' clocks.
        return None

    # The store will drop the queued copy too. The writer may send the write again with a higher version, but only if
    # no reader can have seen the first version in the cache. Otherwise that reader would see the write happen twice.
    return result if install_result is False else result_of_repeat(result)
