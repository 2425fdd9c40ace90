"""Runs statements on a pool of connections to several servers.

The pool is that of psycopg. It does not know that one server may fail while the others work, and if none works, a call
would wait for its timeout and not learn the reason. So this module makes the connections for the pool, and remembers
what failed.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import cycle
from typing import Any, Final, TypeVar
from weakref import WeakSet

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8
from psycopg_pool import AsyncConnectionPool

from kvcore.backends import PoolStats
from kvcore.backoff import exponential_delays
from kvcore.errors import RejectedError, UnavailableError
from kvcore_store_cockroach.connection import Connection, Server, connect_to_any
from kvcore_store_cockroach.errors import Retry, classify_error, translate_errors, unavailable
from kvcore_store_cockroach.schema import check
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.target import Target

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
_FAILED_SERVER: Final = (Retry.IN_DOUBT, Retry.OTHER_CONNECTION)

T = TypeVar("T")


class Database:
    """Runs statements on any server that works."""

    def __init__(self, settings: PgwireSettings) -> None:
        self.server: Server | None = None
        """The server of the newest connection; None before the first one."""
        self._settings = settings
        hosts = Target.from_settings(settings).hosts
        self._hosts = deque(random.sample(hosts, len(hosts)))
        self._failed_at = dict.fromkeys(hosts, float("-inf"))  # when each server last failed a call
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

    async def aclose(self) -> None:
        """Close all connections. Those in use are closed after their statement."""
        await self._pool.close()

    def stats(self) -> PoolStats:
        """Return the state of the connections."""
        connections = [connection for connection in self._connections if not connection.closed]
        in_use = sum(connection.pgconn.transaction_status == TransactionStatus.ACTIVE for connection in connections)
        return PoolStats(open=len(connections), in_use=in_use, limit=self._pool.max_size, retries=self._retries)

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
            RejectedError: The database will never accept the parameters. The statement did not run.
            OverloadedError, UnavailableError: The statement cannot run now.
        """
        return await self.call(lambda connection: connection.run(name, parameters), on_in_doubt=on_in_doubt)

    async def call(self, action: Callable[[Connection], Awaitable[T]], *, on_in_doubt: Callable[[], None]) -> T:
        """Call `action` with a connection, with the retries and errors of `run`.

        `on_in_doubt` may raise to stop them.
        """
        attempt, delays = 0, exponential_delays(_MIN_RETRY_DELAY_S, _MAX_RETRY_DELAY_S)
        while True:
            attempt, delay_s = attempt + 1, next(delays)
            try:
                async with self._connection() as connection:
                    return await action(connection)
            except UnicodeEncodeError as error:
                raise RejectedError(f"text cannot be written as UTF-8 ({error})") from error
            except psycopg.Error as error:
                failure = classify_error(error)
            if failure.retry is Retry.REFUSED:
                raise RejectedError(str(failure))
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
            self._succeeded_at = time.monotonic()
        except (asyncio.CancelledError, psycopg.Error) as error:
            if isinstance(error, asyncio.CancelledError) or classify_error(error).retry in _FAILED_SERVER:
                self._failed_at[connection.host] = time.monotonic()
                await connection.close()
            raise
        finally:
            await self._pool.putconn(connection)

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
                if connection.opened_at > self._failed_at[connection.host] and not connection.was_dropped:
                    return connection
                await connection.close()
                await self._pool.putconn(connection)
            finally:
                self._waiters.discard(waiter)

    async def _connect(self) -> Connection:
        """Connect for the pool, each time to the next server that works."""
        started_at = time.monotonic()
        self._hosts.rotate()
        hosts = sorted(self._hosts, key=lambda host: self._failed_at[host] > started_at - _FAILURE_COOLDOWN_S)

        def should_retry() -> bool:
            return bool(self._waiters) and (
                self.stats().open > 0 or time.monotonic() < started_at + _FREE_CONNECTION_TIMEOUT_S
            )

        try:
            connection = await connect_to_any(self._settings, hosts, check, should_retry)
        except UnavailableError as error:
            if self._succeeded_at > started_at and self.stats().open:
                raise  # the server is only busy, so the calls wait for the connections that work
            self._connect_failure = (started_at, str(error))
            while self._waiters:
                self._waiters.pop().reschedule(0)
            raise
        self._connections.add(connection)
        self.server = connection.server
        # Leave half of a low limit to other nodes and to kvctl.
        share = max(connection.limit // 2, 1) if connection.limit else self._settings.max_connections
        await self._pool.resize(1, min(share, self._settings.max_connections))
        return connection


class _PooledConnection(Connection):
    """Makes the pool connect with `Database._connect`."""

    @classmethod
    async def connect(cls, conninfo: str, *, connector: Callable[[], Awaitable[Connection]]) -> Connection:  # type: ignore[override]  # for the pool
        return await connector()
