"""One connection to one server of the database."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, Literal, TypeVar

import msgspec
import psycopg
from psycopg import AsyncConnection, waiting
from psycopg.abc import PQGen
from psycopg.rows import TupleRow

from kvcore.backends import MAX_KEY_BYTES, Limits
from kvcore_store_cockroach.errors import message, unavailable
from kvcore_store_cockroach.settings import CockroachSettings
from kvcore_store_cockroach.sql import ADAPTERS, statement

__all__ = ("LEAST_LIMITS", "Connection", "Server", "connect", "connect_to_any")

_DEFAULT_PORT: Final = "26257"
_CONNINFO: Final = (
    "application_name=kvcore client_encoding=UTF8 gssencmode=disable "
    # Notice within ten seconds that a server has vanished without closing the connection.
    "keepalives_idle=5 keepalives_interval=2 keepalives_count=3 tcp_user_timeout=10000"
)
_LIMITS: Final = {
    # CockroachDB takes larger rows, but they are slow, and 16 MiB close the connection. It advises to keep strings below
    # 64 KB and values below 1 MB: https://www.cockroachlabs.com/docs/stable/bytes#size
    "CockroachDB": Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=4 << 20),
    # A row of an index must fit into a third of a page, which is 2,704 bytes with its header.
    "PostgreSQL": Limits(max_key_bytes=2_600, max_value_bytes=64 << 20),
}
LEAST_LIMITS: Final = Limits(max_key_bytes=2_600, max_value_bytes=4 << 20)
"""What both kinds of server accept."""

T = TypeVar("T")
Check = Callable[["Connection"], Awaitable[None]] | None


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
        return self.version >= {"CockroachDB": (21, 2), "PostgreSQL": (15,)}[self.kind]

    def __str__(self) -> str:
        return f"{self.kind} {'v' if self.kind == 'CockroachDB' else ''}{'.'.join(map(str, self.version))}"


class Connection(AsyncConnection[TupleRow]):
    """A connection that closes when a statement on it is cancelled.

    The driver would ask the server to cancel the statement, and make the caller wait for that for up to ten seconds. But callers
    cancel because the server did not answer in time, and then it often does not answer that request either.
    """

    host: str
    server: Server
    opened_s: float

    async def wait(
        self,
        gen: PQGen[T],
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
        """Run the statement `<name>.sql`, prepared, and return its rows."""
        cursor = await self.execute(statement(name, self.server.kind), parameters, prepare=True, binary=True)
        return await cursor.fetchall()


async def connect_to_any(settings: CockroachSettings, hosts: Iterable[str], check: Check = None) -> Connection:
    """Connect to the first of the servers that works.

    Raises:
        UnavailableError: None of them does. The message has the reason for each.
    """
    reasons = []
    for host in hosts:
        try:
            return await connect(settings, host, check)
        except psycopg.Error as error:
            reasons.append(f"{host}: {message(error)}")
    raise unavailable("; ".join(reasons))


async def connect(settings: CockroachSettings, host: str, check: Check = None) -> Connection:
    """Connect to one server.

    Raises:
        psycopg.Error: The server does not answer in time, refuses the connection, or is a standby; the database does not
            exist, or is not in UTF-8; or `check` has raised this error.
    """
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):
        name, port = host, _DEFAULT_PORT
    try:
        async with asyncio.timeout(settings.connect_timeout_s):
            connection = await Connection.connect(
                _CONNINFO,
                autocommit=True,
                context=ADAPTERS,
                host=name.strip("[]"),
                port=port,
                dbname=settings.database,
                user=settings.username,
                password=None if settings.password is None else settings.password.reveal(),
                sslmode=settings.tls,
                sslrootcert=settings.ca_file or ("system" if settings.tls == "verify-full" else None),
                sslcert=settings.cert_file,
                sslkey=settings.key_file,
            )
            connection.host, connection.opened_s = host, time.monotonic()
            try:
                await _prepare(connection, settings.database)
                if check is not None:
                    await check(connection)
            except BaseException:  # also when cancelled; raised again
                await connection.close()
                raise
    except TimeoutError as error:
        raise psycopg.errors.ConnectionTimeout(f"no answer within {settings.connect_timeout_s:g} s") from error
    except UnicodeError as error:
        raise psycopg.OperationalError(f"failed to resolve host {host!r}: {error}") from error
    return connection


async def _prepare(connection: Connection, database: str) -> None:
    """Check the server and its database, and set the variables of the session."""
    # A statement that takes longer has no caller any more, but it may hold locks.
    await connection.execute("SET statement_timeout = '30s'")
    cursor = await connection.execute(statement("greet"))
    ((version, databases, encoding, standby),) = await cursor.fetchall()
    if not databases:  # CockroachDB accepts connections to a database that does not exist
        raise psycopg.errors.InvalidCatalogName(f'database "{database}" does not exist')
    if encoding not in ("UTF8", "UTF-8"):
        raise psycopg.NotSupportedError(f'database "{database}" has the encoding {encoding}, not UTF8')
    if standby == "on":  # it may be behind, and old entries would get into the cache
        raise psycopg.errors.ReadOnlySqlTransaction("this server is a standby")
    connection.server = Server.parse(version)
    if connection.server.kind == "CockroachDB":
        # While the statistics say that a table has few keys, the planner would read all of it for each write.
        # https://www.cockroachlabs.com/docs/stable/session-variables
        await connection.execute("SET disallow_full_table_scans = on")
        await connection.execute("SET large_full_scan_rows = 0")
        # Fences and the purge depend on it, and a role may have another default.
        await connection.execute("SET default_transaction_isolation = 'serializable'")
    else:
        await connection.execute(statement("session"))
