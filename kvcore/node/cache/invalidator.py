"""Keeps the cache in step with the store's change log, and knows whether the cache can be trusted.

Writers refresh the cache themselves. The invalidator repairs the slots that a writer has missed, because the writer
crashed or could not reach the cache. Every node and worker runs an invalidator.

**The checkpoint.** The cache keeps the position in the log up to which all keys were refreshed. A *step* reads the
records after this checkpoint, refreshes their keys, and then moves the checkpoint with a compare-and-set. If the log
does not continue from the checkpoint, the process clears the cache instead. A refresh only drops leases and older
entries, so any number of processes may take the same step, at any time.

**When a process trusts the cache.** In each round, a process takes a *sample*: it notes the time, and then reads the
ends of the log (its high watermarks). A checkpoint *confirms* a sample if both of these rules hold:

1. The checkpoint covers the sample's watermarks. That the checkpoint moves proves nothing: it may move from record 10
   to record 20, while the write that the cache has missed is record 90.
2. The process has found the checkpoint in the log, after it took the sample. Suppose that the checkpoint is at record
   90, and the store is rolled back to record 50. The checkpoint covers every new sample, but the cache has 40 writes
   that the store has lost, and nobody would repair the next 40. Only the log shows this, because record 90 is missing
   or has another time.

The cache then has nothing older than the store had at the time of the sample. So the process trusts the cache for
`cache.max_staleness_s` from that time, however late the confirmation comes. The staleness bound rests on these two
rules alone. It depends neither on who moves the checkpoint, nor on the clock of another process.

**Who repairs.** If all processes took steps, each new node would add to the work for every write. So the process that
has moved the checkpoint last goes on: it is the *repairer*. The others only wait for the checkpoint to confirm their
samples. A waiting process begins to take steps itself in these cases:

* The checkpoint stands still before one of its samples. The repairer may be dead, paused or cut off.
* The checkpoint moves, but has not reached a sample for twice that long. The repairer may be slower than this process.
* The checkpoint is not in the log.

Nobody is elected, and a process that starts assumes that it is the repairer. If there are several repairers, one wins
the next compare-and-set, and the others go back to waiting. A paused repairer that wakes up loses in the same way. So
two repairers cost one repeated step. With no repairer at all, the trust runs out, and reads go to the store.

**When the store is down.** An untrusted cache is then served: see `kvcore.node.tiers.store_probe`. The invalidator
requests a probe if a round fails or is late, and the probe runs beside the rounds. If the probe began only after a
round had timed out, a node without a queue would need twice 3 s. The trust ends after 5 s, so cached reads would wait
for the store.
"""

import asyncio
import logging
import math
from collections import deque
from typing import Final, NamedTuple

from kvcore.backends.cache import Cache, RefreshRequest
from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import HighWatermarks
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import MAX_READ_BYTES, Store
from kvcore.config.settings import CacheSettings
from kvcore.errors import CursorExpiredError, RequestError, UnavailableError
from kvcore.model import ZERO, Version, just_above, version_stamp
from kvcore.node.cache.calls import BACKGROUND_DEADLINE_S, background_refresh
from kvcore.node.cache.pins import CachePins
from kvcore.node.changes.log import ChangeLogReader, Position, ReadLimits
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.store_probe import StoreProbe
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S

logger = logging.getLogger(__name__)

_INTERVAL_S: Final = 0.25
_PATIENCE_S: Final = 1.25
"""How long a process waits for a checkpoint that stands still. A healthy repairer needs two intervals and a step."""
_PROBE_MARGIN_S: Final = 0.5
"""The probe of a store that hangs should time out this long before the trust in the cache ends."""
_MAX_SAMPLES: Final = 64
"""Samples pile up while repairs fail. The oldest are then forgotten, which can only delay a confirmation."""
_CLEAR_TIMEOUT_S: Final = 60.0
_MAX_CATCH_UP_S: Final = 10.0
"""If catching up with the log takes longer than this, the invalidator clears the cache instead."""

_STEP_LIMITS: Final = ReadLimits(records=4096, key_bytes=MAX_READ_BYTES, keys=8192)
"""One repairer must keep up with all writers, and a step takes at least four round trips. So steps are large."""
_KEYS_PER_CALL: Final = 256
_KEY_BYTES_PER_CALL: Final = 256 << 10
_CONCURRENT_CALLS: Final = 8
"""A step refreshes its keys in small, concurrent calls. One large call to a distant cache would miss its deadline."""


def round_interval_s(settings: CacheSettings) -> float:
    """Return the pause between two rounds, which is also the pause between two probes of the store."""
    return min(_INTERVAL_S, settings.max_staleness_s / 5)


def refresh_version(stored: Version, purge_horizon: Version) -> Version:
    """Return the version below which the cache must drop a key, after the store has written it.

    This is normally the stored version. But suppose that a key is deleted with version 8, the store purges the
    tombstone, and an import then restores version 5. The cache may still have the tombstone, and a refresh with version
    5 would keep it. So a version below the purge horizon drops every entry up to that horizon.
    """
    return just_above(purge_horizon) if version_stamp(stored) < purge_horizon else stored


class _LogSample(NamedTuple):
    """The high watermarks of the log, and the time and the count of `distrust_cache` from before they were read."""

    at: float
    distrust_count: int
    watermarks: HighWatermarks


class _Turn:
    """Decides whether this process repairs the cache or waits. A wrong decision costs only time or repeated work.

    Attributes:
        is_mine: This process takes itself for the repairer.
        checkpoint: The checkpoint that this process has last read or saved. None before the first read.
    """

    def __init__(self, patience_s: float) -> None:
        self.is_mine = True
        self.checkpoint: str | None = None
        self._patience_s = patience_s
        self._now_s = asyncio.get_running_loop().time
        self._read_at = self._moved_at = self._lost_at = -math.inf

    def record_read(self, checkpoint: str) -> None:
        """Note the checkpoint that the cache has now. If another process has moved it, that process repairs."""
        self._read_at = self._now_s()
        if self.checkpoint not in (None, checkpoint):
            self.is_mine = False
            self._moved_at = self._read_at
        self.checkpoint = checkpoint

    def record_win(self, checkpoint: str) -> None:
        """Note that this process has saved a checkpoint."""
        self.is_mine = True
        self.checkpoint = checkpoint

    def record_loss(self) -> None:
        """Note that another process has saved its checkpoint first."""
        self.is_mine = False
        self._lost_at = self._now_s()

    def should_take_over(self, oldest_sample_at: float) -> bool:
        """Return True if this process has waited long enough for the confirmation of its oldest sample."""
        # After a loss, the wait begins again. Otherwise all processes would race for every step of a long backlog.
        waited_s = self._read_at - max(oldest_sample_at, self._lost_at)
        stood_still_s = min(waited_s, self._read_at - self._moved_at)
        return stood_still_s >= self._patience_s or waited_s >= 2 * self._patience_s


class Invalidator:
    """Repairs and confirms the cache while `run` runs. The module's docstring has the protocol.

    Any process can leave a shared cache stale, so the invalidator of a shared cache always runs. The settings ensure
    that the store has a change log then.

    A cache in the memory of this process becomes stale only if a call of this process fails. So its invalidator sleeps
    until the first `distrust_cache`, and follows the log from then on. If the store has no log, the invalidator can
    only clear the cache, and then sleeps again.

    Attributes:
        is_shared: Other processes use the cache too, and repair it from the same log.
        started: Set at the first confirmation or failure, or at once if the invalidator begins asleep.
    """

    def __init__(
        self,
        settings: CacheSettings,
        cache: Tier[Cache],
        store: Tier[Store],
        store_probe: StoreProbe,
        metrics: Metrics,
        pins: CachePins | None = None,
    ) -> None:
        self._max_staleness_s = settings.max_staleness_s
        self._interval_s = round_interval_s(settings)
        self._metrics = metrics.invalidation
        self._now_s = asyncio.get_running_loop().time

        cache, store = cache.without_breaker(), store.without_breaker()
        self._log = (
            ChangeLogReader(store, BACKGROUND_DEADLINE_S) if Capability.CHANGES in store.backend.capabilities else None
        )
        self.is_shared = Capability.SHARED in cache.backend.capabilities and self._log is not None

        backend = cache.backend
        self._refresh = background_refresh(cache)
        self._checkpoint = cache.guarded("checkpoint", backend.checkpoint, deadline_s=BACKGROUND_DEADLINE_S)
        self._save_checkpoint = cache.guarded(
            "save_checkpoint", backend.save_checkpoint, deadline_s=BACKGROUND_DEADLINE_S
        )
        self._clear = cache.guarded("clear", backend.clear, deadline_s=_CLEAR_TIMEOUT_S)
        self._pins = pins
        self._read_versions = store.guarded(
            "versions", store.backend.versions, results_for="all", deadline_s=PAGE_DEADLINE_S
        )

        self._turn = _Turn(patience_s=min(_PATIENCE_S, settings.max_staleness_s / 4))
        self._step_limits = _STEP_LIMITS
        self._unconfirmed: deque[_LogSample] = deque(maxlen=_MAX_SAMPLES)  # oldest first
        self._caught_up: tuple[str, HighWatermarks] | None = None  # a valid checkpoint, and the ends that it covers

        self._error = ""
        self._distrust_count = 0
        self._confirmed_at = self._now_s()
        self._trusted_until = math.inf
        self._awake = asyncio.Event()
        self.started = asyncio.Event()

        self._store_probe = store_probe
        # A healthy process also lags by up to `_PATIENCE_S`, and needs no probe.
        self._probe_lag_s = max(_PATIENCE_S, settings.max_staleness_s - store.settings.deadline_s - _PROBE_MARGIN_S)

        if self.is_shared:
            store_probe.ignore_recorded_failures()  # the rounds notice an outage by themselves
            self.distrust_cache()
        else:
            self.started.set()
        self._metrics.lag.set_function(self.lag_s)

    def trusts_cache(self) -> bool:
        """Return True if cached entries may be served without asking the store."""
        return self._now_s() < self._trusted_until

    def distrust_cache(self) -> None:
        """Do not trust the cache until a round that begins later has confirmed it."""
        if not self._awake.is_set():
            self._confirmed_at = self._now_s()
        self._distrust_count += 1
        self._trusted_until = -math.inf
        self._awake.set()

    async def read_purge_horizon(self) -> Version:
        """Return the store's purge horizon, or `ZERO` if it has no change log. May raise `UnavailableError`."""
        return ZERO if self._log is None else (await self._log.watermarks()).purge_horizon

    def lag_s(self) -> float:
        """Return the seconds since the cache was last confirmed, or 0 while it needs no confirmation."""
        return self._now_s() - self._confirmed_at if self._awake.is_set() else 0.0

    @property
    def problem(self) -> str:
        """Why the cache was not confirmed within `cache.max_staleness_s`, or an empty string."""
        lag_s = self.lag_s()
        if lag_s <= self._max_staleness_s:
            return ""

        reason = self._error or "the invalidator is behind"
        consequence = "cached values may be outdated" if self._store_probe.is_down else "reads need the store"
        return f"the cache was not confirmed for {lag_s:.0f} s, so {consequence}: {reason}"

    @property
    def limitation(self) -> str:
        """Why `cache.max_staleness_s` does not hold for these backends, or an empty string."""
        if self._log is None:
            return "the store has no change log, so only cache.ttl_s limits how long a stale value is served"
        return ""

    async def run(self) -> None:
        """Confirm the cache again and again, and request a probe if the store may be down, until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await self._awake.wait()
            probe_timer = loop.call_at(self._confirmed_at + self._probe_lag_s, self._store_probe.request)
            try:
                if self._log is None:
                    await self._run_round_without_log()
                else:
                    await self._run_round(self._log)
            except UnavailableError as error:
                await self._back_off(error)
            finally:
                probe_timer.cancel()

    # --- rounds -------------------------------------------------------------------------------------------------------

    async def _run_round(self, log: ChangeLogReader) -> None:
        """Take a sample, and then either repair the cache up to that sample, or see how far the repairer has come."""
        sample = await self._take_sample(log)
        watermarks = sample.watermarks

        is_starting = self._turn.checkpoint is None and not self.started.is_set()
        if not is_starting:
            # Let the writers go first. Their refreshes replace old entries, whereas a repair can only drop them.
            await asyncio.sleep(self._interval_s)

        checkpoint = await self._read_checkpoint()
        self._unconfirmed.append(sample)

        is_idle = (checkpoint, watermarks) == self._caught_up
        if is_idle:  # neither the checkpoint nor the log has changed since they were compared, so save the query
            self._confirm_samples(Position.parse(checkpoint))
            return

        # If another process repairs, rely on its checkpoint. Take over only if a sample stays unconfirmed too long.
        if not self._turn.is_mine and await self._is_in_log(log, checkpoint, watermarks):
            self._confirm_samples(Position.parse(checkpoint))
            if not self._unconfirmed or not self._turn.should_take_over(self._unconfirmed[0].at):
                return

        await self._catch_up(log, checkpoint, watermarks)

    async def _run_round_without_log(self) -> None:
        """Clear the cache, and go back to sleep unless another write has failed meanwhile."""
        started_at = self._now_s()
        distrust_count = self._distrust_count

        await self._store_probe.check()  # do not clear the cache while the store is down: readers have nothing else
        await self._clear_cache("it may have missed a write")

        self._record_confirmation(started_at)
        if distrust_count == self._distrust_count:
            self._trusted_until = math.inf
            self._awake.clear()

    async def _back_off(self, error: UnavailableError) -> None:
        """Record that a round has failed, and give the failing server time to recover."""
        if not self._error:
            logger.warning("cannot confirm that the cache is up to date: %s", error)
        self._error = str(error)
        self._caught_up = None  # the store may come back from a snapshot, and soon have the same watermarks again
        self.started.set()

        self._store_probe.request()
        await asyncio.sleep(self._interval_s)

    # --- confirming ---------------------------------------------------------------------------------------------------

    async def _take_sample(self, log: ChangeLogReader) -> _LogSample:
        started_at = self._now_s()
        distrust_count = self._distrust_count
        watermarks = await log.watermarks()
        self._store_probe.record_response()
        return _LogSample(started_at, distrust_count, watermarks)

    async def _read_checkpoint(self) -> str:
        try:
            checkpoint = await self._checkpoint()
        except UnavailableError:
            self.distrust_cache()  # writers may have failed to reach the cache too
            raise

        self._turn.record_read(checkpoint)
        return checkpoint

    async def _is_in_log(self, log: ChangeLogReader, checkpoint: str, watermarks: HighWatermarks) -> bool:
        try:
            position = Position.parse(checkpoint)
        except RequestError:  # the cache has no checkpoint, or a damaged one
            return False
        return await log.contains(position, watermarks)

    def _confirm_samples(self, checkpoint: Position) -> None:
        """Confirm the newest sample that a checkpoint covers. The caller must have found the checkpoint in the log."""
        covered = [sample for sample in self._unconfirmed if checkpoint.covers(sample.watermarks)]
        if not covered:
            return

        # Forget all older samples too, even those from before a restore, which the checkpoint may never cover.
        newest = covered[-1]
        while self._unconfirmed and self._unconfirmed[0].at <= newest.at:
            self._unconfirmed.popleft()
        # If no sample is left, remember this state, so that the next round can tell that nothing has changed.
        self._caught_up = None if self._unconfirmed else (str(checkpoint), newest.watermarks)

        self._record_confirmation(newest.at)
        if newest.distrust_count == self._distrust_count:  # otherwise the sample may lack a write that has failed
            self._trusted_until = newest.at + self._max_staleness_s

    def _record_confirmation(self, confirmed_at: float) -> None:
        if self._error:
            logger.info("the cache is up to date again")
        self._error = ""
        self._confirmed_at = confirmed_at
        self.started.set()

    # --- repairing ----------------------------------------------------------------------------------------------------

    async def _catch_up(self, log: ChangeLogReader, checkpoint: str, watermarks: HighWatermarks) -> None:
        """Take steps until the checkpoint covers the high watermarks, or until another process moves it."""
        deadline_at = self._now_s() + _MAX_CATCH_UP_S
        is_overdue = False

        while not is_overdue:
            try:
                position = await self._repair(log, checkpoint, watermarks)
            except RequestError, CursorExpiredError:  # the log does not continue from the checkpoint
                break

            # Read the clock before the compare-and-set. A process that is overdue only because it was paused then
            # learns that another process has taken over, and does not clear the cache.
            is_overdue = self._now_s() > deadline_at
            is_saved = await self._advance_checkpoint(checkpoint, position)
            if not is_saved or position.covers(watermarks):
                # `_repair` may have made the steps smaller, so return to their full size.
                self._step_limits = _STEP_LIMITS
                return
            checkpoint = str(position)

        await self._start_over(log, checkpoint, is_overdue=is_overdue)

    async def _repair(self, log: ChangeLogReader, checkpoint: str, watermarks: HighWatermarks) -> Position:
        """Refresh the next keys in the log, and return the position after them."""
        try:
            versions, position = await log.versions(Position.parse(checkpoint), watermarks, self._step_limits)
            await self._refresh_keys(versions, watermarks.purge_horizon)
        except UnavailableError:
            # On a slow link, a step of the same size would miss its deadline again and again.
            if self._step_limits.keys > _KEYS_PER_CALL:
                self._step_limits = self._step_limits.halved()
            raise
        return position

    async def _refresh_keys(self, versions: dict[str, Version], purge_horizon: Version) -> None:
        requests = [
            RefreshRequest(key, refresh_version(version, purge_horizon), None, 1) for key, version in versions.items()
        ]
        calls = _split_into_calls(requests)

        for start in range(0, len(calls), _CONCURRENT_CALLS):
            replies = await asyncio.gather(*map(self._refresh, calls[start : start + _CONCURRENT_CALLS]))
            self._metrics.repairs.inc(sum(sum(stale_flags) for stale_flags in replies))

    async def _advance_checkpoint(self, checkpoint: str, position: Position) -> bool:
        """Move the checkpoint, and confirm the samples that it covers. Return False if another process was first."""
        if str(position) != checkpoint:
            is_saved = await self._save_checkpoint(checkpoint, str(position))
            if not is_saved:
                self._turn.record_loss()
                return False
            self._turn.record_win(str(position))

        self._confirm_samples(position)
        return True

    async def _start_over(self, log: ChangeLogReader, checkpoint: str, *, is_overdue: bool) -> None:
        """Clear the cache, and move the checkpoint to the end of the log."""
        self.distrust_cache()

        # Read the new checkpoint before clearing. Otherwise a reader could fill version 4 after the clearing, a writer
        # could store version 5 and crash, and the checkpoint would skip the record of version 5.
        sample = await self._take_sample(log)
        position = await log.position(sample.watermarks)
        await self._clear_cache("its checkpoint is too old" if checkpoint else "it has no checkpoint")

        self._unconfirmed.append(sample)
        is_saved = await self._advance_checkpoint(checkpoint, position)
        if is_overdue and not is_saved:
            # Clearing a large cache takes seconds, so another process has taken over, and has begun to work off the
            # backlog. Unless the checkpoint skips that backlog, that process becomes overdue and clears the cache too.
            await self._advance_checkpoint(await self._read_checkpoint(), position)

    async def _clear_cache(self, reason: str) -> None:
        await self._clear()
        if self._pins is not None:
            await self._refresh_pins(self._pins)
        self._metrics.clears.inc()
        logger.info("cleared the cache, because %s", reason)

    async def _refresh_pins(self, pins: CachePins) -> None:
        """End the pins that the store has reached or passed, because clearing keeps even those."""
        key_range = KeyRange()
        while keys := list((await pins.read_page(key_range)).entries):
            versions = dict(zip(keys, await self._read_versions(keys), strict=True))
            await self._refresh_keys(versions, purge_horizon=ZERO)  # an older write of an existing key still counts
            key_range = key_range.after(keys[-1])


def _split_into_calls(requests: list[RefreshRequest]) -> list[list[RefreshRequest]]:
    """Split requests into groups, each with few enough keys and bytes for one call to the cache."""
    calls: list[list[RefreshRequest]] = []
    key_bytes = 0
    for request in requests:
        has_room = calls and len(calls[-1]) < _KEYS_PER_CALL and key_bytes < _KEY_BYTES_PER_CALL
        if not has_room:
            calls.append([])
            key_bytes = 0

        calls[-1].append(request)
        key_bytes += len(request.key)
    return calls
