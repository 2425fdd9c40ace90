"""Lists keys in short steps, using the index of live keys.

That index has no tombstones, but it has expired keys until the purge reaches them, and millions of keys can expire at
once. So each statement reads a bounded number of rows, and each call ends after about a third of a second, even if its
page is not full. The caller then continues from where the page ended.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.plugin import MAX_READ_BYTES, KeyMetadata, KeyRange, ScanPage
from kvcore_store_cockroach.pool import Database

__all__ = ("scan",)

_MAX_CALL_S: Final = 0.3
_STEP_ROWS: Final = 2_000
_FIRST_ROWS: Final = 128
"""The first statement of a call reads at most this many rows, because each key may be as large as 64 KiB."""


async def scan(database: Database, key_range: KeyRange, limit: int) -> ScanPage:
    """List keys: see `kvcore.backends.Listing.scan`."""
    deadline_at, now_ms = time.monotonic() + _MAX_CALL_S, time.time_ns() // 1_000_000
    items: list[KeyMetadata] = []
    after, read_bytes = "", 0
    extra_rows = 1  # rows to read beyond those that the page needs, to learn whether more keys follow
    count = min(limit + extra_rows, _FIRST_ROWS)
    while True:
        rows = await _next_rows(database, key_range, count)
        for row in rows:
            if len(items) == limit:
                return ScanPage(items, after)
            after, _, size_bytes, _, expires_at_ms = row
            read_bytes += len(after)
            # Another program may have removed a value without setting `deleted_at_ms`.
            if size_bytes is not None and (expires_at_ms is None or expires_at_ms > now_ms):
                items.append(KeyMetadata(*row))
        if len(rows) < count:
            return ScanPage(items, None)
        if time.monotonic() > deadline_at or read_bytes > MAX_READ_BYTES:
            return ScanPage(items, after)
        key_range = key_range.after(after)
        extra_rows = min(extra_rows * 10, _STEP_ROWS)  # take larger steps through expired keys
        count = limit - len(items) + extra_rows


async def _next_rows(database: Database, key_range: KeyRange, count: int) -> Sequence[TupleRow]:
    """Return the next keys, expired ones included, without their values."""
    parameters: dict[str, Any] = {"start": key_range.start, "limit": Int8(count)}
    if key_range.end is None:
        return await database.run("scan_rest_reverse" if key_range.reverse else "scan_rest", parameters)
    return await database.run("scan_reverse" if key_range.reverse else "scan", parameters | {"end": key_range.end})
