"""The purge: frees expired values and removes old rows. It finds both through indexes."""

import time
from itertools import chain, product, repeat
from math import ceil
from typing import Final

import apsw

from kvcore.plugin import MAX_KEY_BYTES, PurgeResult, Version, json_decoder
from kvcore_store_sqlite import changelog
from kvcore_store_sqlite.rows import LONG_ENTRIES, TABLES
from kvcore_store_sqlite.sql import statement

_PURGE_S: Final = 0.1
_MAX_PURGE_BYTES: Final = 16 << 20
"""A purge stops after this many bytes of keys and values, because SQLite must read a value to free its pages."""
_STEP_ROWS: Final = (16, 32, 64)  # steps grow, because each waits for the GIL. 64 rows take 0.2 s on a cloud's SSD
_LONG_STEP_ROWS: Final = (2, 4, 8)
_MAX_STEP_BYTES: Final = 512 << 10
_QUERIES: Final = (*product(("expired", "purge"), TABLES), ("purge_fences", ""), ("purge_results", ""))


def purge(connection: apsw.Connection, *, now_ms: int, before_ms: int, limit: int) -> PurgeResult:
    """In the open transaction, free expired values and then remove old rows, up to `limit` in all."""
    # The time is written as 12 hex digits, as in a version, so that the two can be compared as text.
    times: dict[str, int | str] = {"now": now_ms, "before": f"{before_ms:012x}"}
    record: dict[str, Version] = {}

    def run_step(name: str, table: str, max_rows: int, max_bytes: int) -> tuple[int, int]:
        """Return how many rows the step has removed, and how many bytes they count for."""
        if name != "expired":
            row_bytes = MAX_KEY_BYTES if table == LONG_ENTRIES else 1  # the length of a long key is not known
            connection.execute(statement(name, table), times | {"limit": min(max_rows, ceil(max_bytes / row_bytes))})
            return connection.changes(), connection.changes() * row_bytes

        # The query returns all keys as one JSON object. With a row for each key, this thread would have to wait for the
        # GIL once per key: see `disk_thread`.
        bindings = times | {"limit": max_rows, "bytes": max_bytes}
        expired_json, size_bytes = connection.execute(statement(name, table), bindings).get

        expired = json_decoder().decode(expired_json)
        if expired:
            connection.execute(statement("expire", table), (expired_json,))
            record.update(expired)
        return len(expired), size_bytes

    # All writes wait for a purge, and a row that is not in memory takes milliseconds. So check the time in small steps.
    stop_at = time.monotonic() + _PURGE_S
    removed = removed_bytes = 0
    for name, table in _QUERIES:
        sizes = _LONG_STEP_ROWS if table == LONG_ENTRIES else _STEP_ROWS
        for step_rows in chain(sizes, repeat(max(sizes))):
            max_rows = min(step_rows, limit - removed)
            max_bytes = min(_MAX_STEP_BYTES, _MAX_PURGE_BYTES - removed_bytes)
            rows, size_bytes = run_step(name, table, max_rows, max_bytes)

            removed += rows
            removed_bytes += size_bytes
            is_late = rows > 0 and time.monotonic() >= stop_at  # even the slowest purge must remove something
            if is_late or removed == limit or removed_bytes >= _MAX_PURGE_BYTES:
                changelog.append(connection, record)
                return PurgeResult(removed, more=True)
            if rows < max_rows and size_bytes < max_bytes:
                break

    changelog.append(connection, record)
    return PurgeResult(removed, more=False)
