"""One connection to one server of the database."""

from __future__ import annotations

import asyncio
import random
import re
import select
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, Literal, LiteralString

import msgspec
import psycopg
from psycopg import AsyncClientCursor, AsyncConnection, abc, generators, waiting
from psycopg.adapt import Transformer
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.rows import TupleRow
from psycopg.sql import SQL, Identifier

from kvcore.plugin import MAX_KEY_BYTES, Limits, StoreIdentity
from kvcore_store_cockroach.errors import NO_FREE_CONNECTION, StandbyError, format_error, note_statement, unavailable
from kvcore_store_cockroach.long_keys import with_index_keys
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import ADAPTERS, COCKROACH_VARIABLES, statement
from kvcore_store_cockroach.target import ServerAddress, Target

_BEGIN: Final = "SET LOCAL statement_timeout = '30s'; SET TRANSACTION ISOLATION LEVEL READ COMMITTED;\n"
"""The first statements of a script on PostgreSQL, which runs all statements of one message as one transaction."""
_PARAMETER: Final = re.compile(r"%\((\w+)\)b(::[\w\[\]]+)")
_FULL_RETRY_DELAY_S: Final = 0.25
_FREE_CONNECTION_TIMEOUT_S: Final = 15.0
"""How long a command of kvctl waits for a free connection."""
_SCRIPT_PARTS: Final = ("lock_keys", "snapshot", "delete_placeholders", "insert_results", "write_locked")
"""The statements that a transaction can use. They are prepared together."""
_PARSER_SQLSTATES: Final = ("42601", "0A000")
"""Syntax that is wrong, or that the server does not support."""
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
    programs use too. So no statement is prepared there. Each statement is sent in one message together with its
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
    templates: dict[str, tuple[bytes, Sequence[str]]]
    """The text and the parameter names of each statement that `render` has seen."""
    quoter: abc.Transformer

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
        await self._read_results()
        await self.release_locks()

    async def run(
        self, name: str, parameters: dict[str, Any] | None = None, *, prepare: bool = True, is_configured: bool = False
    ) -> Sequence[TupleRow]:
        """Run the statement `<name>.sql` and return its rows.

        With `prepare`, the first use on a connection takes one more round trip, and later uses are faster.
        `is_configured` says that a transaction is open, and has the session variables.
        """
        name = self._choose_variant(name)
        text = statement(name, self.server.kind)
        if parameters and self.server.kind == "PostgreSQL":
            parameters = with_index_keys(parameters)

        try:
            # A pooler may give each transaction another session, so send the session variables with the statement.
            if self.is_behind_pooler and not is_configured:
                return await self.configure(text, parameters)
            cursor = await self.execute(text, parameters, prepare=prepare, binary=True)
            return await cursor.fetchall()
        except psycopg.Error as error:
            note_statement(error, name)
            raise

    async def run_after(self, script: bytes, name: str) -> Sequence[TupleRow]:
        """Run a script and then the statement `<name>.sql`, in one round trip. The statement has no parameters."""
        name = self._choose_variant(name)
        try:
            return await self.send(script + await self.render(name, {}))
        except psycopg.Error as error:
            note_statement(error, name)
            raise

    def _choose_variant(self, name: str) -> str:
        # A PostgreSQL server whose timeline is unknown forbids the WAL functions.
        if name == "log_watermarks" and self.server.kind == "PostgreSQL" and not self.timeline:
            return "log_watermarks_without_wal"
        return name

    async def configure(
        self, query: LiteralString = "", parameters: dict[str, Any] | None = None
    ) -> Sequence[TupleRow]:
        """Set the session variables on PostgreSQL, then run `query` in the same transaction and return its rows.

        Raises:
            StandbyError: The server is a standby.
        """
        results = await self.run_script(_BEGIN + statement("session") + query, self._session | (parameters or {}))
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
        """Run several statements in one round trip. Return the rows of each query among them."""
        cursor = await AsyncClientCursor(self).execute(text, parameters)
        return [await cursor.fetchall() async for _ in cursor.results() if cursor.rownumber is not None]

    async def send(self, script: bytes, names: Sequence[str] = ()) -> list[TupleRow]:
        """Run a script that was built with `render` in one round trip, and return the rows of its last statement.

        This bypasses the cursors of psycopg, which would use more CPU time than the server does for a small
        transaction. `names` has the name of each statement, for errors.
        """
        self.pgconn.send_query(script)
        return await self._read_results(names)

    async def _read_results(self, names: Sequence[str] = ()) -> list[TupleRow]:
        """Wait for the statements that were sent. Raise the first error, or return the rows of the last statement."""
        results = await self.wait(generators.execute(self.pgconn))
        *_, last = results
        for index, result in enumerate(results):
            if result.status == ExecStatus.FATAL_ERROR:
                error = psycopg.errors.error_from_result(result)
                # The server parses the whole script first, so any statement's syntax error is the first result.
                may_be_from_parser = index == 0 and error.sqlstate in _PARSER_SQLSTATES
                candidates = names if may_be_from_parser else names[index : index + 1]
                note_statement(error, *candidates)
                raise error

        if not last.ntuples:
            return []
        transformer = Transformer(self)  # not reused, because it would keep the last result in memory
        transformer.set_pgresult(last)
        return transformer.load_rows(0, last.ntuples, tuple)

    async def render(self, name: str, parameters: dict[str, Any]) -> bytes:
        """Return the statement `<name>.sql` with its parameters filled in, as a part of a script for `send`.

        Without a pooler, the statement is prepared at its first use, and the result is only an EXECUTE command.
        """
        if name not in self.templates:
            await self._add_templates(name)

        if self.server.kind == "PostgreSQL":
            parameters = with_index_keys(parameters)

        template, names = self.templates[name]
        return template % {name.encode(): self.quoter.as_literal(parameters[name]) for name in names}

    async def _add_templates(self, first: str) -> None:
        """Prepare the statement `first`, and all other statements that a transaction can use.

        This takes one round trip. With a round trip for each, the connection's first transaction could miss its
        deadline.
        """
        script = ""
        missing = sorted({first, *_SCRIPT_PARTS} - self.templates.keys())
        for name in missing:
            text = statement(name, self.server.kind)
            # For the parameter "%(limit)b::int8", this maps "limit" to "::int8".
            types = dict(_PARAMETER.findall(text))
            names = list(types)
            # A prepared statement belongs to one session. So behind a pooler, the template is the whole statement.
            if not self.is_behind_pooler:
                script += f"PREPARE kvcore_{name} AS\n{_number_parameters(text, names)}"
                arguments = ", ".join(f"%({parameter})b{types[parameter]}" for parameter in names)
                text = f"EXECUTE kvcore_{name}({arguments});" if names else f"EXECUTE kvcore_{name};"
            self.templates[name] = text.encode(), names

        if script:
            try:
                await self.send(script.encode(), missing)
            except psycopg.Error:
                await self.close()  # we cannot tell which of the statements were prepared
                raise

    async def render_begin(self, idle_timeout_ms: int) -> bytes:
        """Return a script that begins a transaction.

        The server rolls the transaction back if this process sends nothing for `idle_timeout_ms`.
        """
        if self.server.kind == "CockroachDB":
            return b"BEGIN; SET LOCAL idle_in_transaction_session_timeout = '%dms';" % idle_timeout_ms

        script = b"BEGIN;"
        if self.is_behind_pooler:
            script += _BEGIN.encode() + await self.render("session", self._session)
        return script + await self.render("transaction_setup", {"timeout_ms": str(idle_timeout_ms)})

    async def render_begin_snapshot(self) -> bytes:
        """Return a script that begins a transaction on PostgreSQL in which all statements read the same snapshot."""
        script = b"BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;"
        if self.is_behind_pooler:
            script += b"SET LOCAL statement_timeout = '30s';" + await self.render("session", self._session)
        return script

    async def release_locks(self) -> None:
        """Roll back the open transaction, if there is any. If that fails, close the connection."""
        if self.closed or self.pgconn.transaction_status in (TransactionStatus.IDLE, TransactionStatus.ACTIVE):
            return
        try:
            await self.send(b"ROLLBACK")  # the driver's own rollback drops all prepared statements
        except psycopg.Error:
            await self.close()


def _number_parameters(text: str, names: list[str]) -> str:
    """Replace named parameters with numbered parameters for PREPARE: `%(keys)b::text[]` becomes `$1::text[]`."""
    return _PARAMETER.sub(lambda match: f"${names.index(match[1]) + 1}{match[2]}", text)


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
    connection.templates = {}
    connection.quoter = Transformer(connection)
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
