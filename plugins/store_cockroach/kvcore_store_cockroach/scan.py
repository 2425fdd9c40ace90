"""Lists keys in short steps, using the index of live keys.

That index has no tombstones, but it has expired keys until the purge reaches them, and millions of keys can expire at
once. So each statement reads a bounded number of rows, and each call ends after about a third of a second, even if its
page is not full. The caller then continues from where the page ended.
"""

import time
from collections.abc import Sequence
from typing import Any, Final

from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.plugin import MAX_READ_BYTES, KeyMetadata, KeyRange, ScanPage
from kvcore_store_cockroach.long_keys import has_long_key, head, highest_index_key, to_index_range
from kvcore_store_cockroach.pool import Database

_MAX_CALL_S: Final = 0.3
_STEP_ROWS: Final = 2_000
_LONG_KEY_ROWS: Final = 128
"""A key may have 64 KiB. So the first statement of a call, and each that sorts long keys, returns at most this many."""


async def scan(database: Database, key_range: KeyRange, limit: int) -> ScanPage:
    """List keys: see `kvcore.plugin.Listing.scan`."""
    deadline_at = time.monotonic() + _MAX_CALL_S
    now_ms = time.time_ns() // 1_000_000

    items: list[KeyMetadata] = []
    last_key = ""
    read_bytes = 0
    extra_rows = 1  # rows to read beyond those that the page needs, to learn whether more keys follow
    rows_to_read = min(limit + extra_rows, _LONG_KEY_ROWS)

    while True:
        rows, may_have_more = await _next_rows(database, key_range, rows_to_read)
        for row in rows:
            if len(items) == limit:
                return ScanPage(items, last_key)

            last_key, _, size_bytes, _, expires_at_ms = row
            read_bytes += len(last_key)
            # Another program may have removed a value without setting `deleted_at_ms`.
            if size_bytes is not None and (expires_at_ms is None or expires_at_ms > now_ms):
                items.append(KeyMetadata(*row))

        if not may_have_more:
            return ScanPage(items, None)
        if time.monotonic() > deadline_at or read_bytes > MAX_READ_BYTES:
            return ScanPage(items, last_key)

        key_range = key_range.after(last_key)
        extra_rows = min(extra_rows * 10, _STEP_ROWS)  # take larger steps through expired keys
        rows_to_read = limit - len(items) + extra_rows


async def _next_rows(database: Database, key_range: KeyRange, count: int) -> tuple[Sequence[TupleRow], bool]:
    """Return up to `count` next keys, expired ones included, and whether more may follow.

    PostgreSQL's index has neither the ends of long keys nor their exact order: see `long_keys`. So if the next part of
    the index has a long key, a second statement reads that part again, with all keys of the same heads, and sorts it.
    """
    has_index_keys = (await database.get_server()).kind == "PostgreSQL"
    index_range = to_index_range(key_range) if has_index_keys else key_range

    while True:
        rows = await _read_index(database, index_range, count)
        index_keys = [row[0] for row in rows]
        if not (has_index_keys and has_long_key(index_keys)):
            return rows, len(rows) == count

        limit = min(count, _LONG_KEY_ROWS)
        part = index_keys[:limit]
        # The head of a long key is its beginning, which the index has. Widen the part to all keys of its heads.
        lowest = head(min(part))
        highest = highest_index_key(max(part))
        rows = await database.run(
            "scan_long_keys_reverse" if key_range.reverse else "scan_long_keys",
            {
                "lowest": lowest,
                "highest": highest,
                "start": key_range.start,
                "end": key_range.end,
                "limit": Int8(limit),
            },
        )

        if rows:
            index_may_have_more = len(part) == limit
            part_may_have_more = len(rows) == limit
            return rows, index_may_have_more or part_may_have_more

        # All these keys share their head with a bound of the range, but lie outside of the range.
        index_range = index_range.after(lowest if key_range.reverse else highest)


async def _read_index(database: Database, key_range: KeyRange, count: int) -> Sequence[TupleRow]:
    """Return the next rows in the order of the index, without their values."""
    parameters: dict[str, Any] = {"start": key_range.start, "limit": Int8(count)}
    if key_range.end is None:
        return await database.run("scan_rest_reverse" if key_range.reverse else "scan_rest", parameters)
    return await database.run("scan_reverse" if key_range.reverse else "scan", parameters | {"end": key_range.end})
