"""Decides how long the store keeps tombstones, prefix fences and the change log, and removes what is older.

No guarantee depends on this decision. The store refuses a write that is below its purge horizon: see
`kvcore.plugin.Store.purge`. So a purge that comes too early only turns queued writes into dead letters, and expires
cursors.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind, require
from kvcore.backends.queue import Queue, QueueStats
from kvcore.backends.store import PurgeResult, Store
from kvcore.config.settings import Settings
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, version_at
from kvcore.node.changes.log import ChangeLogReader, TrimResult
from kvcore.node.cluster.report import Report
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S, Tuning
from kvcore.wire.decoding import json_decoder

logger = logging.getLogger(__name__)

_UNKNOWN_MS: Final = 0
"""An unknown time counts as the earliest time, so that everything is kept. `QueueStats` has the same convention."""
_MAX_PURGE_ROWS: Final = 1000
_PURGE_TIMEOUT_S: Final = 30.0


class _QueueSample(NamedTuple):
    """One look at the queue.

    Attributes:
        at: When the queue replied, by the clock of the event loop.
        oldest_ms: The time of the oldest write that a worker holds, but no later than the time of the sample.
        unacked_ms: That time as the queue reported it, or None. It is in the future if the writer's clock is ahead.
    """

    at: float
    oldest_ms: int
    unacked_ms: int | None


class _QueueProgress:
    """Finds a time before which every queued write has reached the store.

    A queue delivers roughly in order, so its oldest write is with a worker, unless no worker runs. But one sample can
    miss older writes: a worker that has died may still hold some, and a node may have stamped a write but not published
    it yet. Such writes reach the queue within `redelivery_s`. So two samples are needed, at least that far apart.

    If writes are waiting, the workers must also have advanced between the two samples. Otherwise a write that was
    returned to the queue could still be waiting, and be older than the writes that the workers hold.

    Attributes:
        stored_before_ms: That time, in Unix milliseconds, or `_UNKNOWN_MS`.
        lag_s: How far the workers are behind, as far as is known. Unlike `stored_before_ms`, this figure has no safety
            margin, so that a warning ends as soon as the workers have caught up.
    """

    def __init__(self, queue: Tier[Queue], redelivery_s: float) -> None:
        self._stats = queue.without_breaker().guarded("stats", queue.backend.write_stats, deadline_s=PAGE_DEADLINE_S)
        self._redelivery_s = redelivery_s
        self._now_s = asyncio.get_running_loop().time
        self._sampling_since = self._now_s()
        self._previous: _QueueSample | None = None
        self._reached_ms = _UNKNOWN_MS  # `oldest_ms` of the latest sample that showed progress
        self.stored_before_ms = _UNKNOWN_MS
        self.lag_s = 0.0

    async def update(self, now_ms: int) -> None:
        """Sample the queue. `now_ms` must have been read before this call."""
        started_at = self._now_s()
        if self._previous is not None and self._previous.oldest_ms > now_ms:  # the clock was set back
            self._previous = None
            self._reached_ms = _UNKNOWN_MS
            self.stored_before_ms = _UNKNOWN_MS
            self._sampling_since = started_at

        with suppress(UnavailableError):
            self._add_sample(await self._stats(), started_at, now_ms)

        if self._reached_ms == _UNKNOWN_MS:
            self.lag_s = started_at - self._sampling_since
        else:
            self.lag_s = (now_ms - self._reached_ms) / 1000

    def _add_sample(self, stats: QueueStats, started_at: float, now_ms: int) -> None:
        """Advance `stored_before_ms` if this sample and the previous one prove progress, as the class explains."""
        is_behind = stats.waiting["writes"] > 0
        unacked_ms = stats.oldest_unacked_ms
        # That no worker holds a write tells nothing about the writes that wait.
        is_oldest_unknown = unacked_ms == _UNKNOWN_MS or (is_behind and unacked_ms is None)
        if is_oldest_unknown:
            return

        oldest_ms = min(now_ms, unacked_ms or now_ms)
        previous = self._previous
        if previous is not None:
            # Keep the previous sample until the workers have moved on, and any write that it missed has had time to
            # reach the queue.
            is_stuck = is_behind and (oldest_ms <= previous.oldest_ms or unacked_ms == previous.unacked_ms)
            if is_stuck:
                return

            self._reached_ms = oldest_ms
            if started_at - previous.at < self._redelivery_s:
                return
            self.stored_before_ms = min(previous.oldest_ms, oldest_ms) - int(1000 * self._redelivery_s)

        self._previous = _QueueSample(self._now_s(), oldest_ms, unacked_ms)


class Retention:
    """Purges the store and trims its log, while `run_purges` and `run_trims` run. `now_ms` is the clock of the node."""

    def __init__(
        self,
        settings: Settings,
        *,
        tiers: Mapping[Kind, Tier[Any]],
        metrics: Metrics,
        tuning: Tuning,
        now_ms: Callable[[], int],
    ) -> None:
        self._settings = settings.store
        self._tuning = tuning
        self._metrics = metrics
        self._now_ms = now_ms

        store: Tier[Store] = tiers["store"].without_breaker()
        backend = store.backend
        self._purge = store.guarded("purge", partial(backend.purge, limit=_MAX_PURGE_ROWS), deadline_s=_PURGE_TIMEOUT_S)
        self._store_now_ms = store.guarded("now_ms", backend.now_ms, deadline_s=PAGE_DEADLINE_S)
        self._log = ChangeLogReader(store) if Capability.CHANGES in backend.capabilities else None

        self._queue = _QueueProgress(tiers["queue"], tuning.redelivery_s) if "queue" in tiers else None
        self._reports = None
        if self._queue is None and Capability.REPORTS in backend.capabilities:
            self._reports = store.guarded(
                "reports", require(backend, Capability.REPORTS).reports, deadline_s=PAGE_DEADLINE_S
            )
        self._purge_below = ZERO

    @property
    def problem(self) -> str:
        """Why the store keeps more than its settings say, or an empty string."""
        lag_s = self._queue.lag_s if self._queue else 0
        if lag_s < self._tuning.min_retention_s:
            return ""

        return (
            f"the queue has been down or behind for {lag_s / 60:.0f} minutes, so the store keeps tombstones and its"
            f" change log for up to {self._tuning.max_hold_s / 86_400:g} days: check the queue and the workers"
        )

    async def purge(self) -> PurgeResult:
        """Remove some expired values, expired results, and old tombstones and fences.

        Raises:
            UnavailableError: the store does not respond.
        """
        result = await self._purge(self._purge_below)
        self._metrics.purged.inc(result.removed)
        return result

    async def run_purges(self) -> None:
        """Purge the store, until cancelled."""
        await _repeat(self.purge, self._tuning.purge_interval_s, "purge the store")

    async def run_trims(self) -> None:
        """Decide what is old and trim the log, until cancelled. This has its own task, so it never delays expiry."""
        interval_s = min(self._tuning.trim_interval_s, self._settings.retention_s / 2)
        await _repeat(self._trim, interval_s, "trim the change log")

    async def _trim(self) -> TrimResult | None:
        """Trim the log, and set the version below which the purge may remove tombstones."""
        # Use the earlier of the two clocks, so that a single clock that is ahead cannot make everything look old.
        store_now_ms = await self._store_now_ms()
        now_ms = min(store_now_ms, self._now_ms())

        # Whatever the size of the log, keep the minimum retention, and the time in which writes may still be queued.
        retention_s = self._settings.retention_s
        tuning = self._tuning
        keep_from_ms = now_ms - int(1000 * min(retention_s, tuning.min_retention_s))
        held_from_ms = max(await self._read_stored_before_ms(now_ms), now_ms - int(1000 * tuning.max_hold_s))
        keep_from_ms = min(keep_from_ms, held_from_ms)

        # What is older than `before_ms` is due for removal, but `keep_from_ms` takes precedence.
        before_ms = now_ms - int(1000 * retention_s)
        trimmed = None
        try:
            if self._log is not None:
                ahead_ms = store_now_ms - now_ms  # records have the time of the store
                trimmed = await self._log.trim(
                    before_us=1000 * (before_ms + ahead_ms),
                    max_changes=self._settings.retention_changes,
                    keep_from_us=1000 * (keep_from_ms + ahead_ms),
                    now_us=1000 * store_now_ms,
                )
                self._metrics.changes.records.set(trimmed.records)
                # If the limit on changes has cut the log further, the tombstones of that time may go too.
                before_ms = max(before_ms, trimmed.start_us // 1000 - ahead_ms)
        finally:
            # Let the purge advance even if the trim has failed.
            self._purge_below = version_at(min(before_ms, keep_from_ms))
        return trimmed

    async def _read_stored_before_ms(self, now_ms: int) -> int:
        """Return a time before which no write can still be queued, or `_UNKNOWN_MS`.

        The time is unknown if this node has no queue, but another process that uses the store reports one.
        """
        if self._queue is not None:
            await self._queue.update(now_ms)
            return self._queue.stored_before_ms

        saved_reports = await self._reports() if self._reports else ()
        for saved in saved_reports:
            with suppress(msgspec.DecodeError):
                if json_decoder(Report).decode(saved.data).has_queue:
                    return _UNKNOWN_MS
        return now_ms


async def _repeat(
    step: Callable[[], Awaitable[PurgeResult | TrimResult | None]], interval_s: float, description: str
) -> None:
    """Run a step at every interval, and sooner while it has more to do. Log only the first of a series of failures."""
    loop = asyncio.get_running_loop()
    is_failing = False
    while True:
        started_at = loop.time()
        result = None
        try:
            result = await step()
            is_failing = False
        except UnavailableError as error:
            if not is_failing:
                logger.warning("could not %s: %s", description, error)
            is_failing = True

        # If there is more to do, pause for as long as the step took. That leaves half of the store's time to requests.
        has_more = result is not None and result.more
        await asyncio.sleep(max(0.01, loop.time() - started_at) if has_more else interval_s)
