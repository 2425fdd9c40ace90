"""One connection to one server of the database."""

from __future__ import annotations

import asyncio
import random
import re
import select
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Literal, LiteralString, TypeVar

import msgspec
import psycopg
from psycopg import AsyncClientCursor, AsyncConnection, abc, generators, waiting
from psycopg.adapt import Transformer
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.rows import TupleRow
from psycopg.sql import SQL, Identifier

from kvcore.backends import MAX_KEY_BYTES, Limits
from kvcore_store_cockroach.errors import NO_FREE_CONNECTION, StandbyError, format_error, unavailable
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import ADAPTERS, statement
from kvcore_store_cockroach.target import Target

__all__ = ("INITIAL_LIMITS", "Connection", "Server", "connect", "connect_to_any")

_BEGIN: Final = "SET LOCAL statement_timeout = '30s'; SET TRANSACTION ISOLATION LEVEL READ COMMITTED;\n"
"""Begins a script, which PostgreSQL runs as one transaction."""
_COCKROACH_VARIABLES: Final[tuple[LiteralString, ...]] = (
    # https://www.cockroachlabs.com/docs/stable/session-variables
    "statement_timeout = '30s'",
    "lock_timeout = 0",
    # While the statistics say that a table has few keys, the planner would read all of it for each write.
    "disallow_full_table_scans = on",
    "large_full_scan_rows = 0",
    "default_transaction_isolation = 'serializable'",  # fences and the purge depend on it
    "default_transaction_use_follower_reads = off",  # they are seconds old
)
_PARAMETER: Final = re.compile(r"%\((\w+)\)b(::[\w\[\]]+)")
_FULL_RETRY_DELAY_S: Final = 0.25
_LIMITS: Final = {
    # CockroachDB takes larger rows, but they are slow, and 16 MiB close the connection. It advises to keep strings
    # below 64 KB and values below 1 MB: https://www.cockroachlabs.com/docs/stable/bytes#size
    "CockroachDB": Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=4 << 20),
    # A row of an index must fit into a third of a page, which is 2,704 bytes with its header.
    "PostgreSQL": Limits(max_key_bytes=2_600, max_value_bytes=64 << 20),
}
INITIAL_LIMITS: Final = _LIMITS["PostgreSQL"]
"""Until the kind of server is known. Both take all that can be queued: a large value goes straight to the store."""

T = TypeVar("T")
ConnectionCheck = Callable[["Connection"], Awaitable[None]] | None


class Server(msgspec.Struct, frozen=True):
    """The kind and version of a server."""

    kind: Literal["CockroachDB", "PostgreSQL"]
    version: tuple[int, ...]

    @classmethod
    def parse(cls, text: str) -> Server:
        """Read the result of `SELECT version()`."""
        number = re.search(r"\d+(?:\.\d+)*", text)
        version = tuple(map(int, number[0].split("."))) if number else ()
        return cls("CockroachDB" if "CockroachDB" in text else "PostgreSQL", version)

    @property
    def limits(self) -> Limits:
        """The largest key and value that the server accepts."""
        return _LIMITS[self.kind]

    @property
    def is_supported(self) -> bool:
        """Whether this plugin was written for this version."""
        return self.version >= {"CockroachDB": (21, 2, 2), "PostgreSQL": (15,)}[self.kind]

    def __str__(self) -> str:
        return f"{self.kind} {'v' if self.kind == 'CockroachDB' else ''}{'.'.join(map(str, self.version))}"


class Connection(AsyncConnection[TupleRow]):
    """A connection that closes when a statement on it is cancelled.

    The driver would ask the server to cancel the statement, and make the caller wait for that for up to ten seconds.
    But callers cancel because the server did not reply in time, and then it often does not reply to that request
    either.

    Behind a pooler such as PgBouncer, each transaction may get another session, which other programs use too. So there,
    nothing is prepared, and each statement is sent in one message with settings that end with its transaction.
    """

    host: str
    server: Server
    opened_at: float
    schema: str
    is_behind_pooler = False
    refuses_wal_functions = False
    limit: int | None = None
    """How many connections the role and the database allow."""
    templates: dict[str, tuple[bytes, Sequence[str]]]
    """The text and the parameter names of each statement that `render` has seen."""
    quoter: abc.Transformer

    @property
    def was_dropped(self) -> bool:
        """Whether the other end has closed this idle connection. Nothing is sent to find out."""
        if not hasattr(select, "poll"):  # Windows; elsewhere, select() fails for high descriptors
            return bool(select.select([self], [], [], 0)[0])
        poll = select.poll()
        poll.register(self.pgconn.socket, select.POLLIN)
        return bool(poll.poll(0))

    async def wait(
        self,
        gen: abc.PQGen[T],
        interval: float = 0.1,
        timeout: float | None = None,  # noqa: ASYNC109 - the signature of the driver
    ) -> T:
        """Run a step of the driver."""
        try:
            return await waiting.wait_async(gen, self.pgconn.socket, interval=interval, timeout=timeout)
        except asyncio.CancelledError:
            self.pgconn.finish()
            raise

    async def run(self, name: str, parameters: dict[str, Any] | None = None) -> Sequence[TupleRow]:
        """Run the statement `<name>.sql` and return its rows."""
        if name == "log_watermarks" and self.refuses_wal_functions:
            name = "log_watermarks_without_wal"
        text = statement(name, self.server.kind)
        if self.is_behind_pooler:
            return await self.configure(text, parameters)
        cursor = await self.execute(text, parameters, prepare=True, binary=True)
        return await cursor.fetchall()

    async def configure(
        self, query: LiteralString = "", parameters: dict[str, Any] | None = None
    ) -> Sequence[TupleRow]:
        """Set the variables on PostgreSQL. Run `query` in the same transaction, and return its rows."""
        parameters = {"schema": self.schema, "is_local": self.is_behind_pooler, **(parameters or {})}
        results = await self.run_script(_BEGIN + statement("session") + query, parameters)
        ((is_standby, _),) = results[0]
        if is_standby:  # it may be behind, and old entries would get into the cache
            raise StandbyError("this server is a standby")
        return results[-1]

    async def run_script(self, text: LiteralString, parameters: dict[str, Any] | None = None) -> list[list[TupleRow]]:
        """Run several statements in one round trip. Return the rows of each query among them."""
        cursor = await AsyncClientCursor(self).execute(text, parameters)
        return [await cursor.fetchall() async for _ in cursor.results() if cursor.rownumber is not None]

    async def send(self, script: bytes) -> list[TupleRow]:
        """Run statements of `render` in one round trip, and return the rows of the last one.

        A cursor would cost more CPU time than the server needs for a small transaction.
        """
        self.pgconn.send_query(script)
        *_, last = results = await self.wait(generators.execute(self.pgconn))
        for result in results:
            if result.status == ExecStatus.FATAL_ERROR:
                raise psycopg.errors.error_from_result(result)
        if not last.ntuples:
            return []
        transformer = Transformer(self)  # a new one, because it keeps the result
        transformer.set_pgresult(last)
        return transformer.load_rows(0, last.ntuples, tuple)

    async def render(self, name: str, parameters: dict[str, Any]) -> bytes:
        """Return the statement `<name>.sql` as a part of a script. Without a pooler, prepare it on its first use."""
        if name not in self.templates:
            self.templates[name] = await self._make_template(name)
        template, names = self.templates[name]
        return template % {name.encode(): self.quoter.as_literal(parameters[name]) for name in names}

    async def _make_template(self, name: str) -> tuple[bytes, Sequence[str]]:
        text = statement(name, self.server.kind)
        types = dict(_PARAMETER.findall(text))
        names = list(types)
        if not self.is_behind_pooler:
            numbered = _PARAMETER.sub(lambda match: f"${names.index(match[1]) + 1}{match[2]}", text)
            await self.send(f"PREPARE kvcore_{name} AS\n{numbered}".encode())
            text = f"EXECUTE kvcore_{name}({', '.join(f'%({each})b{types[each]}' for each in names)});"
        return text.encode(), names

    async def render_begin(self, idle_timeout_ms: int) -> bytes:
        """Return a script that begins a transaction. The server ends it if this process is silent for the timeout."""
        if self.server.kind == "CockroachDB":
            return b"BEGIN; SET LOCAL idle_in_transaction_session_timeout = '%dms';" % idle_timeout_ms
        script = b"BEGIN;"
        if self.is_behind_pooler:
            script += _BEGIN.encode() + await self.render("session", {"schema": self.schema, "is_local": True})
        return script + await self.render("transaction_setup", {"timeout_ms": str(idle_timeout_ms)})

    async def release_locks(self) -> None:
        """Roll back the open transaction, if there is any. If that fails, close the connection."""
        if self.closed or self.pgconn.transaction_status == TransactionStatus.IDLE:
            return
        try:
            await self.send(b"ROLLBACK")  # the driver's own rollback drops all prepared statements
        except psycopg.Error:
            await self.close()


async def connect_to_any(
    settings: PgwireSettings, hosts: Sequence[str], check: ConnectionCheck, should_retry: Callable[[], bool]
) -> Connection:
    """Connect to the first of the servers that works.

    If one has no free connection, try again as long as `should_retry()`.

    Raises:
        UnavailableError: None of them works. The message has the reason for each.
    """
    while True:
        reasons = []
        for host in hosts:
            try:
                return await connect(settings, host, check)
            except psycopg.Error as error:
                reasons.append(f"{host}: {format_error(error)}")
        if is_full := any(re.search(NO_FREE_CONNECTION, reason) for reason in reasons):
            await asyncio.sleep(random.uniform(0.5, 1.5) * _FULL_RETRY_DELAY_S)  # noqa: S311 - not used for security
        if not (is_full and should_retry()):
            raise unavailable("; ".join(reasons))


async def connect(settings: PgwireSettings, host: str, check: ConnectionCheck = None) -> Connection:
    """Connect to one server.

    Raises:
        psycopg.Error: The server does not reply in time, refuses the connection, or is a standby; the database does not
            exist, or is not in UTF-8; or `check` has raised this error.
    """
    target = Target.from_settings(settings)
    try:
        async with asyncio.timeout(target.timeout_s):
            connection = await Connection.connect(autocommit=True, context=ADAPTERS, **target.parameters_for(host))
            connection.host, connection.opened_at = host, time.monotonic()
            connection.templates, connection.quoter = {}, Transformer(connection)
            try:
                await _prepare(connection, settings.schema)
                if check is not None:
                    await check(connection)
            except BaseException:  # also when cancelled; raised again
                await connection.close()
                raise
    except TimeoutError as error:
        raise psycopg.errors.ConnectionTimeout(f"no reply within {target.timeout_s:g} s") from error
    except UnicodeError as error:
        raise psycopg.OperationalError(f"failed to resolve host {host!r}: {error}") from error
    return connection


async def _prepare(connection: Connection, schema: str | None) -> None:
    """Check the server and its database, find the schema, and set the variables of the session."""
    query = statement("server_info")
    if not connection.info.parameter_status("crdb_version"):
        query = f"{_BEGIN} SET LOCAL search_path TO DEFAULT; {query}"  # another client of a pooler may have set it
    [[(version, database_count, encoding, pid, path, migrated_schemas)]] = await connection.run_script(query)
    database = connection.info.dbname
    if not database_count:  # CockroachDB accepts connections to a database that does not exist
        raise psycopg.errors.InvalidCatalogName(f'database "{database}" does not exist')
    if encoding not in ("UTF8", "UTF-8"):
        raise psycopg.NotSupportedError(f'database "{database}" has the encoding {encoding}, not UTF8')
    connection.server = Server.parse(version)
    if not (schema or path) and "search_path" in connection.info.options:
        raise psycopg.errors.InvalidSchemaName("no schema of the URL's search_path exists: create it, or set `schema`")
    # Only this schema is searched, so that a table of the same name in another one is never used.
    connection.schema = schema or next(
        (name for name in path if name in migrated_schemas), path[0] if path else "public"
    )
    if connection.server.kind == "CockroachDB":
        await _prepare_cockroachdb(connection)
    else:
        connection.is_behind_pooler = pid != connection.info.backend_pid  # at the login, a pooler makes up an id
        await _prepare_postgresql(connection)


async def _prepare_cockroachdb(connection: Connection) -> None:
    await connection.execute(SQL("SET search_path = {}").format(Identifier(connection.schema)))
    for assignment in _COCKROACH_VARIABLES:
        await connection.execute(f"SET {assignment}")
    if connection.server.version >= (24, 2):  # a generic plan may lose the limit of a scan
        await connection.execute("SET plan_cache_mode = force_custom_plan")


async def _prepare_postgresql(connection: Connection) -> None:
    if connection.is_behind_pooler:
        connection.prepare_threshold = None
        await connection.configure()
    else:
        ((connection.limit,),) = await connection.configure(statement("connection_limit"))
    try:
        await connection.execute(f"{_BEGIN} SELECT pg_walfile_name(pg_current_wal_lsn())")
    except psycopg.Error as error:
        if connection.closed or isinstance(error, psycopg.errors.QueryCanceled):
            raise
        connection.refuses_wal_functions = True
