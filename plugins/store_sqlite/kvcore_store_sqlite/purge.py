"""The purge: frees expired values and removes old rows. It finds both through indexes."""

from typing import Final

import apsw

from kvcore.plugin import MAX_KEY_BYTES, PurgeResult, json_decoder
from kvcore_store_sqlite import changelog
from kvcore_store_sqlite.rows import ENTRIES, LONG_ENTRIES, TABLES
from kvcore_store_sqlite.sql import statement

_MAX_PURGE_BYTES: Final = 16 << 20
"""A purge stops after this many bytes of keys and values, because SQLite must read a value to free its pages."""


def purge(connection: apsw.Connection, *, now_ms: int, before_ms: int, limit: int) -> PurgeResult:
    """In the open transaction, free expired values and then remove old rows, up to `limit` in all."""
    removed = 0
    for table in TABLES:
        # The query returns all keys as one JSON object. With a row for each key, this thread would have to wait for the
        # GIL once per key: see `disk_thread`.
        bindings = {"now": now_ms, "limit": limit - removed, "bytes": _MAX_PURGE_BYTES}
        expired_json, size_bytes = connection.execute(statement("expired", table), bindings).get

        expired = json_decoder().decode(expired_json)
        if expired:
            connection.execute(statement("expire", table), (expired_json,))
            changelog.append(connection, expired)
            removed += len(expired)

        if removed == limit or size_bytes >= _MAX_PURGE_BYTES:
            return PurgeResult(removed, more=True)

    for query, max_rows in (
        (statement("purge", ENTRIES), limit),
        (statement("purge", LONG_ENTRIES), _MAX_PURGE_BYTES // MAX_KEY_BYTES),
        (statement("purge_fences"), limit),
        (statement("purge_results"), limit),
    ):
        row_limit = min(max_rows, limit - removed)
        # The time is written as 12 hex digits, as in a version, so that the two can be compared as text.
        connection.execute(query, {"before": f"{before_ms:012x}", "now": now_ms, "limit": row_limit})
        removed += connection.changes()
        if connection.changes() == row_limit:
            return PurgeResult(removed, more=True)

    return PurgeResult(removed, more=False)
