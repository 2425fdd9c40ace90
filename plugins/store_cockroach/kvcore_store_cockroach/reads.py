"""Reads entries and the change log: each statement on its own, or all in one snapshot."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any, Final

import psycopg
from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.plugin import (
    MAX_EXPIRING_KEYS,
    MAX_READ_BYTES,
    ChangeRecord,
    ChangeRecordHeader,
    Entry,
    HighWatermarks,
    RecordId,
    Version,
)
from kvcore_store_cockroach.connection import COMMIT, Connection
from kvcore_store_cockroach.pipeline import Statement
from kvcore_store_cockroach.sql import Int8Array, TextArray

_MAX_STATEMENT_BYTES: Final = 2 * MAX_READ_BYTES
"""The maximum number of bytes of values that one statement returns for several keys. 20 Mbit/s carry it in 3.4 s."""
_UNLIMITED: Final = 1 << 62
_IDS_PER_PARTITION: Final = 1 << 48
"""The id of a row in `kvcore_changes` is its partition times this, plus its number."""
_IDLE_TIMEOUT: Final = Statement(b"SET LOCAL idle_in_transaction_session_timeout = '30s'")
"""Ends the snapshot of a node that hangs. On PostgreSQL, session.sql sets this."""
_SNAPSHOT_MODE: Final = b"ISOLATION LEVEL REPEATABLE READ READ ONLY"
_MAX_RESTARTS: Final = 8


class Reads:
    """The methods of a `StoreView`. `run` runs the statement with this name."""

    def __init__(self, run: Callable[[str, dict[str, Any] | None], Awaitable[Sequence[TupleRow]]]) -> None:
        self._run = run

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries of the keys. If the values are large, the result may cover only the first keys."""
        if not keys:
            return []

        # The sizes of the values are not known yet. So give each key an equal share of the limit: for a larger value,
        # the statement returns only the size.
        max_value_bytes = _MAX_STATEMENT_BYTES // len(keys) if len(keys) > 1 else _UNLIMITED
        rows = await self._rows(keys, max_value_bytes)

        # A row has the key, the size of the value, and then the fields of an `Entry`. A tombstone has no size.
        omitted_sizes = {key: size for key, size, _, value, *_ in rows if value is None and size is not None}
        if omitted_sizes:
            # Read the omitted values with a second statement, but only for the first keys, up to `MAX_READ_BYTES`.
            totals = accumulate(omitted_sizes.get(key, 0) for key in keys)
            keys = [key for key, total in zip(keys, totals, strict=True) if total <= MAX_READ_BYTES] or keys[:1]
            rows = [row for row in rows if row[0] not in omitted_sizes]
            rows += await self._rows([key for key in keys if key in omitted_sizes], _UNLIMITED)

        entries = {key: Entry(*entry) for key, _, *entry in rows}
        return [entries.get(key) for key in keys]

    async def _rows(self, keys: Sequence[str], max_bytes: int) -> list[TupleRow]:
        return list(await self._run("get", {"keys": TextArray(keys), "max_bytes": Int8(max_bytes)}))

    async def log_watermarks(self) -> HighWatermarks:
        """Return the end of the change log."""
        return _parse_watermarks(await self._run("log_watermarks", None))

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        """Return the headers of records."""
        return [ChangeRecordHeader(*row) if row else None for row in await self._by_id("log_headers", ids)]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        """Return records of the change log."""
        return [dict(zip(*row, strict=True)) if row else None for row in await self._by_id("log_records", ids)]

    async def expiring(self, after_ms: int, until_ms: int) -> dict[str, Version] | None:
        """Return the keys that expire within a span of time, or None if they are too many."""
        limits = {"limit": Int8(MAX_EXPIRING_KEYS + 1), "max_bytes": Int8(MAX_READ_BYTES)}
        rows = await self._run("expiring", {"after_ms": Int8(after_ms), "until_ms": Int8(until_ms), **limits})
        versions = {row[0]: row[1] for row in rows}
        return None if len(rows) > MAX_EXPIRING_KEYS or None in versions else versions

    async def _by_id(self, name: str, ids: Sequence[RecordId]) -> list[TupleRow | None]:
        """Run a statement on rows of `kvcore_changes`. Return each row without its id, or None if it is missing."""
        if not ids:
            return []

        row_ids = Int8Array(partition * _IDS_PER_PARTITION + number for partition, number in ids)
        rows = {row[0]: row[1:] for row in await self._run(name, {"ids": row_ids})}
        return [rows.get(id_) for id_ in row_ids]


class _SnapshotReads(Reads):
    """The reads of an open transaction, whose first statement has read the high watermarks."""

    def __init__(self, connection: Connection, watermarks: HighWatermarks) -> None:
        super().__init__(connection.run)
        self._watermarks = watermarks

    async def log_watermarks(self) -> HighWatermarks:
        return self._watermarks


async def read_in_transaction[T](read: Callable[[Reads], Awaitable[T]], connection: Connection) -> T:
    """Make one attempt at `ChangeLog.log_snapshot`. Raises `psycopg.Error`."""

    async def read_between(begin: list[Statement], end: list[Statement]) -> T:
        watermarks = _parse_watermarks(await connection.send([*begin, connection.bind("log_watermarks")]))
        result = await read(_SnapshotReads(connection, watermarks))
        await connection.send(end)
        return result

    try:
        if connection.server.kind == "PostgreSQL":
            return await read_between(connection.build_begin(_SNAPSHOT_MODE), [COMMIT])

        # On CockroachDB, a read fails if it meets a write that is so recent that the clocks cannot tell which came
        # first. A new transaction would meet the next such write of a busy key. A restart at the savepoint keeps the
        # transaction's limit for what is recent, and so gets past these writes:
        # https://www.cockroachlabs.com/docs/stable/advanced-client-side-transaction-retries
        begin = [Statement(b"BEGIN READ ONLY"), Statement(b"SAVEPOINT cockroach_restart"), _IDLE_TIMEOUT]
        end = [Statement(b"RELEASE SAVEPOINT cockroach_restart"), COMMIT]
        for _ in range(_MAX_RESTARTS):
            with suppress(psycopg.errors.SerializationFailure):
                return await read_between(begin, end)
            begin = [Statement(b"ROLLBACK TO SAVEPOINT cockroach_restart"), _IDLE_TIMEOUT]
        return await read_between(begin, end)
    finally:
        await connection.release_locks()


def _parse_watermarks(rows: Sequence[TupleRow]) -> HighWatermarks:
    timeline, table, purge_horizon, _ = rows[0]
    numbers = tuple(last_id % _IDS_PER_PARTITION for *_, last_id in rows)
    return HighWatermarks(epoch=timeline << 32 | table, numbers=numbers, purge_horizon=purge_horizon)
