"""One connection to one server of the database."""

import asyncio
import random
import re
import select
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import cached_property, partial
from typing import Any, Final, Literal, LiteralString

import msgspec
import psycopg
from psycopg import AsyncClientCursor, AsyncConnection, abc, waiting
from psycopg.adapt import PyFormat, Transformer
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow
from psycopg.sql import SQL, Identifier

from kvcore.plugin import MAX_KEY_BYTES, Limits, StoreIdentity
from kvcore_store_cockroach.errors import NO_FREE_CONNECTION, StandbyError, format_error, note_statement, unavailable
from kvcore_store_cockroach.long_keys import with_index_keys
from kvcore_store_cockroach.pipeline import Pipeline, Statement, number_parameters
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import ADAPTERS, COCKROACH_VARIABLES, statement
from kvcore_store_cockroach.target import ServerAddress, Target

_BEGIN: Final = "SET LOCAL statement_timeout = '30s'; SET TRANSACTION ISOLATION LEVEL READ COMMITTED;\n"
"""The first statements of a script on PostgreSQL, which runs all statements of one message as one transaction."""
COMMIT: Final = Statement(b"COMMIT")
_FULL_RETRY_DELAY_S: Final = 0.25
_FREE_CONNECTION_TIMEOUT_S: Final = 15.0
"""How long a command of kvctl waits for a free connection."""
_TEMPORARY_SQLSTATES: Final = ("08", "53", "57", "58", "42704")
"""A lost connection, a lack of resources, a cancellation, a system error, or a pooler that has switched servers."""
_LIMITS: Final = {
    # CockroachDB takes larger rows, but they are slow, and 16 MiB close the connection. It advises to keep strings
    # below 64 KB and values below 1 MB: https://www.cockroachlabs.com/docs/stable/bytes#size
    "CockroachDB": Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=4 << 20),
    "PostgreSQL": Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=64 << 20),
}
INITIAL_LIMITS: Final = _LIMITS["PostgreSQL"]
"""The limits until the kind of server is known.

A write that is queued under these limits suits both kinds. CockroachDB's limit for values is lower, but values above 4
MiB are never queued: they go straight to the store, which then checks them.
"""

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
    def role(self) -> str:
        """The name for a server that takes writes."""
        return "node" if self.kind == "CockroachDB" else "primary"

    @property
    def is_supported(self) -> bool:
        """Whether this plugin was written for this version."""
        return self.version >= {"CockroachDB": (21, 2, 2), "PostgreSQL": (15,)}[self.kind]

    def __str__(self) -> str:
        prefix = "v" if self.kind == "CockroachDB" else ""
        number = ".".join(map(str, self.version))
        return f"{self.kind} {prefix}{number}"


class Connection(AsyncConnection[TupleRow]):
    """A connection to one server, with its own handling of cancellation and of poolers.

    **Cancellation.** If the caller of a statement is cancelled, psycopg normally asks the server to cancel the
    statement, and waits up to ten seconds for that. This class never sends that request, for two reasons. Callers are
    cancelled because the server is slow, so the request would often get no reply either. And if the statement is a
    commit that waits for a synchronous standby, cancelling it would make a write visible that a failover can still
    lose. Instead the connection is closed or, if it belongs to the pool, left for `Database` to deal with.

    **Poolers.** Behind a pooler such as PgBouncer, each transaction may run in a different session, which other
    programs use too. So no statement is prepared there. Each statement is sent in one pipeline together with its
    settings, and these last only until the end of its transaction.
    """

    address: ServerAddress
    server: Server
    opened_at: float
    round_trip_s = 0.0
    """How long a small query took while the connection was opened."""
    checked_at = 0.0
    """The monotonic time at which the pool last found that the server replies on this connection."""
    waiting_since = 0.0
    """The monotonic time at which the last statement was sent."""
    database: str
    schema: str
    identity: StoreIdentity
    created_at_ms: int
    replaced_by = ""
    """If this is a former primary, the identity of the server that has replaced it: see `servers`."""
    started_at = ""
    """The time at which the PostgreSQL server started. Empty on CockroachDB.

    This identifies a running server, even if it has several addresses. A primary keeps its timeline until it restarts.
    """
    system_id = timeline = 0
    """PostgreSQL's system identifier and timeline. Each is 0 if the server does not reveal it."""
    is_in_own_pool = False
    is_behind_pooler = False
    lacks_tls = False
    """True if this is a connection over TCP in plain text, although a file for TLS is configured."""
    skipped_standby = False
    """True if somebody cancelled a commit on this connection while it waited for the synchronous standby.

    The server then reports success and only adds a warning, although a failover could lose the write.
    """
    limit: int | None = None
    """How many connections the role and the database allow, or None if there is no known limit."""
    own_pipeline: Pipeline
    dumper: abc.Transformer

    @property
    def was_dropped(self) -> bool:
        """Whether the other end has closed this idle connection.

        This sends nothing. An idle connection expects no data, so a readable socket means that it is being closed.
        """
        # Windows has no poll(). Other systems need it, because select() fails for high descriptor numbers.
        if not hasattr(select, "poll"):
            readable, _, _ = select.select([self], [], [], 0)
            return bool(readable)

        poll = select.poll()
        poll.register(self.pgconn.socket, select.POLLIN)
        return bool(poll.poll(0))

    async def wait[T](self, gen: abc.PQGen[T], interval: float = 0.1, *args: Any, **kwargs: Any) -> T:
        """Wait for the server. This overrides the method of psycopg, so that a cancellation sends no cancel request.

        Further arguments are passed on without naming them, because a patch release of psycopg has added one.
        """
        self.waiting_since = time.monotonic()
        try:
            return await waiting.wait_async(gen, self.pgconn.socket, interval, *args, **kwargs)
        except asyncio.CancelledError:
            # The pool lets an abandoned statement finish, and reuses its connection. Other connections are closed.
            if not self.is_in_own_pool:
                self.pgconn.finish()
            raise

    @property
    def is_busy(self) -> bool:
        """Whether a statement is still running."""
        return self.pgconn.transaction_status == TransactionStatus.ACTIVE

    async def finish_statement(self) -> None:
        """Wait for the end of a statement whose caller was cancelled, and roll back. Raises `psycopg.Error`."""
        await self.wait(self.own_pipeline.finish())
        await self.release_locks()

    async def run(
        self, name: str, parameters: dict[str, Any] | None = None, *, prepare: bool = True
    ) -> Sequence[TupleRow]:
        """Run the statement `<name>.sql` and return its rows.

        With `prepare`, the first use on a connection takes one more round trip, and later uses are faster.
        """
        # A pooler may give each transaction another session, so send the session variables with the statement.
        if self.is_behind_pooler and self.pgconn.transaction_status == TransactionStatus.IDLE:
            try:
                return await self.send([*self.build_begin(), self.bind(name, parameters), COMMIT])
            finally:
                await self.release_locks()

        name = self._choose_variant(name)
        try:
            text = statement(name, self.server.kind)
            cursor = await self.execute(text, parameters and self._adapt_keys(parameters), prepare=prepare, binary=True)
            return await cursor.fetchall()
        except psycopg.Error as error:
            note_statement(error, name)
            raise

    def _adapt_keys(self, parameters: dict[str, Any]) -> dict[str, Any]:
        return with_index_keys(parameters) if self.server.kind == "PostgreSQL" else parameters

    def _choose_variant(self, name: str) -> str:
        # A PostgreSQL server whose timeline is unknown forbids the WAL functions.
        if name == "log_watermarks" and self.server.kind == "PostgreSQL" and not self.timeline:
            return "log_watermarks_without_wal"
        return name

    async def configure(self, query: LiteralString = "") -> Sequence[TupleRow]:
        """Set the session variables on PostgreSQL, then run `query` in the same transaction and return its rows.

        Raises:
            StandbyError: The server is a standby.
        """
        results = await self.run_script(_BEGIN + statement("session") + query, self._session)
        # The first result is the single row of session.sql. The last result belongs to `query`.
        ((is_standby, self.started_at, _),) = results[0]
        if is_standby:  # a standby may be behind, and its old entries would get into the cache
            error = StandbyError("this server is a standby")
            error.version = str(self.server)
            raise error
        return results[-1]

    @property
    def _session(self) -> dict[str, Any]:
        """The parameters of session.sql."""
        return {"schema": self.schema, "is_local": self.is_behind_pooler, "started_at": self.started_at}

    async def run_script(self, text: LiteralString, parameters: dict[str, Any] | None = None) -> list[list[TupleRow]]:
        """Run several statements in one round trip. Return the rows of each query among them.

        The parameters become a part of the text, which the server may log. So they must have no key and no value.
        """
        cursor = await AsyncClientCursor(self).execute(text, parameters)
        return [await cursor.fetchall() async for _ in cursor.results() if cursor.rownumber is not None]

    def bind(self, name: str, parameters: dict[str, Any] | None = None) -> Statement:
        """Return the statement `<name>.sql` with its parameters, for `send`."""
        name = self._choose_variant(name)
        text, names = number_parameters(statement(name, self.server.kind))
        parameters = self._adapt_keys(parameters or {})
        values = self.dumper.dump_sequence([parameters[each] for each in names], [PyFormat.BINARY] * len(names))
        return Statement(text, name, values, self.dumper.types or (), sum(map(len, filter(None, values))))

    async def send(self, statements: Sequence[Statement]) -> list[TupleRow]:
        """Run statements in one round trip, and return the rows of the last query among them.

        Unless a transaction is open, the first statement must be BEGIN.
        """
        # A prepared statement belongs to one session, which a pooler may change. CockroachDB can forget a statement
        # that a failed pipeline has prepared.
        keep_prepared = self.server.kind == "PostgreSQL" and not self.is_behind_pooler
        self.own_pipeline.start(statements, keep_prepared=keep_prepared)
        result = await self.wait(self.own_pipeline.finish())
        if result is None or not result.ntuples:
            return []

        loader = Transformer(self)  # not reused, because it would keep the last result in memory
        loader.set_pgresult(result)
        return loader.load_rows(0, result.ntuples, tuple)

    def build_begin(self, mode: bytes = b"ISOLATION LEVEL READ COMMITTED") -> list[Statement]:
        """Return the statements that begin a transaction on PostgreSQL, with the session variables."""
        statements = [Statement(b"BEGIN " + mode)]
        if self.is_behind_pooler:
            statements += self._local_settings
        return statements

    @cached_property
    def _local_settings(self) -> tuple[Statement, Statement]:
        return Statement(b"SET LOCAL statement_timeout = '30s'"), self.bind("session", self._session)

    async def release_locks(self) -> None:
        """Roll back the open transaction, if there is any. If that fails, close the connection."""
        if self.closed or self.pgconn.transaction_status in (TransactionStatus.IDLE, TransactionStatus.ACTIVE):
            return
        try:
            await self.send([Statement(b"ROLLBACK")])  # the driver's own rollback drops all prepared statements
        except psycopg.Error:
            await self.close()


async def connect_to_any(
    settings: PgwireSettings,
    addresses: Sequence[ServerAddress],
    check: ConnectionCheck,
    should_retry: Callable[[str], bool],
) -> Connection:
    """Connect to the first of the servers that works, and for which `check` raises no `psycopg.Error`.

    If all fail, and at least one because it has no free connection, try again as long as `should_retry` returns True.
    That function gets the reasons.

    Raises:
        UnavailableError: No server works. The message has the reason for each server.
    """
    while True:
        reasons = []
        for address in addresses:
            try:
                return await connect(settings, address, check)
            except psycopg.Error as error:
                reasons.append(f"{address}: {format_error(error)}")

        is_full = any(re.search(NO_FREE_CONNECTION, reason) for reason in reasons)
        if is_full:
            await asyncio.sleep(random.uniform(0.5, 1.5) * _FULL_RETRY_DELAY_S)  # noqa: S311 - not used for security
        if not (is_full and should_retry("; ".join(reasons))):
            raise unavailable("; ".join(reasons))


@asynccontextmanager
async def connect_to_primaries(settings: PgwireSettings) -> AsyncIterator[list[Connection]]:
    """Yield a connection to each PostgreSQL primary, the newest timeline first. On CockroachDB, yield one connection.

    Raises:
        UnavailableError: No server works.
    """
    addresses = await Target.from_settings(settings).resolve()
    deadline_at = time.monotonic() + _FREE_CONNECTION_TIMEOUT_S

    async with AsyncExitStack() as stack:
        first = await connect_to_any(
            settings, addresses, check=None, should_retry=lambda _: time.monotonic() < deadline_at
        )
        stack.push_async_callback(first.close)

        # The start time identifies a server, which may have several addresses.
        primaries = {first.started_at: first}
        is_postgresql = first.server.kind == "PostgreSQL"
        # The addresses before that of `first` have just failed. `connect` also fails for a standby.
        untried = addresses[addresses.index(first.address) + 1 :] if is_postgresql else []
        for address in untried:
            with suppress(psycopg.Error):
                other = await connect(settings, address)
                stack.push_async_callback(other.close)
                primaries.setdefault(other.started_at, other)

        yield sorted(primaries.values(), key=lambda connection: -connection.timeline)


async def connect(
    settings: PgwireSettings, address: ServerAddress | str, check: ConnectionCheck = None, *, database: str = ""
) -> Connection:
    """Connect to one server. `database` replaces the name in the settings.

    Raises:
        psycopg.Error: The server does not reply in time, refuses the connection, or is a standby; the database does not
            exist, or is not in UTF-8; or `check` has raised this error.
    """
    address = ServerAddress(address) if isinstance(address, str) else address
    target = Target.from_settings(settings)
    parameters = target.parameters_for(*address)
    if database:
        parameters["dbname"] = database

    try:
        async with time_limit(settings):
            connection = await Connection.connect(autocommit=True, context=ADAPTERS, **parameters)
    except UnicodeError as error:
        raise psycopg.OperationalError(f"failed to resolve host {address.host!r}: {error}") from error

    is_tcp = bool(connection.pgconn.hostaddr)  # a Unix socket has no IP address
    connection.lacks_tls = target.expects_tls and is_tcp and not connection.pgconn.ssl_in_use
    connection.address = address
    connection.opened_at = time.monotonic()
    connection.own_pipeline = Pipeline(connection.pgconn)
    connection.dumper = Transformer(connection)
    connection.add_notice_handler(partial(_on_notice, weakref.proxy(connection)))

    try:
        async with time_limit(settings):
            await _prepare(connection, target)
        if check is not None:
            await check(connection)
    except BaseException:  # close it after a cancellation too; the error is raised again
        await connection.close()
        raise

    return connection


def _on_notice(connection: Connection, notice: psycopg.errors.Diagnostic) -> None:
    # Recognise the warning by the server function that sends it, because its text may be in another language.
    connection.skipped_standby |= notice.source_function == "SyncRepWaitForLSN"


@asynccontextmanager
async def time_limit(settings: PgwireSettings) -> AsyncIterator[None]:
    """Limit the time for one step of connecting, which takes up to ten round trips.

    Raises:
        psycopg.Error: The step took longer than `connect_timeout_s`.
    """
    try:
        async with asyncio.timeout(Target.from_settings(settings).timeout_s):
            yield
    except TimeoutError as error:
        raise psycopg.errors.ConnectionTimeout(describe_timeout(settings)) from error


def describe_timeout(settings: PgwireSettings) -> str:
    """Return the message for a server that has not replied within `connect_timeout_s`."""
    timeout_s = Target.from_settings(settings).timeout_s
    return f"no reply within {timeout_s:g} s (store.{settings.backend}.connect_timeout_s)"


async def _prepare(connection: Connection, target: Target) -> None:
    """Check the server and its database, find the schema, and set the variables of the session."""
    query = statement("server_info")
    if not connection.info.parameter_status("crdb_version"):
        # Reset the search path, because behind a pooler another client may have changed it in this session.
        query = f"{_BEGIN} SET LOCAL search_path TO DEFAULT; {query}"
    [[row]] = await connection.run_script(query)
    version, connection.database, database_count, encoding, pid, search_path, migrated_schemas = row

    database = connection.info.dbname
    if not database_count:  # CockroachDB accepts connections to a database that does not exist
        raise psycopg.errors.InvalidCatalogName(f'database "{database}" does not exist')
    if encoding not in ("UTF8", "UTF-8"):
        raise psycopg.NotSupportedError(f'database "{database}" has the encoding {encoding}, not UTF8')

    connection.server = Server.parse(version)
    if not (target.schema or search_path) and "search_path" in connection.info.options:
        raise psycopg.errors.InvalidSchemaName("no schema of the URL's search_path exists: create it, or set `schema`")

    # Use the configured schema, or else the first schema in the search path that has kvcore's tables, or else the first
    # schema in the path. The session then searches only that schema, so it never uses a table with the same name in
    # another schema.
    first_schema = search_path[0] if search_path else "public"
    connection.schema = target.schema or next((name for name in search_path if name in migrated_schemas), first_schema)

    if connection.server.kind == "CockroachDB":
        if target.has_pooler:
            raise psycopg.OperationalError("kvcore does not support pgbouncer=true on CockroachDB: connect directly")
        await _prepare_cockroachdb(connection)
    else:
        # A pooler invents the process id that it reports at the login, so that id differs from the server's.
        connection.is_behind_pooler = target.has_pooler or pid != connection.info.backend_pid
        await _prepare_postgresql(connection)


async def _prepare_cockroachdb(connection: Connection) -> None:
    await connection.execute(SQL("SET search_path = {}").format(Identifier(connection.schema)))
    for assignment in COCKROACH_VARIABLES:
        await connection.execute(f"SET {assignment}")
    if connection.server.version >= (24, 2):  # a generic plan may lose the limit of a scan
        await connection.execute("SET plan_cache_mode = force_custom_plan")


async def _prepare_postgresql(connection: Connection) -> None:
    if connection.is_behind_pooler:
        connection.prepare_threshold = None
        await connection.configure()
    else:
        ((connection.limit,),) = await connection.configure(statement("connection_limit"))

    connection.timeline = await _ask_if_allowed(connection, "timeline")
    connection.system_id = await _ask_if_allowed(connection, "system_id")


async def _ask_if_allowed(connection: Connection, name: str) -> int:
    """Return the number that a statement selects, or 0 if the server forbids it, as some managed services do."""
    try:
        ((number,),) = await connection.run(name, prepare=False)
    except psycopg.Error as error:
        # A temporary error does not mean that the statement is forbidden. Errors of the driver have no SQLSTATE.
        is_temporary = not error.sqlstate or error.sqlstate.startswith(_TEMPORARY_SQLSTATES)
        if connection.closed or is_temporary:
            raise
        return 0
    return int(number)
