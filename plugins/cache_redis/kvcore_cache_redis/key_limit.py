"""Counts the keys of the cache, and enforces `max_keys`.

Both are done by scanning for the names of slots, so the keys of other applications never count. An index of the slots
would avoid the scan, but would slow down every write, and would still list the keys that Redis has evicted.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter
from typing import Final

from kvcore.plugin import UnavailableError
from kvcore_cache_redis.failover import MasterMonitor
from kvcore_cache_redis.master import Master, Script

__all__ = ("KeyLimit", "count_keys")

logger = logging.getLogger(__name__)

_COUNT: Final = Script("count")
_EVICT: Final = Script("head", "evict")
_MAX_COUNTED_PAGES: Final = 20
_RECOUNT_FRACTION: Final = 0.05
"""A process counts the keys again when it has added this fraction of `max_keys`."""
_DELAY_FACTOR: Final = 10
_MIN_DELAY_S: Final = 0.2


async def count_keys(master: Master) -> int:
    """Return the number of slots. It is an estimate if the database has more than about 20,000 keys."""
    cursor, total = b"0", 0
    for _ in range(_MAX_COUNTED_PAGES):
        cursor, count = await master.run(_COUNT, [], [cursor, f"{master.prefix}*"])
        total += int(count)
        if cursor == b"0":
            return total
    # Estimate the total from the part that was scanned. A SCAN cursor with its 64 bits reversed, divided by 2**64, is
    # the fraction of the hash table that the scan has covered.
    return (total << 64) // int(f"{int(cursor):064b}"[::-1], 2)


class KeyLimit:
    """Enforces `max_keys` by evicting the entries that expire first, as the Redis policy `volatile-ttl` does.

    Accepted writes that are not stored yet have the longest TTLs, so they are evicted last.
    """

    def __init__(self, monitor: MasterMonitor, max_keys: int | None) -> None:
        self._monitor = monitor
        self._max_keys = max_keys or 0
        self._added_count = 0
        self._eviction_due = asyncio.Event()
        self._eviction_due.set()  # check at the start, in case the limit was lowered

    def record_added(self, count: int) -> None:
        """Note that this process has filled empty slots."""
        self._added_count += count
        if self._added_count > _RECOUNT_FRACTION * self._max_keys:
            self._eviction_due.set()

    async def run(self) -> None:
        """Enforce the limit until cancelled. Return at once if there is none."""
        while self._max_keys:
            await self._eviction_due.wait()
            self._eviction_due.clear()
            self._added_count, started_at, delay_s = 0, time.monotonic(), 0.0
            try:
                await self._evict(self._monitor.master())
                delay_s = _DELAY_FACTOR * (time.monotonic() - started_at)
            except UnavailableError:
                self._eviction_due.set()
            except Exception:  # the task must go on, or nothing would enforce the limit any more
                logger.exception("unexpected error while evicting keys")
            await asyncio.sleep(max(_MIN_DELAY_S, delay_s))  # so that eviction takes at most a tenth of the time

    async def _evict(self, master: Master) -> None:
        """Count the entries by expiry in a first scan, and remove the excess that expires first in a second scan."""
        expiring = await self._sweep(master, 0, 0)
        remaining = excess = expiring.total() - self._max_keys
        if excess <= 0:
            return
        for second in sorted(expiring):
            remaining -= expiring[second]
            if remaining <= 0:
                # If several processes evict at once, they find about the same second. So they remove the same entries,
                # instead of each removing the whole excess.
                await self._sweep(master, second, excess)
                return

    async def _sweep(self, master: Master, expires_by: int, max_removed: int) -> Counter[int]:
        """Scan all slots, and remove up to `max_removed` entries that expire by the second `expires_by`.

        Return how many of the remaining entries expire in each second. Seconds are those of the monotonic clock.
        """
        expiring, cursor, total = Counter[int](), None, 0
        while cursor != b"0":
            max_ttl_ms = math.ceil(1000 * (expires_by - time.monotonic()))
            cursor, removed, ttls = await master.run(
                _EVICT, [], [cursor or b"0", f"{master.prefix}*", max_ttl_ms, max_removed - total]
            )
            total += removed
            now_s = time.monotonic()
            expiring.update([math.ceil(now_s + ttl_ms / 1000) for ttl_ms in ttls])
        if total:
            await master.add_counts(evictions=total)
        return expiring
