"""Runs statements on a pool of connections to several servers.

The pool is that of psycopg. It does not know that one server may fail while the others work, and if none works, a call
would wait for its timeout and not learn the reason. So this module makes the connections for the pool, and remembers
what failed.

A statement whose caller has given up gets a moment to end, because a new connection costs many round trips. Then its
connection is closed, and the server ends it. Only a commit that waits for a synchronous standby goes on, and keeps its
session. So no further write is sent while such commits wait.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from itertools import count, cycle
from typing import Any, Final, TypeVar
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
from kvcore_store_cockroach.connection import Connection, Server, connect_to_any
from kvcore_store_cockroach.errors import Retry, WrongServerError, classify_error, translate_errors, unavailable
from kvcore_store_cockroach.servers import Servers
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.sql import is_write
from kvcore_store_cockroach.target import ServerAddress, Target

__all__ = ("Database",)

_MAX_CONNECTION_AGE_S: Final = 300.0
"""Connections are replaced after this time, so that a server that was down gets its share again."""
_FAILURE_COOLDOWN_S: Final = 10.0
"""For this time after a server has failed a call, new connections go to the other servers first."""
_IDLE_TIMEOUT_S: Final = 10.0
"""A connection that was not needed for this time is closed, so that other processes can have it."""
_FREE_CONNECTION_TIMEOUT_S: Final = 5.0
"""How long a process without any connection waits for a free one."""
_MAX_WAITING: Final = 1000
_PARTITIONS: Final = 16
"""Number of change log partitions. The migrations and log_watermarks.sql have the same number."""
_MAX_ATTEMPTS: Final = 8
_MIN_RETRY_DELAY_S: Final = 0.005
_MAX_RETRY_DELAY_S: Final = 0.32
_REPLY_SHARE: Final = 0.25
"""The share of the connect timeout after which a server that has not replied to an abandoned statement has failed."""
_MIN_REPLY_WAIT_S: Final = 0.02
"""The reply may be there already, if it was this process that was slow."""
_STALLED: Final = "commits of the database wait for a synchronous standby: start the standby, or replace it"
_FAILED_SERVER: Final = (Retry.IN_DOUBT, Retry.OTHER_CONNECTION)

T = TypeVar("T")


class Database:
    """Runs statements on any server that works."""

    def __init__(self, settings: PgwireSettings, tracker: IdentityTracker | None = None) -> None:
        self.server: Server | None = None
        """The server of the newest connection; None before the first one."""
        self._settings = settings
        self.servers = Servers(settings, tracker or IdentityTracker(), self._get_addresses)
        self._reply_timeout_s = _REPLY_SHARE * Target.from_settings(settings).timeout_s
        self._turns = count(random.randrange(1 << 16))  # noqa: S311 - spreads the processes over the servers
        self._tasks: set[asyncio.Task[None]] = set()
        self._commits_may_wait = False
        self._failed_at: dict[ServerAddress, float] = {}  # when a server last failed a call
        self._connect_failure = (0.0, "")  # when the last failed attempt to connect began, and why it failed
        self._succeeded_at = 0.0  # when a statement last succeeded
        self._waiters: set[asyncio.Timeout] = set()  # one for each call that waits for a connection
        self._connections: WeakSet[Connection] = WeakSet()
        self._retries = 0
        self.partitions = cycle(map(Int8, random.sample(range(_PARTITIONS), _PARTITIONS)))
        """The parameter `partition` for each statement that changes keys on CockroachDB."""
        self._pool: AsyncConnectionPool[Connection] = AsyncConnectionPool(
            connection_class=_PooledConnection,
            kwargs={"connector": self._connect},
            min_size=1,  # made at once; if that takes long, the first call makes another one, to the next server
            max_size=settings.max_connections,
            open=False,
            max_waiting=_MAX_WAITING,
            max_lifetime=_MAX_CONNECTION_AGE_S,
            max_idle=_IDLE_TIMEOUT_S,
            reconnect_timeout=0,  # the next call tries again
        )

    async def open(self) -> None:
        """Start to connect, in the background."""
        # The pool logs each use of a connection, and the failures, which the calls report anyway.
        logging.getLogger("psycopg.pool").setLevel(logging.ERROR)
        await self._pool.open()
        self._start_task(self.servers.run())

    async def aclose(self) -> None:
        """Close all connections. Those in use are closed after their statement."""
        await self._pool.close()
        await asyncio.gather(*(task for task in self._tasks if task.cancel()), return_exceptions=True)

    def stats(self) -> PoolStats:
        """Return the state of the connections."""
        connections = [connection for connection in self._connections if not connection.closed]
        in_use = sum(connection.is_busy for connection in connections)
        return PoolStats(open=len(connections), in_use=in_use, limit=self._pool.max_size, retries=self._retries)

    async def states(self) -> Sequence[ServerState]:
        """Return the state of each server now."""
        if states := await self.servers.states():
            return states
        target = Target.from_settings(self._settings)
        host = target.hosts[0]
        try:
            async with asyncio.timeout(target.timeout_s):
                ((version,),) = await self.run("server_version")
        except (TimeoutError, UnavailableError) as error:
            detail = str(error).removeprefix(f"{host}: ") or f"no reply within {target.timeout_s:g} s"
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

        `on_in_doubt` is called each time that the statement may have run, but its reply was lost.

        Raises:
            RejectedByStoreError: The database will never accept the parameters. The statement did not run.
            OverloadedError, UnavailableError: The statement cannot run now.
        """
        return await self.call(
            lambda connection: connection.run(name, parameters), on_in_doubt=on_in_doubt, writes=is_write(name)
        )

    async def call(
        self, action: Callable[[Connection], Awaitable[T]], *, on_in_doubt: Callable[[], None], writes: bool
    ) -> T:
        """Call `action` with a connection, with the retries and errors of `run`.

        `on_in_doubt` may raise to stop them.
        """
        if writes and self._commits_may_wait:
            if await self.run("stalled") == [(True,)]:
                raise ReadOnlyError(_STALLED, outcome="not-applied")
            self._commits_may_wait = False
        attempt, delays = 0, exponential_delays(_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S)
        while True:
            attempt, delay_s = attempt + 1, next(delays)
            try:
                async with self._connection() as connection:
                    return await action(connection)
            except UnicodeEncodeError as error:
                raise RejectedByStoreError(f"text cannot be written as UTF-8 ({error})") from error
            except psycopg.Error as error:
                failure = classify_error(error)
            if failure.retry is Retry.REFUSED:
                raise RejectedByStoreError(str(failure))
            if failure.retry is Retry.IN_DOUBT:
                on_in_doubt()
            if failure.retry is Retry.NEVER or attempt == _MAX_ATTEMPTS:
                raise unavailable(failure)
            if failure.retry is Retry.SAME_CONNECTION or attempt > 1:  # another connection often helps at once
                await asyncio.sleep(random.uniform(0.5, 1.5) * delay_s)  # noqa: S311 - not used for security
            self._retries += 1

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[Connection]:
        """Lend a connection. If its server fails, this and all older connections to it are replaced."""
        task = asyncio.current_task()
        cancellations = task.cancelling() if task else 0
        connection = await self._acquire()
        try:
            if task and task.cancelling() > cancellations:
                raise asyncio.CancelledError  # `asyncio.wait_for`, which the pool uses, can lose it on Python 3.11
            yield connection
            if not self.servers.is_current(connection):  # its reply must not get into the cache of the new timeline
                raise WrongServerError("another server has replaced this one")
            if connection.skipped_standby:
                raise psycopg.OperationalError("a commit has not waited for the synchronous standby")
            self._succeeded_at = time.monotonic()
        except psycopg.Error as error:
            if classify_error(error).retry in _FAILED_SERVER:
                await self._give_up(connection)
            raise
        finally:
            if not connection.is_busy:
                # The pool loses the connection if it is cancelled while it wakes a waiting call.
                await (
                    asyncio.shield(self._pool.putconn(connection)) if self._waiters else self._pool.putconn(connection)
                )
            elif self._pool.closed:
                await connection.close()
            else:
                self._start_task(self._reclaim(connection))

    async def _reclaim(self, connection: Connection) -> None:
        """Return the connection of an abandoned statement to the pool, or close it if the server is slow."""
        remaining_s = connection.waiting_since + self._reply_timeout_s - time.monotonic()
        try:
            async with asyncio.timeout(max(remaining_s, _MIN_REPLY_WAIT_S)):
                await connection.finish_statement()
        except TimeoutError:
            self._commits_may_wait = connection.server.kind == "PostgreSQL"
            await self._give_up(connection)
        except psycopg.Error:
            await connection.close()
        finally:
            if connection.is_busy:
                await connection.close()
            await self._pool.putconn(connection)

    async def _give_up(self, connection: Connection) -> None:
        """Close a connection whose server has failed."""
        self._failed_at[connection.address] = time.monotonic()
        self.servers.expect_failover()
        await connection.close()

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(coroutine))
        task.add_done_callback(self._tasks.discard)

    def _get_addresses(self) -> list[ServerAddress]:
        return [connection.address for connection in self._connections if not connection.closed]

    async def _acquire(self) -> Connection:
        """Take a connection from the pool, or wait until there is one, or connecting has failed."""
        started_at = time.monotonic()
        while True:
            waiter = asyncio.timeout(None)  # ends when connecting has failed
            try:
                async with waiter:
                    self._waiters.add(waiter)
                    with translate_errors():
                        connection = await self._pool.getconn()
            except TimeoutError as error:
                attempted_at, reason = self._connect_failure
                if attempted_at > started_at:
                    raise UnavailableError(reason, outcome="not-applied") from error
            else:
                # After sending on a dropped connection, nothing would tell whether the statement ran.
                if (
                    connection.opened_at > self._failed_at.get(connection.address, -math.inf)
                    and self.servers.is_current(connection)
                    and not connection.was_dropped
                ):
                    return connection
                await connection.close()
                await self._pool.putconn(connection)
            finally:
                self._waiters.discard(waiter)

    async def _connect(self) -> Connection:
        """Connect for the pool, each time to the next server that works."""
        started_at = time.monotonic()
        addresses = await self._order_addresses()

        def should_retry() -> bool:
            return bool(self._waiters) and (
                self.stats().open > 0 or time.monotonic() < started_at + _FREE_CONNECTION_TIMEOUT_S
            )

        try:
            connection = await connect_to_any(self._settings, addresses, self.servers.admit, should_retry)
        except UnavailableError as error:
            if self._succeeded_at > started_at and self.stats().open:
                raise  # the server is only busy, so the calls wait for the connections that work
            self._connect_failure = (started_at, str(error))
            while self._waiters:
                self._waiters.pop().reschedule(0)
            raise
        connection.is_pooled = True
        self._connections.add(connection)
        self.server = connection.server
        # Leave half of a low limit to other nodes and to kvctl.
        share = max(connection.limit // 2, 1) if connection.limit else self._settings.max_connections
        await self._pool.resize(1, min(share, self._settings.max_connections))
        return connection

    async def _order_addresses(self) -> list[ServerAddress]:
        """Return all addresses, those first that are likely to work. Equal ones take turns."""
        addresses = await Target.from_settings(self._settings).resolve()
        now_s, first = time.monotonic(), next(self._turns) % len(addresses)
        self._failed_at = {key: at for key, at in self._failed_at.items() if at > now_s - 2 * _MAX_CONNECTION_AGE_S}
        return sorted(
            addresses[first:] + addresses[:first],
            key=lambda address: (
                self.servers.rank(address),
                self._failed_at.get(address, -math.inf) > now_s - _FAILURE_COOLDOWN_S,
            ),
        )


class _PooledConnection(Connection):
    """Makes the pool connect with `Database._connect`."""

    @classmethod
    async def connect(cls, conninfo: str, *, connector: Callable[[], Awaitable[Connection]]) -> Connection:  # type: ignore[override]  # for the pool
        return await connector()
