"""Frees expired values and removes old rows. Each statement finds them in an index."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.plugin import ZERO, PurgeResult, Version, version_at, version_ms
from kvcore_store_cockroach.pool import Database

__all__ = ("Purger",)

_MAX_ROWS: Final = 2_000
_MAX_BYTES: Final = 16 << 20
"""A call frees no further value after this many bytes, because writers of these keys wait for it."""
_ROWS_PER_RAISE: Final = 20_000
"""Every write reads the horizon, so it is raised for many calls at once."""


class Purger:
    """Purges a database: see `kvcore.backends.Store.purge`.

    On PostgreSQL, a write reads the horizon from its snapshot, but looks for the row of its key later. Suppose that the
    horizon rises and the tombstone is removed in between. The write would then bring the key back. So rows are removed
    only below a horizon that is *settled*: all writes that were running when it rose have ended. No call waits for
    that.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._lock = asyncio.Lock()
        self._settled = self._raised = ZERO
        self._writers: set[TupleRow] = set()

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        """Free or remove up to `limit` rows."""
        limit = min(limit, _MAX_ROWS)
        ((removed, expired_count),) = await self._database.run(
            "expire",
            {
                "now_ms": Int8(time.time_ns() // 1_000_000),
                "limit": Int8(limit),
                "max_bytes": Int8(_MAX_BYTES),
                "partition": next(self._database.partitions),
            },
        )
        has_expired_left = removed < expired_count
        bounds = {"before": version_at(version_ms(before)), "before_ms": Int8(version_ms(before))}
        removed += await self._remove("purge_results", bounds, limit - removed)
        async with self._lock:
            removed += await self._remove_settled(bounds, limit - removed)
            if removed < limit and await self._advance(bounds):
                removed += await self._remove_settled(bounds, limit - removed)
        return PurgeResult(removed, more=has_expired_left or removed == limit)

    async def _remove(self, name: str, parameters: dict[str, Any], limit: int) -> int:
        return len(await self._database.run(name, parameters | {"limit": Int8(limit)})) if limit else 0

    async def _remove_settled(self, bounds: dict[str, Any], limit: int) -> int:
        parameters = bounds | {"horizon": self._settled}
        removed = await self._remove("purge_tombstones", parameters, limit)
        return removed + await self._remove("purge_fences", parameters, limit - removed)

    async def _advance(self, bounds: dict[str, Any]) -> bool:
        """Raise the horizon for the rows that are due, or check the writers. Return True if it has settled now."""
        run = self._database.run
        if self._writers:
            self._writers &= set(await run("writers"))
        else:
            ((stored, *stamps),) = await run("next_horizon", bounds | {"limit": Int8(_ROWS_PER_RAISE)})
            self._settled = min(self._settled, stored)  # a restore may have set it back
            if (wanted := max(filter(None, stamps), default=ZERO)) <= self._settled:
                return False
            await run("raise_horizon", {"horizon": wanted})
            is_serializable = (await self._database.get_server()).kind == "CockroachDB"
            self._writers, self._raised = set(() if is_serializable else await run("writers")), wanted
        if not self._writers:
            self._settled = self._raised
        return not self._writers
