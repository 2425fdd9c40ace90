"""Operations for administrators: the state of the queue, dead letters, and clearing the cache."""

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvcore.backends.cache import Cache, CacheStats
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind
from kvcore.backends.queue import DeadLetter, Queue, QueueAdministration, QueueStats
from kvcore.backends.store import Store
from kvcore.errors import UnavailableError, UnsupportedError, outcome_not_applied, outcome_unknown_if
from kvcore.node.admin.cache_stats import CacheStatistics
from kvcore.node.admin.replay import Replay, Restorer
from kvcore.node.admin.scrub import scrub
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.bisection import PROBE
from kvcore.node.tiers.shared_call import SharedCall
from kvcore.node.tiers.tier import Tier
from kvcore.wire.admin import Replayed

logger = logging.getLogger(__name__)

_SLOW_OPERATION_TIMEOUT_S: Final = 30.0
"""The deadline of operations whose duration depends on the amount of data."""
_MOVE_TIMEOUT_S: Final = 20.0
"""Short enough that a replay can still send its results if this last step hangs."""
_STATS_TIMEOUT_S: Final = 5.0
_NO_CACHE_MESSAGE: Final = "this node has no cache (cache.backend): it reads straight from the store"
_PROBE_TIMEOUT_S: Final = 5.0


class Administration:
    """Operations on the tiers of a running node."""

    def __init__(self, tiers: Mapping[Kind, Tier[Any]], metrics: Metrics) -> None:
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
        """Return a dead letter, or None if it does not exist. Raises the errors of `dead_letters`."""
        return next(iter(await self._find_dead_letters([id])), None)

    async def replay(self, ids: Sequence[str], service: Restorer, *, caller: str = "", force: bool = False) -> Replayed:
        """Write dead letters again for a few seconds, and remove those that are stored.

        The others move to the end of the queue. Without `force`, skip those that could bring back a deleted key.

        Raises:
            UnsupportedError: there is no queue, or it lacks the capability ADMINISTRATION.
            UnavailableError: the queue or the store does not respond. Retrying is safe.
        """
        queue, backend = self._require_administration()
        replay = Replay(self._store, service, caller=caller, force=force)
        reasons: dict[str, str] = {}  # of the letters that stay
        remaining = list(dict.fromkeys(ids))
        while remaining and not replay.is_overdue:  # a queue returns only some of the letters if they are large
            with outcome_unknown_if(bool(replay.results)):
                letters = await self._find_dead_letters(remaining)

            await replay.write(letters)
            for letter in letters:
                result = replay.results.get(letter.id)
                if result is not None and result.stays:
                    reasons[letter.id] = result.reason if result.result == "refused" else letter.reason
            remaining = [letter_id for letter_id in remaining if letter_id not in replay.results] if letters else []

        # The letters leave the queue last, so that a request which is repeated after an outage reports them all.
        results = [replay.results[letter_id] for letter_id in dict.fromkeys(ids) if letter_id in replay.results]
        finished = [result.id for result in results if not result.stays]
        if finished:
            with outcome_unknown_if(may_have_applied=True):
                await self.discard(finished)
        if reasons:
            try:
                await queue.guarded("move", backend.move_to_end, deadline_s=_MOVE_TIMEOUT_S)(reasons)
            except UnavailableError as error:  # these letters stay in any case, and the caller needs the results
                logger.warning("could not move dead letters to the end of their queue: %s", error)

        skipped = [replay.skipped[result.id] for result in results if result.id in replay.skipped]
        return Replayed(len(finished), skipped, results, remaining)

    async def discard(self, ids: Sequence[str]) -> int:
        """Delete dead letters. Return how many were found. Raises the errors of `replay`."""
        queue, backend = self._require_administration()
        return await queue.guarded("discard", backend.discard, deadline_s=_SLOW_OPERATION_TIMEOUT_S)(ids)

    async def _find_dead_letters(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        queue, backend = self._require_administration()
        find = queue.guarded("dead-letters", backend.find_dead_letters, deadline_s=_SLOW_OPERATION_TIMEOUT_S)
        with outcome_not_applied():
            return await find(ids)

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
