"""Operations for administrators: the state of the queue, dead letters, and clearing the cache."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvcore.backends.cache import Cache, CacheStats
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind
from kvcore.backends.hook_arguments import ProposedWrite
from kvcore.backends.queue import DeadLetter, Queue, QueueAdministration, QueueStats
from kvcore.backends.store import Store
from kvcore.errors import UnavailableError, UnsupportedError, outcome_not_applied, outcome_unknown_if
from kvcore.node.admin.cache_stats import CacheStatistics
from kvcore.node.admin.replay import Restore, filter_puts, find_deleted, store_puts
from kvcore.node.admin.scrub import scrub
from kvcore.node.clock import now_ms
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.bisection import PROBE
from kvcore.node.tiers.shared_call import SharedCall
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.checks import WriteChecks
from kvcore.wire.admin import MAX_DEAD_LETTERS, Replayed

_SLOW_OPERATION_TIMEOUT_S: Final = 30.0
"""The deadline of operations whose duration depends on the amount of data."""
_STATS_TIMEOUT_S: Final = 5.0
_NO_CACHE_MESSAGE: Final = "this node has no cache (cache.backend): it reads straight from the store"
_PROBE_TIMEOUT_S: Final = 5.0


class Administration:
    """Operations on the tiers of a running node."""

    def __init__(self, tiers: Mapping[Kind, Tier[Any]], metrics: Metrics, checks: WriteChecks | None = None) -> None:
        self._checks = checks
        tiers = {kind: tier.without_breaker() for kind, tier in tiers.items()}
        self._store: Tier[Store] = tiers["store"]
        self._queue: Tier[Queue] | None = tiers.get("queue")
        self._cache: Tier[Cache] | None = tiers.get("cache")
        self.cache_statistics = None if self._cache is None else CacheStatistics(self._cache, metrics)

        # Concurrent requests share one probe, and one list of dead letters, which may be large.
        self._lag = SharedCall(self._probe)
        self._letters = SharedCall(self._list_dead_letters)
        self._letters_wanted = 0  # the highest limit of the callers that wait for the next list

    # --- cache --------------------------------------------------------------------------------------------------------

    async def cache_stats(self) -> CacheStats:
        """Return the statistics of the cache backend.

        Raises:
            UnsupportedError: there is no cache.
            UnavailableError: the cache does not respond.
        """
        if self.cache_statistics is None:
            raise UnsupportedError(_NO_CACHE_MESSAGE)
        with outcome_not_applied():
            return await self.cache_statistics.read()

    async def clear_cache(self) -> None:
        """Clear the cache, for all nodes that share it.

        Raises:
            UnsupportedError: there is no cache.
            UnavailableError: the cache does not respond, or has not finished: it may be cleared in part.
        """
        cache = self._cache
        if cache is None:
            raise UnsupportedError(_NO_CACHE_MESSAGE)
        await cache.guarded("clear", cache.backend.clear, deadline_s=_SLOW_OPERATION_TIMEOUT_S)()

    # --- store --------------------------------------------------------------------------------------------------------

    async def scrub_store(self, after: str | None) -> str | None:
        """Take the last steps of an erasure: see `kvcore.node.admin.scrub.scrub`."""
        return await scrub(self._store, after)

    # --- queue --------------------------------------------------------------------------------------------------------

    async def queue_stats(self) -> QueueStats:
        """Return the statistics of the queue.

        Raises:
            UnsupportedError: there is no queue.
            UnavailableError: the queue does not respond.
        """
        queue = self._require_queue()
        with outcome_not_applied():
            return await queue.guarded("stats", queue.backend.stats, deadline_s=_STATS_TIMEOUT_S)()

    async def lag_s(self) -> float:
        """Measure how many seconds a write takes through the queue and a worker to the store, and back.

        Raises:
            UnsupportedError: there is no queue, or it lacks the capability ADMINISTRATION.
            UnavailableError: the queue does not respond, or no worker replies within five seconds.
        """
        self._require_administration()
        with outcome_not_applied():
            try:
                async with asyncio.timeout(_PROBE_TIMEOUT_S):
                    return await self._lag.fresh()
            except TimeoutError:
                raise UnavailableError(f"no reply came through the queue within {_PROBE_TIMEOUT_S:g} s") from None

    async def _probe(self) -> float:
        queue, backend = self._require_administration()
        send = queue.guarded("probe", backend.probe, deadline_s=_PROBE_TIMEOUT_S)
        started_at = time.perf_counter()
        await send(PROBE)
        return time.perf_counter() - started_at

    # --- dead letters -------------------------------------------------------------------------------------------------

    async def dead_letters(self, limit: int) -> Sequence[DeadLetter]:
        """Return up to `limit` dead letters, at most `MAX_DEAD_LETTERS`, oldest first.

        Raises:
            UnsupportedError: there is no queue, or it lacks the capability ADMINISTRATION.
            UnavailableError: the queue does not respond.
        """
        self._require_administration()
        self._letters_wanted = max(self._letters_wanted, limit)
        with outcome_not_applied():
            return (await self._letters.fresh())[:limit]

    async def dead_letter(self, id: str) -> DeadLetter | None:  # noqa: A002 - matches DeadLetter.id
        """Return a dead letter if it is among the first `MAX_DEAD_LETTERS`. Raises the errors of `dead_letters`."""
        return next((letter for letter in await self.dead_letters(MAX_DEAD_LETTERS) if letter.id == id), None)

    async def replay(
        self, ids: Sequence[str], restore: Restore, backlog: Backlog, *, caller: str = "", force: bool = False
    ) -> Replayed:
        """Write those of the first `MAX_DEAD_LETTERS` dead letters again that have one of the ids.

        Without `force`, skip the dead letters that could bring back a deleted key.

        Raises:
            RefusedByPluginError: a plugin refuses one of the dead letters. Nothing was replayed.
            UnsupportedError: there is no queue, or it lacks the capability ADMINISTRATION.
            UnavailableError: the queue or the store does not respond. Retrying is safe.
        """
        queue, backend = self._require_administration()
        wanted = set(ids)
        letters = [letter for letter in await self.dead_letters(MAX_DEAD_LETTERS) if letter.id in wanted]

        skipped = [] if force else await find_deleted(self._store, backlog, filter_puts(letters))
        skipped_ids = {letter.id for letter in skipped}
        letters = [letter for letter in letters if letter.id not in skipped_ids]
        self._check_letters(letters, caller)

        stored = await store_puts(restore, letters)
        # The queue gets the deletes, the older puts of a key, and the refused puts, which become dead letters again.
        others = sorted({letter.id for letter in letters}.difference(stored))
        with outcome_unknown_if(bool(stored)):
            count = await self.discard(stored) if stored else 0
            if others:
                count += await queue.guarded("replay", backend.replay, deadline_s=_SLOW_OPERATION_TIMEOUT_S)(others)
        return Replayed(count, skipped)

    def _check_letters(self, letters: Sequence[DeadLetter], caller: str) -> None:
        """Raise `RefusedByPluginError`. These writes have passed the checks once, but the rules may have changed."""
        if self._checks is None:
            return

        for letter in letters:
            write = ProposedWrite.from_entry(letter.mutation.key, letter.mutation.entry, caller, now_ms())
            refusal = self._checks.find_refusal(write)
            if refusal:
                raise refusal.with_message(f"dead letter {letter.id}: {refusal}")

    async def discard(self, ids: Sequence[str]) -> int:
        """Delete dead letters. Return how many were found. Raises the errors of `replay`."""
        queue, backend = self._require_administration()
        return await queue.guarded("discard", backend.discard, deadline_s=_SLOW_OPERATION_TIMEOUT_S)(ids)

    async def _list_dead_letters(self) -> Sequence[DeadLetter]:
        limit, self._letters_wanted = self._letters_wanted, 0
        queue, backend = self._require_administration()
        return await queue.guarded("dead-letters", backend.dead_letters, deadline_s=_SLOW_OPERATION_TIMEOUT_S)(limit)

    def _require_administration(self) -> tuple[Tier[Queue], QueueAdministration]:
        queue = self._require_queue()
        return queue, queue.require(Capability.ADMINISTRATION)

    def _require_queue(self) -> Tier[Queue]:
        if self._queue is None:
            raise UnsupportedError("this node has no queue (queue.backend): it writes straight to the store")
        return self._queue
