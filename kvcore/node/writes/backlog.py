"""The accepted writes that the store does not have yet, and the step that lets a request see them.

**A request sees every write that was acknowledged before it began.** A plain read does so because it asks the cache
first. Every request that reads the store first lets `Backlog` bring the store up to date for its keys or its range:

* The cache pins each accepted write until the store has it. The node copies the pinned entries to the store. When a
  worker applies the same write later, the store already has its version, and nothing changes.
* If the cache is unreachable or has a gap, it cannot say what is queued. The request then waits for the workers
  (`drain`), and fails if they take too long. That the invalidator does not trust the cache is no such reason, because
  clearing the cache keeps the pins. `gaps` closes a gap in the background.
* If there is no cache, or it cannot pin, nodes queue no writes. But earlier processes may have done so, and therefore
  requests wait for the workers until this process has seen the queue drained once. Plain reads wait too, but only
  while the queue shows writes, so that they go on if the queue is down.

The cache must be asked before the store is read. Otherwise a worker could store and unpin a write between the two.
"""

import asyncio
import logging
import math
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from typing import Final

from kvcore.backends.capabilities import Capability
from kvcore.backends.key_range import KeyRange
from kvcore.backends.queue import Queue
from kvcore.backends.store import Store
from kvcore.config.settings import Settings
from kvcore.errors import KvcoreError, UnavailableError, outcome_not_applied, unwrap
from kvcore.model import ApplyStatus, Mutation, just_above
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.cache.pins import CachePins
from kvcore.node.clock import HybridClock
from kvcore.node.tiers.batcher import BatcherFullError
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.node.writes.direct import DirectWriter
from kvcore.node.writes.drain import QueueDrain
from kvcore.node.writes.gaps import GapCloser, InheritedPins

logger = logging.getLogger(__name__)

_WAIT_SHARE: Final = 0.75
"""The wait for the workers, as a share of `limits.write_deadline_s`. It outlasts a worker's call to a hanging cache."""
_MAX_RANGES: Final = 2000
"""One caller must not fill the waiting list of the cache, for example with the prefixes of all watchers."""
_MAX_FAILOVER_S: Final = 25.0
"""A longer wait is no failover. Clients then fail as in any outage, and try another machine if they know one."""
_QUIET_S: Final = 5.0
_RETRY_DELAY_S: Final = 0.5
_SWEEP_INTERVAL_S: Final = 10.0


class Backlog:
    """Brings the store up to date for some keys. On a node with a queue, `run` must run in the background.

    The methods raise `UnavailableError` with the outcome "not-applied" if the store or the workers take too long.

    Attributes:
        may_exist: This node or another one may have queued writes. Otherwise the methods do nothing.
        may_lag: The store may lack accepted writes even right after one of the methods, because nodes go on queueing.
        has_queue: This node has a queue. Otherwise it cannot wait for the workers, and sees only the pinned writes.
        inherited: Stores the pins from before a failover, if the cache keeps them.
        started: Set once `run` has tried to find out whether writes from before the start are still queued.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: CacheCoordinator,
        queue: Tier[Queue] | None,
        store: Tier[Store],
        direct_writer: DirectWriter,
    ) -> None:
        self.has_queue = queue is not None
        # Other nodes on a shared store may have a queue. No node can have one if the store has no fences.
        self.may_exist = self.has_queue or {Capability.SHARED, Capability.FENCES} <= store.backend.capabilities
        self.started = asyncio.Event()

        self._wait_s = _WAIT_SHARE * settings.limits.write_deadline_s
        self._deadline_s = max(settings.limits.write_deadline_s, PAGE_DEADLINE_S)
        self._cache = cache
        self._pins = cache.pins if self.may_exist else None
        self.may_lag = self._pins is not None
        self._drain = None if queue is None else QueueDrain(queue, clock)
        self._direct_writer = direct_writer
        self._now_s = asyncio.get_running_loop().time
        self._waiting_since = self._waited_at = -math.inf

        self.inherited: InheritedPins | None = None
        if queue is not None and self._pins is not None and self._pins.inherited is not None:
            drain = QueueDrain(queue, clock, ignore_silent=True)
            self.inherited = InheritedPins(self._pins.inherited, drain, self._apply)

    async def aclose(self) -> None:
        """Stop waiting for the workers."""
        if self._drain is not None:
            await self._drain.aclose()
        if self.inherited is not None:
            await self.inherited.drain.aclose()

    @property
    def holds_up_plain_reads(self) -> bool:
        """Whether the queue has writes from before the start of this process, which no cache can show."""
        drain = self._drain
        return self._pins is None and drain is not None and drain.sees_writes and not drain.has_drained

    async def store_keys(self, keys: Iterable[str], *, inline: bool = False, pinned_only: bool = False) -> None:
        """Store the accepted writes of these keys. See `store_ranges`."""
        if self._pins is not None or self._drain is not None:
            await self.store_ranges([KeyRange.only(key) for key in keys], inline=inline, pinned_only=pinned_only)

    async def store_ranges(
        self, ranges: Sequence[KeyRange], *, inline: bool = False, pinned_only: bool = False
    ) -> None:
        """Store all accepted writes in these ranges.

        For `inline`, see `Batcher.stream`. With `pinned_only`, the caller has seen pins: leave out the writes that the
        cache may have lost, and fail if the cache does not respond.
        """
        while ranges:
            last_keys = await self._store_pages(ranges[:_MAX_RANGES], inline=inline, pinned_only=pinned_only)
            rests = (key_range.after(key) for key_range, key in last_keys.items())
            ranges = [*(rest for rest in rests if not rest.is_empty), *ranges[_MAX_RANGES:]]

    async def store_page(self, key_range: KeyRange) -> str | None:
        """Store the first accepted writes in a range. If more may follow, return the key of the last stored write."""
        return (await self._store_pages([key_range], inline=True)).get(key_range) if self.may_exist else None

    async def _store_pages(
        self, ranges: Sequence[KeyRange], *, inline: bool, pinned_only: bool = False, has_waited: bool = False
    ) -> dict[KeyRange, str]:
        """Store a page of each range. Return the last key of each page after which more may follow."""
        drain = None if pinned_only or has_waited else self._drain
        if self._pins is None:
            if drain is not None and not drain.has_drained:
                await self.wait_for_workers()
            return {}

        last_keys: dict[KeyRange, str] = {}
        async with aclosing(self._pins.batcher.stream(ranges, inline=inline)) as chunks:
            async for chunk in chunks:
                writes: list[Mutation] = []
                for key_range, page in chunk:
                    if isinstance(page, BatcherFullError) or (pinned_only and isinstance(page, UnavailableError)):
                        raise page.with_outcome("not-applied")
                    if drain is not None and (isinstance(page, KvcoreError) or page.gap):
                        await self.wait_for_workers()
                        # That wait depends on the clocks of the nodes, so also store the pins that the cache does have.
                        is_down = isinstance(page, KvcoreError)
                        return {} if is_down else await self._store_pages(ranges, inline=inline, has_waited=True)

                    if not isinstance(page, KvcoreError) and page.entries:
                        writes += [Mutation(key, entry) for key, entry in page.entries.items()]
                        if page.more:
                            last_keys[key_range] = writes[-1].key

                if writes:
                    await self._store(writes)
        return last_keys

    async def _store(self, writes: Sequence[Mutation]) -> None:
        rejected = await self._apply(writes)

        # A rejected write may have replaced the pin of an earlier write of its key, which only a worker has now.
        if rejected and self._drain is not None:
            with outcome_not_applied():
                await self.wait_for_workers()
                await self._cache.refresher.invalidate((write.key, just_above(write.version)) for write in rejected)

    async def _apply(self, writes: Sequence[Mutation]) -> list[Mutation]:
        """Send pinned writes to the store, and return those that it has rejected."""
        with outcome_not_applied():  # these writes belong to other requests
            results = await self._direct_writer.store_mutations(writes, self._now_s() + self._deadline_s)
            pairs = zip(writes, map(unwrap, results), strict=True)
            return [write for write, result in pairs if result.status is ApplyStatus.REJECTED]

    async def wait_for_workers(self) -> None:
        """Wait until the workers have stored all writes that were acknowledged before this call.

        A node whose cache pins needs the workers only while that cache fails over or has a gap. So unless the store is
        down, its errors have `is_failover` for a while, and clients keep trying.
        """
        if self._drain is None:
            return

        reason = "accepted writes may still be queued, and the cache cannot say which"
        if self._cache.store_probe.is_down:
            raise UnavailableError(f"the store is down, and {reason}", outcome="not-applied")

        # Each attempt of a client follows soon after the last one. A later request belongs to another outage.
        started_at = self._now_s()
        if started_at > self._waited_at + _QUIET_S:
            self._waiting_since = started_at
        self._waited_at = started_at + self._wait_s
        is_failover = self._pins is not None and started_at < self._waiting_since + _MAX_FAILOVER_S

        try:
            async with asyncio.timeout(self._wait_s):
                await self._drain.wait()
        except TimeoutError:
            message = f"{reason}: the workers have not stored them within {self._wait_s:g} s"
            if self._drain.has_silent_worker:
                message += (
                    " (a worker does not reply; if it is lost, this ends once the cache has failed over, or in minutes)"
                )
            message += ", see `kvctl status`"
            raise UnavailableError(message, outcome="not-applied", is_failover=is_failover) from None
        except UnavailableError as error:
            message = f"{reason}: the queue cannot say whether the workers have stored them: {error}"
            raise UnavailableError(message, outcome="not-applied", is_failover=is_failover) from error
        self._waited_at = -math.inf

    # --- in the background --------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Spare requests the wait for the workers where that is possible, until cancelled."""
        if self._pins is not None and self._drain is not None:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(GapCloser(self._pins, self._drain, self.inherited, self.started).run())
                tasks.create_task(self._sweep(self._pins))
        elif self._drain is not None:
            await self._drain_once(self._drain)
        await asyncio.Future()  # a background task that returns counts as crashed

    async def _drain_once(self, drain: QueueDrain) -> None:
        """Wait for the writes that earlier processes have queued."""
        while not drain.has_drained:
            try:
                await drain.wait()
            except UnavailableError as error:
                logger.debug("could not catch up with the queue: %s", error)
                self.started.set()
                await asyncio.sleep(_RETRY_DELAY_S)  # a failing server needs time to recover
        self.started.set()

    async def _sweep(self, pins: CachePins) -> None:
        """End the pins that no worker will end, such as one that a paused node has added after its write was rejected.

        While the workers lag, each attempt fails, and leaves the backlog to them.
        """
        while True:
            await asyncio.sleep(_SWEEP_INTERVAL_S)  # nobody announces such a pin
            try:
                page = await pins.read_page(KeyRange())
                if page.entries and not page.gap:
                    await self.wait_for_workers()
                    await self.store_ranges([KeyRange()])
            except UnavailableError as error:
                logger.debug("could not end the pins that the workers have left: %s", error)
