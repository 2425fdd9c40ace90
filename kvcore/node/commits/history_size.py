"""Keeps the history within `history.max_bytes`.

Nothing is removed to make space, because a token could then destroy the history of keys that it may not write. Instead,
the history stops growing:

* A deletion by prefix is refused if it would take the history above 90 % of the limit. This leaves the rest to
  versions, however much is deleted.
* A write whose version would take the history above the limit succeeds, but its version is not recorded.

Space becomes free when rows expire or are erased. Until then, the log and `/health` say that versions are dropped.

A counter in the store would be a row that every write locks. So each node estimates the size: it measures the history
by listing all rows, and adds what it has written since. It does not see what other nodes have added meanwhile, so it
measures again after adding a tenth of the limit. Each node can overshoot the limit by about that much.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Final

from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.config.settings import Settings
from kvcore.errors import DamagedStoreError, HistoryFullError, UnavailableError
from kvcore.model import RESERVED_PREFIX, TOKENS_ROW
from kvcore.node.commits.builder import CommitBuilder, row_bytes
from kvcore.node.metrics.families import Metrics
from kvcore.node.scanner import Scanner
from kvcore.node.tiers.shared_call import SharedCall
from kvcore.node.tiers.tier import Tier

logger = logging.getLogger(__name__)

_DELETION_SHARE: Final = 0.9
_INTERVAL_S: Final = 60.0
_MIN_PAUSE_S: Final = 0.2
_IDLE_FACTOR: Final = 100
"""While the history does not grow, a node waits at least this many times as long as its last measurement took."""
_ADVICE: Final = "raise history.max_bytes, or erase a part of the history with kvctl erase-history"


class HistorySize:
    """This node's estimate of the size of the history. All sizes are in bytes, as `row_bytes` counts them.

    Attributes:
        max_deletion_bytes: No deletion may take the history above this size.
        problem: A warning for `/health` if this node has dropped a version, or an empty string. The warning ends when
            the node measures at most `max_deletion_bytes`.
    """

    def __init__(self, settings: Settings, store: Tier[Store], metrics: Metrics) -> None:
        self._max_bytes = settings.history.max_bytes
        self.max_deletion_bytes = int(_DELETION_SHARE * self._max_bytes)
        self.problem = ""
        self._metrics = metrics.history
        self._scanner = Scanner(store)
        self._measurement = SharedCall(self._measure)

        self._measured_bytes = 0
        # What this node has added since the measurement, and how much it may add before it measures again. That
        # allowance is 0 at first, because the node knows nothing before its first measurement.
        self._added_bytes = self._allowance_bytes = 0
        # The pages of deletions that are being committed. Otherwise concurrent deletions would count on the same space.
        self._pending_bytes = 0
        self._is_outdated = asyncio.Event()

    @property
    def free_bytes(self) -> int:
        """How much the versions of keys may still grow. It is negative if the history is above its limit."""
        return self._max_bytes - self._measured_bytes - self._added_bytes

    def count(self, builder: CommitBuilder) -> None:
        """Count the rows of a transaction that has been committed."""
        self._metrics.written.inc(builder.written_bytes)
        self._metrics.dropped.inc(builder.dropped_bytes)

        self._added_bytes += builder.added_bytes
        # Other nodes add rows too, so after adding its allowance, this node asks `run` to measure again.
        if self._added_bytes > self._allowance_bytes:
            self._is_outdated.set()

        if builder.dropped_bytes and not self.problem:
            self.problem = f"the history is full, so new versions of keys are not recorded: {_ADVICE}"
            logger.warning("%s", self.problem)

    def measure_soon(self) -> None:
        """Let `run` measure the history now, because rows were removed."""
        self._is_outdated.set()

    async def check_deletion(self, size_bytes: int) -> None:
        """Check that the history can take `size_bytes` more for a deletion.

        Raises:
            HistoryFullError: it cannot.
            UnavailableError: the history must be measured, and the store does not respond.
        """
        if size_bytes > self.max_deletion_bytes:
            raise HistoryFullError(
                f"the keys need more than the {self.max_deletion_bytes} bytes that deletions may keep for an undo"
                " (history.max_bytes)"
            )

        # Never refuse because of an old estimate: rows may have expired, or another node may have erased them.
        exceeds_allowance = self._added_bytes + self._pending_bytes + size_bytes > self._allowance_bytes
        if exceeds_allowance or size_bytes > self._free_deletion_bytes():
            await self.measure()

        free_bytes = self._free_deletion_bytes()
        if size_bytes > free_bytes:
            raise HistoryFullError(
                f"the keys to delete need at least {size_bytes} bytes for an undo, but only {max(0, free_bytes)} are"
                " free until some of the history expires or is erased (history.max_bytes)"
            )

    @asynccontextmanager
    async def adding_page(self, size_bytes: int) -> AsyncIterator[None]:
        """Run `check_deletion`, and keep that space from other deletions while the block commits a page."""
        await self.check_deletion(size_bytes)
        self._pending_bytes += size_bytes
        try:
            yield
        finally:
            self._pending_bytes -= size_bytes

    def _free_deletion_bytes(self) -> int:
        return self.max_deletion_bytes - self._measured_bytes - self._added_bytes - self._pending_bytes

    async def run(self) -> None:
        """Measure the history whenever the estimate is outdated, and otherwise once a minute, until cancelled."""
        loop = asyncio.get_running_loop()
        duration_s = 0.0
        is_failing = False

        async with aclosing(self._measurement):
            while True:
                # The longer the last measurement took, the longer the wait, so that a large history is listed less
                # often.
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(_INTERVAL_S, _IDLE_FACTOR * duration_s)):
                        await self._is_outdated.wait()

                started_at = loop.time()
                try:
                    await self.measure()
                    is_failing = False
                except UnavailableError as error:
                    if not is_failing:
                        logger.warning("could not measure the size of the history: %s", error)
                    is_failing = True

                duration_s = loop.time() - started_at
                await asyncio.sleep(max(_MIN_PAUSE_S, duration_s))  # leave half of the time to requests

    async def measure(self) -> None:
        """Replace the estimate with a measurement that begins after this call. May raise `UnavailableError`."""
        await self._measurement.fresh()

    async def _measure(self) -> None:
        """Add up the sizes of all rows of the history, and make that sum the basis of the estimate."""
        self._is_outdated.clear()
        added_before_bytes = self._added_bytes
        total_bytes = 0
        try:
            async for page in self._scanner.pages(KeyRange(RESERVED_PREFIX, TOKENS_ROW)):
                total_bytes += sum(row_bytes(row.key, row.size_bytes) for row in page.items)
        except DamagedStoreError:
            # The store reports the damage. Go on with the estimate, so that healthy keys can still be deleted.
            total_bytes = max(total_bytes, self._measured_bytes + added_before_bytes)

        # Warn only when the size crosses the limit: `_measured_bytes` is still the previous measurement.
        if total_bytes <= self.max_deletion_bytes:
            self.problem = ""
        elif self._measured_bytes <= self.max_deletion_bytes:
            logger.warning("the history is nearly full, so deletions with an undo are refused: %s", _ADVICE)

        self._measured_bytes = total_bytes
        self._allowance_bytes = self._max_bytes // 10
        self._added_bytes -= added_before_bytes  # the listing may have missed the rows that were added during it
        self._metrics.size.set(total_bytes)
