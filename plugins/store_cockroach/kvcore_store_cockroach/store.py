"""The stores "cockroach" and "postgres"."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import ClassVar

from psycopg.types.numeric import Int8

from kvcore.plugin import (
    ApplyResult,
    Capability,
    Commit,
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
from kvcore_store_cockroach.reads import Reads, read_in_transaction
from kvcore_store_cockroach.results import edit_results
from kvcore_store_cockroach.scan import scan
from kvcore_store_cockroach.schema import check_privileges, tables
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.transact import TransactionRunner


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


class PgwireStore(Reads, Store, Status):
    """Entries in PostgreSQL or CockroachDB. Both speak "pgwire", the wire protocol of PostgreSQL."""

    capabilities: ClassVar[frozenset[Capability]] = CAPABILITIES

    def __init__(self, database: Database, settings: PgwireSettings) -> None:
        super().__init__(database.run)
        self._settings = settings
        self._dangers: Sequence[str] = ()
        self._has_privileges = False
        self._is_public = False
        self._database = database
        self._purger = Purger(database)

    @property
    def limits(self) -> Limits:
        return INITIAL_LIMITS if self._database.server is None else self._database.server.limits

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        return await BatchWriter(self._database, super().apply).apply(mutations)

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        await TransactionRunner(self._database, transaction, decide).run()

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        return await scan(self._database, key_range, limit)

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        return await self._purger.purge(before, limit)

    async def edit_results(self, position: bytes, edit: Callable[[bytes, bytes], bytes | None]) -> bytes | None:
        return await edit_results(self._database, position, edit)

    async def now_ms(self) -> int:
        ((now_ms,),) = await self._database.run("now")
        return int(now_ms)

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await fence(self._database, prefix, version)

    async def log_snapshot[T](self, read: Callable[[Reads], Awaitable[T]]) -> T:
        return await self._database.call(partial(read_in_transaction, read), on_in_doubt=lambda: None, writes=False)

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        await self._by_id("trim_log", ids)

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
