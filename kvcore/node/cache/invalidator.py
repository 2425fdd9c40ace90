"""Keeps the cache in step with the store's change log, and knows whether the cache can be trusted.

Writers refresh the cache themselves. The invalidator repairs the slots that a writer has missed, because the writer
crashed or could not reach the cache. The cache keeps a *checkpoint*: the position in the log up to which all keys were
refreshed. In each round, the invalidator reads the ends of the log (its high watermarks), refreshes the keys up to
there, and moves the checkpoint. This *confirms* that the cache has nothing older than the store had when the round
began. The process then trusts the cache for `cache.max_staleness_s` from that moment.

Every node and worker does this, and skips the part of the log that another process has done. So there is no leader, and
clocks need not agree.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import Final

from kvcore.backends import Cache, Capability, HighWatermarks, RefreshRequest, Store
from kvcore.config.settings import CacheSettings
from kvcore.errors import CursorExpiredError, OverloadedError, RequestError, UnavailableError
from kvcore.model import ZERO, Version, just_above, version_stamp
from kvcore.node.cache.calls import BACKGROUND_DEADLINE_S, background_refresh
from kvcore.node.changes.log import ChangeLogReader, Position
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.poison import PROBE
from kvcore.node.tiers.tier import Tier

__all__ = ("Invalidator", "refresh_version")

logger = logging.getLogger(__name__)

_INTERVAL_S: Final = 0.25
_CLEAR_TIMEOUT_S: Final = 60.0
_MAX_CATCH_UP_S: Final = 10.0
"""If catching up with the log takes longer than this, the invalidator clears the cache instead."""


def refresh_version(stored: Version, purge_horizon: Version) -> Version:
    """Return the version below which the cache must drop a key, after the store has written it.

    This is normally the stored version. But suppose that a key is deleted with version 8, the store purges the
    tombstone, and an import then restores version 5. The cache may still have the tombstone, and a refresh with version
    5 would keep it. So a version below the purge horizon drops every entry up to that horizon.
    """
    return just_above(purge_horizon) if version_stamp(stored) < purge_horizon else stored


class Invalidator:
    """Repairs the cache while `run` runs.

    Any process can leave a shared cache stale, so the invalidator of a shared cache always runs. The settings ensure
    that the store has a change log then.

    A cache in the memory of this process becomes stale only if a call of this process fails. So its invalidator sleeps
    until the first `distrust_cache`, and follows the log from then on. If the store has no log, the invalidator can
    only clear the cache, and then sleeps again.

    Attributes:
        is_shared: Other processes use the cache too, and repair it from the same log.
        started: Set when the first round has ended, or at once if the invalidator begins asleep.
        store_is_down: The store did not respond in the last round.
    """

    def __init__(self, settings: CacheSettings, cache: Tier[Cache], store: Tier[Store], metrics: Metrics) -> None:
        self._max_staleness_s = settings.max_staleness_s
        self._interval_s = min(_INTERVAL_S, settings.max_staleness_s / 5)
        self._metrics = metrics.invalidation
        self._now_s = asyncio.get_running_loop().time
        cache, store = cache.without_breaker(), store.without_breaker()
        self._log = (
            ChangeLogReader(store, BACKGROUND_DEADLINE_S) if Capability.CHANGES in store.backend.capabilities else None
        )
        self.is_shared = Capability.SHARED in cache.backend.capabilities and self._log is not None
        self._probe_store = store.guarded("versions", store.backend.versions)
        backend = cache.backend
        self._refresh = background_refresh(cache)
        self._checkpoint = cache.guarded("checkpoint", backend.checkpoint, deadline_s=BACKGROUND_DEADLINE_S)
        self._save_checkpoint = cache.guarded(
            "save_checkpoint", backend.save_checkpoint, deadline_s=BACKGROUND_DEADLINE_S
        )
        self._clear = cache.guarded("clear", backend.clear, deadline_s=_CLEAR_TIMEOUT_S)
        self._verified: tuple[str, HighWatermarks] | None = None  # a checkpoint, and the ends that it has reached
        self._error = ""
        self._distrust_count = 0
        self._confirmed_at = self._now_s()
        self._trusted_until = math.inf
        self._active = asyncio.Event()
        self.started = asyncio.Event()
        self.store_is_down = False
        if self.is_shared:
            self.distrust_cache()
        else:
            self.started.set()
        self._metrics.lag.set_function(self.lag_s)

    def trusts_cache(self) -> bool:
        """Return True if cached entries may be served without asking the store."""
        return self._now_s() < self._trusted_until

    def distrust_cache(self) -> None:
        """Do not trust the cache until a round that begins later has confirmed it."""
        if not self._active.is_set():
            self._confirmed_at = self._now_s()
        self._distrust_count += 1
        self._trusted_until = -math.inf
        self._active.set()

    async def read_purge_horizon(self) -> Version:
        """Return the store's purge horizon, or `ZERO` if it has no change log. May raise `UnavailableError`."""
        return ZERO if self._log is None else (await self._log.watermarks()).purge_horizon

    def lag_s(self) -> float:
        """Return the seconds since the cache was last confirmed, or 0 while it needs no confirmation."""
        return self._now_s() - self._confirmed_at if self._active.is_set() else 0.0

    @property
    def problem(self) -> str:
        """Why the cache was not confirmed within `cache.max_staleness_s`, or an empty string."""
        if (lag_s := self.lag_s()) <= self._max_staleness_s:
            return ""
        reason = self._error or "the invalidator is behind"
        return f"the cache was not confirmed for {lag_s:.0f} s, so reads need the store: {reason}"

    @property
    def limitation(self) -> str:
        """Why `cache.max_staleness_s` does not hold for these backends, or an empty string."""
        if self._log is None:
            return "the store has no change log, so only cache.ttl_s limits how long a stale value is served"
        return ""

    async def run(self) -> None:
        """Confirm the cache again and again, until cancelled."""
        while True:
            await self._active.wait()
            try:
                await self._run_round()
            except UnavailableError as error:
                if not self._error:
                    logger.warning("cannot confirm that the cache is up to date: %s", error)
                self._error = str(error)
                self.started.set()
                with suppress(UnavailableError):
                    await self._check_store()
                await asyncio.sleep(self._interval_s)  # a failing server needs time to recover
            else:
                if self._error:
                    logger.info("the cache is up to date again")
                self._error = ""
                self.started.set()

    async def _run_round(self) -> None:
        started_at, distrust_count = self._now_s(), self._distrust_count
        if self._log is None:
            await self._check_store()  # do not clear the cache while the store is down: readers have nothing else
            await self._clear_cache("it may have missed a write")
        else:
            watermarks = await self._log.watermarks()
            self.store_is_down = False
            if self.started.is_set():
                # Let the writers go first. Their refreshes replace old entries, whereas a repair can only drop them.
                await asyncio.sleep(self._interval_s)
            await self._catch_up(self._log, watermarks)
        self._confirmed_at = started_at
        if distrust_count == self._distrust_count:  # this round may have missed a write that failed while it ran
            self._trusted_until = started_at + self._max_staleness_s
            if self._log is None:
                self._trusted_until = math.inf
                self._active.clear()

    async def _check_store(self) -> None:
        try:
            await self._probe_store([PROBE.key])
        except UnavailableError as error:
            self.store_is_down = not isinstance(error, OverloadedError)
            raise
        self.store_is_down = False

    async def _catch_up(self, log: ChangeLogReader, watermarks: HighWatermarks) -> None:
        """Repair or clear the cache until its checkpoint has reached the high watermarks."""
        deadline_at = self._now_s() + _MAX_CATCH_UP_S
        checkpoint = await self._read_checkpoint()
        while (checkpoint, watermarks) != self._verified:
            position = await self._repair(log, checkpoint, watermarks)
            if position is None or (self._now_s() > deadline_at and not position.covers(watermarks)):
                self._trusted_until = -math.inf
                # Read the new checkpoint before clearing. Otherwise a reader could fill version 4 after the clearing, a
                # writer could store version 5 and crash, and the checkpoint would skip the record of version 5.
                watermarks = await log.watermarks()
                position = await log.position(watermarks)
                await self._clear_cache("its checkpoint is too old" if checkpoint else "it has no checkpoint")
                deadline_at = self._now_s() + _MAX_CATCH_UP_S
            if str(position) == checkpoint or await self._save_checkpoint(checkpoint, str(position)):
                checkpoint = str(position)
                if position.covers(watermarks):
                    self._verified = checkpoint, watermarks
            else:
                await asyncio.sleep(self._interval_s / 4)  # another process is doing the same work
                checkpoint = await self._read_checkpoint()

    async def _read_checkpoint(self) -> str:
        try:
            return await self._checkpoint()
        except UnavailableError:
            self.distrust_cache()  # writers may have failed to reach the cache too
            raise

    async def _repair(self, log: ChangeLogReader, checkpoint: str, watermarks: HighWatermarks) -> Position | None:
        """Refresh the next keys in the log.

        Return the position after them, or None if the log does not continue from the checkpoint.
        """
        try:
            versions, position = await log.versions(Position.parse(checkpoint), watermarks)
        except (RequestError, CursorExpiredError):
            return None
        if versions:
            horizon = watermarks.purge_horizon
            stale_flags = await self._refresh(
                [RefreshRequest(key, refresh_version(version, horizon), None, 1) for key, version in versions.items()]
            )
            self._metrics.repairs.inc(sum(stale_flags))
        return position

    async def _clear_cache(self, reason: str) -> None:
        await self._clear()
        self._metrics.clears.inc()
        logger.info("cleared the cache, because %s", reason)
