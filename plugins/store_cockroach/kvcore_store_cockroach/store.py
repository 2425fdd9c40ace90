"""The stores "cockroach" and "postgres"."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import accumulate
from typing import ClassVar, Final

from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.plugin import (
    MAX_READ_BYTES,
    ApplyResult,
    Capability,
    ChangeRecord,
    ChangeRecordHeader,
    Commit,
    Entry,
    HighWatermarks,
    IdentityTracker,
    KeyRange,
    Limits,
    Mutation,
    PoolStats,
    PurgeResult,
    RecordId,
    SavedReport,
    ScanPage,
    ServerState,
    Snapshot,
    Status,
    Store,
    Transaction,
    Version,
)
from kvcore_store_cockroach import CAPABILITIES
from kvcore_store_cockroach.apply import BatchWriter
from kvcore_store_cockroach.connection import INITIAL_LIMITS, Connection, Server
from kvcore_store_cockroach.dangers import describe_dangers
from kvcore_store_cockroach.fence import fence
from kvcore_store_cockroach.pool import Database
from kvcore_store_cockroach.public_grants import list_revocations
from kvcore_store_cockroach.purge import Purger
from kvcore_store_cockroach.scan import scan
from kvcore_store_cockroach.schema import check_privileges, tables
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import Int8Array, TextArray
from kvcore_store_cockroach.transact import TransactionRunner

_MAX_STATEMENT_BYTES: Final = 2 * MAX_READ_BYTES
"""The maximum number of bytes of values that one statement returns for several keys. 20 Mbit/s carry it in 3.4 s."""
_UNLIMITED: Final = 1 << 62
_IDS_PER_PARTITION: Final = 1 << 48
"""The id of a row in `kvcore_changes` is its partition times this, plus its number."""


@asynccontextmanager
async def open_store(
    settings: PgwireSettings, tracker: IdentityTracker | None = None, *, marks_servers: bool = True
) -> AsyncIterator[PgwireStore]:
    """Yield the store. It connects in the background: no server has to be up."""
    database = Database(settings, tracker)
    database.servers.marks_servers = marks_servers
    await database.open()
    try:
        yield PgwireStore(database, settings)
    finally:
        await database.aclose()


def inspect_store(settings: PgwireSettings, tracker: IdentityTracker) -> AbstractAsyncContextManager[PgwireStore]:
    """Open the store so that it writes nothing by itself: see `BackendFactory.inspect`."""
    return open_store(settings, tracker, marks_servers=False)


class PgwireStore(Store, Status):
    """Entries in PostgreSQL or CockroachDB. Both speak "pgwire", the wire protocol of PostgreSQL."""

    capabilities: ClassVar[frozenset[Capability]] = CAPABILITIES

    def __init__(self, database: Database, settings: PgwireSettings) -> None:
        self._settings = settings
        self._dangers: Sequence[str] = ()
        self._has_privileges = False
        self._is_public = False
        self._database = database
        self._purger = Purger(database)

    @property
    def limits(self) -> Limits:
        return INITIAL_LIMITS if self._database.server is None else self._database.server.limits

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
        return list(await self._database.run("get", {"keys": TextArray(keys), "max_bytes": Int8(max_bytes)}))

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        return await BatchWriter(self._database, super().apply).apply(mutations)

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        await TransactionRunner(self._database, transaction, decide).run()

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        return await scan(self._database, key_range, limit)

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        return await self._purger.purge(before, limit)

    async def now_ms(self) -> int:
        ((now_ms,),) = await self._database.run("now")
        return int(now_ms)

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await fence(self._database, prefix, version)

    async def log_watermarks(self) -> HighWatermarks:
        rows = await self._database.run("log_watermarks")
        timeline, table, purge_horizon, _ = rows[0]
        numbers = tuple(last_id % _IDS_PER_PARTITION for *_, last_id in rows)
        return HighWatermarks(epoch=timeline << 32 | table, numbers=numbers, purge_horizon=purge_horizon)

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        return [ChangeRecordHeader(*row) if row else None for row in await self._by_id("log_headers", ids)]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        return [dict(zip(*row, strict=True)) if row else None for row in await self._by_id("log_records", ids)]

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        await self._by_id("trim_log", ids)

    async def _by_id(self, name: str, ids: Sequence[RecordId]) -> list[TupleRow | None]:
        """Run a statement on rows of `kvcore_changes`. Return each row without its id, or None if it is missing."""
        if not ids:
            return []

        row_ids = Int8Array(partition * _IDS_PER_PARTITION + number for partition, number in ids)
        rows = {row[0]: row[1:] for row in await self._database.run(name, {"ids": row_ids})}
        return [rows.get(id_) for id_ in row_ids]

    async def save_report(self, process_id: str, data: bytes) -> None:
        await self._database.run("save_report", {"process_id": process_id, "report": data})

    async def reports(self) -> Sequence[SavedReport]:
        return [SavedReport(*row) for row in await self._database.run("reports")]

    async def purge_reports(self, min_age_ms: int) -> None:
        await self._database.run("purge_reports", {"min_age_ms": Int8(min_age_ms)})

    async def servers(self) -> Sequence[ServerState]:
        return await self._database.states()

    def pool(self) -> PoolStats:
        return self._database.stats()

    def warnings(self) -> Sequence[str]:
        dangers = describe_dangers(self._settings, [*self._dangers, *(["public_grants"] if self._is_public else [])])
        return [*self._database.servers.warnings(), *(f"{danger.summary}: see `kvctl doctor`" for danger in dangers)]

    async def ping(self) -> str:
        # The first successful ping makes the process ready, so it must prove more than access to the table of the ping.
        # If the tables are public, later pings repeat the check, so that the warning ends with its cause.
        if not self._has_privileges or self._is_public:
            await self._database.call(self._check_grants, on_in_doubt=lambda: None, writes=False)

        ((version, self._dangers, accepted_at_ms),) = await self._database.run("ping")
        self._database.servers.observe_acceptance(accepted_at_ms)
        return str(Server.parse(version))

    async def _check_grants(self, connection: Connection) -> None:
        await check_privileges(connection)
        self._is_public = bool(await list_revocations(connection, tables(connection.server)))
        self._has_privileges = True
