"""Runs statements on a pool of connections to several servers.

The pool comes from psycopg, but lacks two things. It does not know that one server may fail while the others work. And
if no server works, a call would wait until its timeout without learning why. So this module makes the connections for
the pool, and remembers which servers have failed and why.

If the caller of a statement is cancelled, the statement gets a moment to finish, because replacing its connection would
cost many round trips. If it does not finish, the connection is closed, and the server then aborts the statement. The
exception is a commit that waits for a synchronous standby: it goes on waiting, and keeps its session. More writes would
use up all sessions of the server in this way, so no write is sent while such a commit waits.

A statement that does not finish may have met a server that hangs, or may merely be heavy. So the other connections to
that server are neither used nor closed: each must first answer a small query, while the pool opens a new connection.
"""

import asyncio
import logging
import math
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from itertools import count, cycle
from typing import Any, Final
from weakref import WeakSet

import psycopg
from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8
from psycopg_pool import AsyncConnectionPool

from kvcore.plugin import (
    IdentityTracker,
    PoolStats,
    ReadOnlyError,
    RejectedByStoreError,
    ServerState,
    UnavailableError,
    exponential_delays,
)
from kvcore_store_cockroach.connection import Connection, Server, connect_to_any, describe_timeout
from kvcore_store_cockroach.errors import (
    Failure,
    Retry,
    SlowTransactionError,
    WrongServerError,
    classify_error,
    translate_errors,
    unavailable,
)
from kvcore_store_cockroach.frozen import end_frozen_blockers
from kvcore_store_cockroach.servers import Servers
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import is_write
from kvcore_store_cockroach.target import ServerAddress, Target

logger = logging.getLogger(__name__)

_MAX_CONNECTION_AGE_S: Final = 300.0
"""Connections are replaced after this time, so that a server which was down gets its share of them again."""
_FAILURE_COOLDOWN_S: Final = 10.0
"""For this time after a server has failed a call, new connections go to the other servers first."""
_IDLE_TIMEOUT_S: Final = 10.0
"""A connection that was not used for this time is closed, so that other processes can use the server's capacity."""
_DISTANT_S: Final = 0.05
"""If a round trip takes longer than this, the database is distant."""
_DISTANT_IDLE_CONNECTIONS: Final = 3
"""This many connections to a distant database are opened in advance, and stay open while they are idle.

Opening a connection takes about 15 round trips, and a call cannot wait that long. Heavy writes make two calls at once,
so a third connection serves small requests while the pool grows. More would keep other processes from connecting.
"""
_FREE_CONNECTION_TIMEOUT_S: Final = 5.0
"""How long a process that has no connection keeps trying when the server is at its connection limit."""
_MAX_WAITING: Final = 1000
_PARTITIONS: Final = 16
"""Number of change log partitions. The migrations and log_watermarks.sql have the same number."""
_MAX_ATTEMPTS: Final = 8
_MIN_RETRY_DELAY_S: Final = 0.005
_MAX_RETRY_DELAY_S: Final = 0.32
_REPLY_SHARE: Final = 0.25
"""The fraction of `connect_timeout_s` that an abandoned statement may take before its server is doubted."""
_MIN_REPLY_WAIT_S: Final = 0.02
"""An abandoned statement gets at least this long. If this process was the slow side, the reply has already arrived."""
_READ_ONLY_RETRY_S: Final = 1.0
"""While the database stays read-only, one connection is replaced at this interval, to find a server that can write."""
_STALLED: Final = "commits of the database wait for a synchronous standby: start the standby, or replace it"
_FAILED_SERVER: Final = (Retry.IN_DOUBT, Retry.OTHER_CONNECTION)


class Database:
    """Runs statements on any server that works."""

    def __init__(self, settings: PgwireSettings, tracker: IdentityTracker | None = None) -> None:
        self.server: Server | None = None
        """The server of the newest connection; None before the first one."""
        self._settings = settings
        self.servers = Servers(settings, tracker or IdentityTracker(), self._get_addresses)
        self._reply_timeout_s = _REPLY_SHARE * Target.from_settings(settings).timeout_s
        self._rotation = count(random.randrange(1 << 16))  # noqa: S311 - spreads the processes over the servers
        self._tasks: set[asyncio.Task[None]] = set()

        # True after a statement has timed out on PostgreSQL. The next write then checks for a missing standby.
        self._commits_may_wait = False
        self._failed_at: dict[ServerAddress, float] = {}  # when a server last failed a call
        self._doubted_at: dict[ServerAddress, float] = {}  # when a call to a server was last too slow
        # When a connection was last closed for refusing a write. None while writes succeed.
        self._read_only_at: float | None = None
        self._connect_failure = (0.0, "")  # when the last failed attempt to connect began, and its error
        self._limit_error = ""  # the server's message, while `_connect` waits for a free connection
        self._succeeded_at = 0.0  # when a statement last succeeded
        self._waiters: set[asyncio.Timeout] = set()  # one for each call that waits for a connection
        self._connections: WeakSet[Connection] = WeakSet()
        self._retries = 0
        self._logged_failure: Failure | None = None
        self.partitions = cycle(map(Int8, random.sample(range(_PARTITIONS), _PARTITIONS)))
        """Yields the partition of the change log for each write on CockroachDB. PostgreSQL's trigger chooses itself."""

        self._pool: AsyncConnectionPool[Connection] = AsyncConnectionPool(
            connection_class=_PooledConnection,
            kwargs={"connector": self._connect},
            # The pool opens this connection at the start. If that is slow, the first call opens a second connection,
            # which tries the next server.
            min_size=1,
            max_size=settings.max_connections,
            open=False,
            max_waiting=_MAX_WAITING,
            max_lifetime=_MAX_CONNECTION_AGE_S,
            max_idle=_IDLE_TIMEOUT_S,
            reconnect_timeout=0,  # do not retry in the background: the next call connects again
        )

    async def open(self) -> None:
        """Start to connect, in the background."""
        # The pool would log each use of a connection, and also each failure, which the calls report anyway.
        logging.getLogger("psycopg.pool").setLevel(logging.ERROR)
        await self._pool.open()
        self._start_task(self.servers.run())
        self._start_task(end_frozen_blockers(self._settings, self._connections))

    async def aclose(self) -> None:
        """Close all connections. Those in use are closed after their statement."""
        await self._pool.close()

        pending = [task for task in self._tasks if not task.done()]
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)

    def stats(self) -> PoolStats:
        """Return the state of the connections."""
        connections = [connection for connection in self._connections if not connection.closed]
        in_use = sum(connection.is_busy for connection in connections)
        return PoolStats(open=len(connections), in_use=in_use, limit=self._pool.max_size, retries=self._retries)

    async def states(self) -> Sequence[ServerState]:
        """Return the current state of each server. If there is only one address, ask it through the pool."""
        states = await self.servers.states()
        if states:
            return states

        target = Target.from_settings(self._settings)
        host = target.hosts[0]
        try:
            async with asyncio.timeout(target.timeout_s):
                ((version,),) = await self.run("server_version")
        except (TimeoutError, UnavailableError) as error:
            detail = str(error).removeprefix(f"{host}: ") or describe_timeout(self._settings)
            return [ServerState(address=host, role="server", status="down", detail=detail)]

        server = Server.parse(version)
        return [ServerState(address=host, role=server.role, status="up", version=str(server))]

    async def get_server(self) -> Server:
        """Return the kind and version of the server. Wait for the first connection if necessary.

        Raises:
            OverloadedError, UnavailableError: There is no connection.
        """
        if self.server is None:
            async with self._connection() as connection:
                return connection.server
        return self.server

    async def run(
        self, name: str, parameters: dict[str, Any] | None = None, *, on_in_doubt: Callable[[], None] = lambda: None
    ) -> Sequence[TupleRow]:
        """Run the statement `<name>.sql` and return its rows. If it fails, send it again where that can help.

        `on_in_doubt` is called whenever a reply is lost, so that the statement may or may not have run.

        Raises:
            RejectedByStoreError: The database will never accept the parameters. The statement did not run.
            OverloadedError, UnavailableError: The statement cannot run now.
        """
        return await self.call(
            lambda connection: connection.run(name, parameters), on_in_doubt=on_in_doubt, writes=is_write(name)
        )

    async def call[T](
        self, action: Callable[[Connection], Awaitable[T]], *, on_in_doubt: Callable[[], None], writes: bool
    ) -> T:
        """Call `action` with a connection, with the retries and errors of `run`.

        `on_in_doubt` may raise an exception to prevent the retry. `writes` says whether `action` may change rows.
        """
        # A statement has timed out. If commits are waiting for a missing standby, this write would hang too.
        if writes and self._commits_may_wait:
            is_stalled = await self.run("stalled") == [(True,)]
            if is_stalled:
                raise ReadOnlyError(_STALLED, outcome="not-applied")
            self._commits_may_wait = False

        failures: list[Failure] = []
        try:
            result = await self._retry(action, on_in_doubt, failures)
        except asyncio.CancelledError as cancellation:
            if failures:  # the node reports this note instead of a missing response
                cancellation.add_note(self._report(failures[-1]))
            raise

        if writes:
            self._read_only_at = None
        return result

    async def _retry[T](
        self, action: Callable[[Connection], Awaitable[T]], on_in_doubt: Callable[[], None], failures: list[Failure]
    ) -> T:
        """Call `action` until it succeeds or another attempt cannot help. Append each failure to `failures`."""
        delays = exponential_delays(_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S)
        while True:
            delay_s = next(delays)
            try:
                async with self._connection() as connection:
                    return await action(connection)
            except UnicodeEncodeError as error:
                raise RejectedByStoreError(f"text cannot be written as UTF-8 ({error})") from error
            except psycopg.Error as error:
                failure = classify_error(error)
                # A new session may be able to write. If it cannot, more attempts would only close more connections.
                stays_read_only = type(error) is psycopg.errors.ReadOnlySqlTransaction and failure in failures
                failures.append(failure)

            if failure.retry is Retry.REFUSED:
                raise RejectedByStoreError(str(failure))
            if failure.retry is Retry.IN_DOUBT:
                on_in_doubt()
            if failure.retry is Retry.NEVER or stays_read_only or len(failures) == _MAX_ATTEMPTS:
                raise unavailable(self._report(failure))

            # The first retry on another connection often works, so it starts without a delay.
            if failure.retry is Retry.SAME_CONNECTION or len(failures) > 1:
                await asyncio.sleep(random.uniform(0.5, 1.5) * delay_s)  # noqa: S311 - not used for security
            self._retries += 1

    def _report(self, failure: Failure) -> str:
        """Return a description that anybody may read, and log what it leaves out.

        The description reaches all clients whose requests shared the call. Through the circuit breaker it also reaches
        later clients, and /health, which needs no token.
        """
        if failure.public_evidence != failure.evidence and failure != self._logged_failure:
            self._logged_failure = failure
            logger.warning("a statement has failed: %s", failure)

        return f"{failure.reason} ({failure.public_evidence})"

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[Connection]:
        """Lend a connection. If its server fails, this connection and all older ones to that server are replaced."""
        connection = await self._acquire()

        try:
            yield connection

            # If a failover became known during the call, discard the reply. It may have data that the new primary
            # lacks, and must not get into the cache.
            if not self.servers.is_current(connection):
                raise WrongServerError("another server has replaced this one")
            if connection.skipped_standby:
                raise psycopg.OperationalError("a commit has not waited for the synchronous standby")
            self._succeeded_at = time.monotonic()
        except psycopg.Error as error:
            await self._handle_error(connection, error)
            raise
        finally:
            if not connection.is_busy:
                # If `putconn` is cancelled while it hands the connection to a waiting call, the pool loses the
                # connection. So shield it whenever calls are waiting.
                if self._waiters:
                    await asyncio.shield(self._pool.putconn(connection))
                else:
                    await self._pool.putconn(connection)
            elif self._pool.closed:
                await connection.close()
            else:
                # The caller was cancelled while its statement runs. Let the statement finish in the background.
                self._start_task(self._reclaim(connection))

    async def _handle_error(self, connection: Connection, error: psycopg.Error) -> None:
        """Close the connections that an error makes useless."""
        if type(error) is psycopg.errors.ReadOnlySqlTransaction:
            await self._handle_read_only(connection)
        elif isinstance(error, SlowTransactionError):
            await self._doubt(connection)
        elif classify_error(error).retry in _FAILED_SERVER:
            await self._give_up(connection)

    async def _reclaim(self, connection: Connection) -> None:
        """Let an abandoned statement finish and return its connection to the pool. If it takes too long, close it."""
        remaining_s = connection.waiting_since + self._reply_timeout_s - time.monotonic()
        try:
            async with asyncio.timeout(max(remaining_s, _MIN_REPLY_WAIT_S)):
                await connection.finish_statement()
        except TimeoutError:
            # The statement may be waiting for a missing standby. The next write checks for that.
            self._commits_may_wait = connection.server.kind == "PostgreSQL"
            await self._doubt(connection)
        except psycopg.Error:
            await connection.close()
        finally:
            if connection.is_busy:
                await connection.close()
            await self._pool.putconn(connection)

    async def _give_up(self, connection: Connection) -> None:
        """Close a connection, record that its server has failed, and look for a new primary."""
        self._failed_at[connection.address] = time.monotonic()
        self.servers.expect_failover()
        await connection.close()

    async def _doubt(self, connection: Connection) -> None:
        """Close a connection whose server may have failed, look for a new primary, and doubt the other connections."""
        self._doubted_at[connection.address] = time.monotonic()
        self.servers.expect_failover()
        await connection.close()

    async def _check_doubted(self, connection: Connection) -> None:
        """Return a connection to the pool if its doubted server replies. Otherwise the server has failed."""
        started_at = time.monotonic()
        try:
            async with asyncio.timeout(self._reply_timeout_s):
                # Read a table, because a node of CockroachDB that is cut off from its cluster could answer `SELECT 1`.
                await connection.run("identity", prepare=False)
            connection.checked_at = started_at
        except TimeoutError, psycopg.Error:
            await self._give_up(connection)
        finally:
            if connection.is_busy:
                await connection.close()
            await self._pool.putconn(connection)

    async def _handle_read_only(self, connection: Connection) -> None:
        """React to a refused write. A new connection may reach a new primary, or get a session that may write.

        So the first refusal replaces all connections. If the new connections refuse writes too, the database is
        read-only, and reads still need them.
        """
        now_s = time.monotonic()
        if self._read_only_at is None:
            self._read_only_at = now_s
            await self._give_up(connection)
        elif now_s - self._read_only_at > _READ_ONLY_RETRY_S:
            self._read_only_at = now_s
            self.servers.expect_failover()
            await connection.close()

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _get_addresses(self) -> list[ServerAddress]:
        return [connection.address for connection in self._connections if not connection.closed]

    async def _acquire(self) -> Connection:
        """Take a usable connection from the pool, and wait if there is none. Fail as soon as connecting has failed."""
        started_at = time.monotonic()
        while True:
            waiter = asyncio.timeout(None)  # no deadline: `_connect` makes it expire if connecting fails
            try:
                async with waiter:
                    self._waiters.add(waiter)
                    with translate_errors():
                        connection = await self._pool.getconn()
            except TimeoutError as error:
                attempted_at, reason = self._connect_failure
                # An attempt that began before this call does not count, because the server may be back by now.
                if attempted_at > started_at:
                    raise UnavailableError(reason, outcome="not-applied") from error
            except asyncio.CancelledError as cancellation:
                if self._limit_error:  # as in `call`
                    cancellation.add_note(self._limit_error)
                raise
            else:
                # Discard the connection if its server has failed or been replaced since it was opened, or if the other
                # end has closed it. This must be checked first: if a statement fails on a closed connection, we cannot
                # tell whether it ran.
                is_usable = (
                    connection.opened_at > self._failed_at.get(connection.address, -math.inf)
                    and self.servers.is_current(connection)
                    and not connection.was_dropped
                )
                if not is_usable:
                    await connection.close()
                    await self._pool.putconn(connection)
                elif connection.checked_at < self._doubted_at.get(connection.address, -math.inf):
                    self._start_task(self._check_doubted(connection))
                else:
                    return connection
            finally:
                self._waiters.discard(waiter)

    async def _connect(self) -> Connection:
        """Make a new connection for the pool. Successive calls spread their connections over the working servers."""
        started_at = time.monotonic()
        addresses = await self._order_addresses()

        def should_retry(reason: str) -> bool:
            self._limit_error = reason

            # The server has no free connection. Go on only while calls are waiting: without a time limit if the pool
            # has other connections, which can serve them meanwhile.
            if not self._waiters:
                return False
            return self.stats().open > 0 or time.monotonic() < started_at + _FREE_CONNECTION_TIMEOUT_S

        try:
            connection = await connect_to_any(self._settings, addresses, self.servers.admit, should_retry)
        except UnavailableError as error:
            if self._succeeded_at > started_at and self.stats().open:
                # Other connections still work, so the server is only busy. The waiting calls go on waiting for them.
                raise

            self._connect_failure = (started_at, str(error))
            while self._waiters:
                self._waiters.pop().reschedule(0)  # wakes a call that waits in `_acquire`
            raise
        finally:
            self._limit_error = ""

        connection.is_in_own_pool = True
        connection.checked_at = connection.opened_at
        self._connections.add(connection)
        self.server = connection.server

        # Use at most half of the server's connection limit, so that other nodes and kvctl can connect too.
        share = max(connection.limit // 2, 1) if connection.limit else self._settings.max_connections
        max_size = min(share, self._settings.max_connections)
        min_size = _DISTANT_IDLE_CONNECTIONS if connection.round_trip_s > _DISTANT_S else 1
        await self._pool.resize(min(min_size, max_size), max_size)
        return connection

    async def _order_addresses(self) -> list[ServerAddress]:
        """Return all addresses, those most likely to work first. Among equals, the order rotates with each call."""
        addresses = await Target.from_settings(self._settings).resolve()
        first = next(self._rotation) % len(addresses)

        # Forget the failures that are older than any connection.
        now_s = time.monotonic()
        forget_before = now_s - 2 * _MAX_CONNECTION_AGE_S
        self._failed_at = {key: at for key, at in self._failed_at.items() if at > forget_before}
        self._doubted_at = {key: at for key, at in self._doubted_at.items() if at > forget_before}

        # Likely primaries come first. Within a rank, the servers that have failed or were too slow recently come last.
        recent = {
            address
            for address, at in (*self._failed_at.items(), *self._doubted_at.items())
            if at > now_s - _FAILURE_COOLDOWN_S
        }
        return sorted(
            addresses[first:] + addresses[:first], key=lambda address: (self.servers.rank(address), address in recent)
        )


class _PooledConnection(Connection):
    """Makes the pool connect with `Database._connect`."""

    @classmethod
    async def connect(  # type: ignore[override]  # for the pool
        cls, conninfo: str, *, connector: Callable[[], Awaitable[Connection]]
    ) -> Connection:
        return await connector()
