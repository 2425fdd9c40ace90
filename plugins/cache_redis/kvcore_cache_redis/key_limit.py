"""Counts the keys of the cache, and enforces `max_keys`.

Both are done by scanning for the names of slots, so the keys of other applications never count. An index of the slots
would avoid the scan, but would slow down every write, and would still list the keys that Redis has evicted.
"""

import asyncio
import logging
import math
import time
from collections import Counter
from typing import Final

from kvcore.plugin import UnavailableError
from kvcore_cache_redis.failover import MasterMonitor
from kvcore_cache_redis.master import Master, Script

logger = logging.getLogger(__name__)

_COUNT: Final = Script("count")
_TTLS: Final = Script("head", "ttls")
_EVICT: Final = Script("head", "evict")
_MAX_COUNTED_PAGES: Final = 20
_RECOUNT_FRACTION: Final = 0.05
"""A process counts the keys again when it has added this fraction of `max_keys`."""
_DELAY_FACTOR: Final = 10
"""After an eviction, a process waits this many times as long as it took. So it uses under a tenth of Redis's time."""
_MIN_DELAY_S: Final = 0.2
_PATIENCE_S: Final = 1.0
"""How long the counter of evictions must stand still before a process takes the work over from another process."""


async def count_keys(master: Master) -> int:
    """Return the number of slots. It is an estimate if the database has more than about 20,000 keys."""
    cursor = b"0"
    total = 0
    for _ in range(_MAX_COUNTED_PAGES):
        cursor, count = await master.run(_COUNT, [], [cursor, f"{master.prefix}*"])
        total += int(count)
        if cursor == b"0":
            return total

    # Estimate the total from the part that was scanned. A SCAN cursor with its 64 bits reversed, divided by 2**64, is
    # the fraction of the hash table that the scan has covered.
    reversed_cursor = int(f"{int(cursor):064b}"[::-1], 2)
    return (total << 64) // reversed_cursor


class KeyLimit:
    """Enforces `max_keys` by evicting the entries that expire first, as the Redis policy `volatile-ttl` does.

    Pinned entries are neither counted nor evicted, so a backlog does not push the other entries out.

    An eviction scans all slots, whoever has filled them. So one process is enough: the others wait while the shared
    counter of evictions moves.
    """

    def __init__(self, monitor: MasterMonitor, max_keys: int | None) -> None:
        self._monitor = monitor
        self._max_keys = max_keys or 0
        self._added_count = 0
        self._seen_evictions = 0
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

            delay_s = 0.0
            try:
                delay_s = await self._evict_or_defer(await self._monitor.master())
            except UnavailableError:
                self._eviction_due.set()
            except Exception:  # the task must go on, or nothing would enforce the limit any more
                logger.exception("unexpected error while evicting keys")

            await asyncio.sleep(max(_MIN_DELAY_S, delay_s))

    async def _evict_or_defer(self, master: Master) -> float:
        """Evict the excess, unless another process does. Return the seconds to wait before the next attempt."""
        evictions = (await master.read_counts()).evictions
        another_process_evicts = evictions != self._seen_evictions
        if another_process_evicts:
            # The eviction stays due, because the other process may have missed the newest entries, or may stop.
            self._seen_evictions = evictions
            return _PATIENCE_S

        self._eviction_due.clear()
        self._added_count = 0
        started_at = time.monotonic()
        removed_count = await self._evict(master)
        duration_s = time.monotonic() - started_at

        if removed_count:
            self._seen_evictions = (await master.add_counts(evictions=removed_count)).evictions
        # Pause in proportion to the work, so that evictions take only a small share of Redis's time.
        return _DELAY_FACTOR * duration_s

    async def _evict(self, master: Master) -> int:
        """Count the entries in a first scan, and remove the excess in a second scan. Return how many were removed."""
        counts_by_second = await _count_by_expiry(master)
        excess = counts_by_second.total() - self._max_keys
        if excess <= 0:
            return 0

        # Find the second by which the excess has expired.
        remaining = excess
        for cutoff_second in sorted(counts_by_second):
            remaining -= counts_by_second[cutoff_second]
            if remaining <= 0:
                break

        # If several processes evict at once, they find about the same second. So they remove the same entries, instead
        # of each removing the whole excess.
        return await _remove_expiring(master, cutoff_second, excess)


async def _count_by_expiry(master: Master) -> Counter[int]:
    """Return how many entries expire in each second of the monotonic clock."""
    expiring = Counter[int]()
    cursor = None
    while cursor != b"0":
        cursor, ttls_ms = await master.run(_TTLS, [], [cursor or b"0", f"{master.prefix}*"])
        now_s = time.monotonic()
        expiring.update([math.ceil(now_s + ttl_ms / 1000) for ttl_ms in ttls_ms])
    return expiring


async def _remove_expiring(master: Master, second: int, max_count: int) -> int:
    """Remove up to `max_count` entries that expire by a second of the monotonic clock, and return their number."""
    total = 0
    cursor = None
    while cursor != b"0" and total < max_count:
        max_ttl_ms = math.ceil(1000 * (second - time.monotonic()))
        cursor, count = await master.run(
            _EVICT, [], [cursor or b"0", f"{master.prefix}*", max_ttl_ms, max_count - total]
        )
        total += count
    return total
