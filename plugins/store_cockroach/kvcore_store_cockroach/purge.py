"""Frees expired values and removes old rows. Each statement finds them in an index."""

from __future__ import annotations

import time
from typing import Final

from psycopg.types.numeric import Int8

from kvcore.backends import PurgeResult
from kvcore.model import Version, version_at, version_ms
from kvcore_store_cockroach.pool import Database

__all__ = ("purge",)

_MAX_ROWS: Final = 2_000
_MAX_BYTES: Final = 16 << 20
"""A call frees no further value after this many bytes, because writers of these keys wait for it."""


async def purge(database: Database, before: Version, limit: int) -> PurgeResult:
    """Free or remove up to `limit` rows: see `kvcore.backends.Store.purge`."""
    limit = min(limit, _MAX_ROWS)
    ((removed, expired_count),) = await database.run(
        "expire",
        {
            "now_ms": Int8(time.time_ns() // 1_000_000),
            "limit": Int8(limit),
            "max_bytes": Int8(_MAX_BYTES),
            "partition": next(database.partitions),
        },
    )
    has_expired_left = removed < expired_count
    before_ms = version_ms(before)
    bounds = {"before": version_at(before_ms), "before_ms": Int8(before_ms)}
    for name in ("purge_tombstones", "purge_results", "purge_fences"):
        if removed < limit:
            removed += len(await database.run(name, bounds | {"limit": Int8(limit - removed)}))
    return PurgeResult(removed, more=has_expired_left or removed == limit)
