"""Lists keys along the primary key, in short steps.

A call that looked until it has found enough could read millions of deleted keys. So each statement reads a bounded number of
rows, each call ends after a third of a second, and the next call continues.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.backends import MAX_READ_BYTES, KeyMetadata, ScanPage
from kvcore_store_cockroach.pool import Database

__all__ = ("scan",)

_MAX_CALL_S: Final = 0.3
_STEP_ROWS: Final = 2_000
_FIRST_ROWS: Final = 128
"""Rows that the first statement of a listing reads: each key may have 64 KiB."""
_LAST_CHARACTER: Final = 0x10FFFF
_SURROGATES: Final = range(0xD800, 0xE000)


async def scan(database: Database, prefix: str, after: str | None, limit: int) -> ScanPage:
    """List keys: see `kvcore.backends.Listing.scan`."""
    deadline_at, now_ms = time.monotonic() + _MAX_CALL_S, time.time_ns() // 1_000_000
    items: list[KeyMetadata] = []
    read_bytes = 0
    extra_rows = 1  # rows beyond the missing ones
    count = min(limit + extra_rows, _FIRST_ROWS)
    while True:
        rows = await _next_rows(database, prefix, after, count)
        for row in rows:
            if len(items) == limit:
                return ScanPage(items, after)
            after, _, size_bytes, _, expires_at_ms = row
            read_bytes += len(after)
            if size_bytes is not None and (expires_at_ms is None or expires_at_ms > now_ms):
                items.append(KeyMetadata(*row))
        if len(rows) < count:
            return ScanPage(items, None)
        if time.monotonic() > deadline_at or read_bytes > MAX_READ_BYTES:
            return ScanPage(items, after)
        extra_rows = min(extra_rows * 10, _STEP_ROWS)  # more and more, while only deleted keys are found
        count = limit - len(items) + extra_rows


async def _next_rows(database: Database, prefix: str, after: str | None, count: int) -> Sequence[TupleRow]:
    """Return the next keys, deleted ones included, without their values."""
    parameters: dict[str, Any] = {"prefix": prefix, "after": after or "", "limit": Int8(count)}
    stop = _successor(prefix)
    if stop is None:
        return await database.run("scan_rest", parameters)
    return await database.run("scan", parameters | {"stop": stop})


def _successor(prefix: str) -> str | None:
    """Return the lowest string above all strings that begin with `prefix`, or None if there is none.

    Its last character is one higher. The order is that of code points, which is also that of the bytes of UTF-8.
    """
    stem = prefix.rstrip(chr(_LAST_CHARACTER))
    if not stem:
        return None
    code_point = ord(stem[-1]) + 1
    if code_point in _SURROGATES:  # they do not exist in UTF-8
        code_point = _SURROGATES.stop
    return stem[:-1] + chr(code_point)
