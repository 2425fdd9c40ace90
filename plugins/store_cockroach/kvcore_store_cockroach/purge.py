"""The purge: frees expired values and removes old rows. Each statement finds its rows through an index."""

import asyncio
import time
from typing import Any, Final, NamedTuple

from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.plugin import ZERO, PurgeResult, Version, version_at, version_ms
from kvcore_store_cockroach.pool import Database

_MAX_ROWS: Final = 2_000
_MAX_BYTES: Final = 16 << 20
"""A call stops freeing values after this many bytes, because it locks their rows, and writers have to wait for it."""
_ROWS_PER_RAISE: Final = 20_000
"""The purge horizon is raised for this many rows at once. Every write reads its row, so it should change rarely."""
_SWEEP_INTERVAL_S: Final = 60.0


class _LowerBounds(NamedTuple):
    """The times, in Unix milliseconds, from which a purge searches for expired rows and for tombstones and fences."""

    expired_since_ms: int = 0
    deleted_since_ms: int = 0


class Purger:
    """Purges a database: see `kvcore.plugin.Store.purge`.

    On PostgreSQL, a tombstone must not be removed right after raising the purge horizon. A write reads the horizon from
    the snapshot that it takes at its start, but looks for the row of its key later. For example:

    1. A late write with version 4 starts, and reads the horizon 0. Its key has a tombstone with version 5.
    2. The purge raises the horizon to 5, and removes the tombstone.
    3. The write finds no row, and so brings the deleted key back.

    So rows are removed only up to a horizon that is *settled*: all writes that were running when it was raised have
    ended. `purge` does not wait for these writes. It remembers them, and a later call checks whether they have ended.

    On CockroachDB, a search from the start of an index passes every entry that was removed within `gc.ttlseconds`:
    https://www.cockroachlabs.com/docs/stable/understand-hotspots#queueing-hotspot. So only one purge per minute, the
    *sweep*, begins there. The others begin where the sweep before the last one ended. A row that arrives below that
    bound, such as a queued write that expired long ago, waits for the next sweep.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._lock = asyncio.Lock()
        # `_raised` is the horizon that this process last asked for. It becomes `_settled` when the transactions in
        # `_writers` have ended.
        self._settled = self._raised = ZERO
        self._writers: set[TupleRow] = set()
        self._next_sweep_at = 0.0
        self._lower_bounds = self._last_sweep_end = _LowerBounds()

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        """Free or remove up to `limit` rows."""
        now_ms = time.time_ns() // 1_000_000
        before_ms = version_ms(before)
        now_s = asyncio.get_running_loop().time()

        is_sweep = now_s >= self._next_sweep_at
        lower = _LowerBounds() if is_sweep else self._lower_bounds
        bounds = {
            "expired_since_ms": Int8(lower.expired_since_ms),
            "now_ms": Int8(now_ms),
            "deleted_since": version_at(lower.deleted_since_ms),
            "deleted_since_ms": Int8(lower.deleted_since_ms),
            "before": version_at(before_ms),
            "before_ms": Int8(before_ms),
        }

        result = await self._purge_between(bounds, min(limit, _MAX_ROWS))

        # While `_writers` are running, some rows still wait for the raised purge horizon to settle.
        is_finished = not result.more and not self._writers
        if is_sweep and is_finished:  # otherwise the next call continues the sweep
            self._lower_bounds = self._last_sweep_end
            self._last_sweep_end = _LowerBounds(now_ms, before_ms)
            self._next_sweep_at = now_s + _SWEEP_INTERVAL_S
        return result

    async def _purge_between(self, bounds: dict[str, Any], limit: int) -> PurgeResult:
        """Free expired values, and then remove old rows, up to `limit` in all."""
        partition = next(self._database.partitions)
        parameters = bounds | {"limit": Int8(limit), "max_bytes": Int8(_MAX_BYTES), "partition": partition}
        ((removed, expired_count),) = await self._database.run("expire", parameters)
        has_expired_left = removed < expired_count

        removed += await self._remove("purge_results", bounds, limit - removed)

        # Tombstones and fences may go only up to the settled purge horizon, which every running write has seen. If that
        # leaves room within the limit, try to raise the horizon and remove more.
        async with self._lock:
            removed += await self._remove_settled(bounds, limit - removed)
            if removed < limit:
                has_advanced = await self._advance(bounds)
                if has_advanced:
                    removed += await self._remove_settled(bounds, limit - removed)

        return PurgeResult(removed, more=has_expired_left or removed == limit)

    async def _remove(self, name: str, parameters: dict[str, Any], limit: int) -> int:
        """Run the statement `<name>.sql`, which removes up to `limit` rows. Return how many it has removed."""
        if not limit:
            return 0

        rows = await self._database.run(name, parameters | {"limit": Int8(limit)})
        return len(rows)

    async def _remove_settled(self, bounds: dict[str, Any], limit: int) -> int:
        parameters = bounds | {"horizon": self._settled}
        removed = await self._remove("purge_tombstones", parameters, limit)
        return removed + await self._remove("purge_fences", parameters, limit - removed)

    async def _advance(self, bounds: dict[str, Any]) -> bool:
        """Try to raise the settled purge horizon, and return True if it has risen.

        A raised horizon is settled when the writes that were running at the raise, `_writers`, have ended. This call
        does not wait for them: later calls check on them, and raise the horizon no further until then.
        """
        run = self._database.run
        if self._writers:
            self._writers &= set(await run("writers"))
        else:
            # `stamps` are the horizons that the next tombstones and the old fences need, or None without such rows.
            ((stored_horizon, *stamps),) = await run("next_horizon", bounds | {"limit": Int8(_ROWS_PER_RAISE)})
            self._settled = min(self._settled, stored_horizon)  # restoring a backup may have lowered the horizon
            wanted = max(filter(None, stamps), default=ZERO)
            if wanted <= self._settled:
                return False

            await run("raise_horizon", {"horizon": wanted})
            is_serializable = (await self._database.get_server()).kind == "CockroachDB"
            self._writers = set() if is_serializable else set(await run("writers"))
            self._raised = wanted

        if not self._writers:
            self._settled = self._raised
        return not self._writers
