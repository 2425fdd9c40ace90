"""The connections to one Redis server."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from redis.asyncio.connection import Connection
from redis.exceptions import ResponseError

from kvcore.plugin import UnavailableError
from kvcore_cache_redis.connection import close
from kvcore_cache_redis.errors import DRIVER_ERRORS

logger = logging.getLogger(__name__)

_POOL_CLOSED: Final = None
_RETRY_DELAY_S: Final = 0.05


class Pool:
    """A pool of up to `size` connections. Each serves one call at a time.

    Unlike the pools of redis-py, this pool opens connections in a background task, not in the calls that need them. So
    a call with a short deadline cannot interrupt a handshake, and a call that can wait for an existing connection does
    not fail because another connection cannot be opened.

    When a call is cancelled, its connection is not closed at once: the pool waits up to `timeout_s` for the reply,
    discards it, and reuses the connection. Otherwise a distant server might never be usable. Each new connection would
    go to a call that has spent most of its deadline waiting for it, and would be closed when that call times out.
    """

    def __init__(self, connect: Callable[[], Awaitable[Connection]], size: int, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._reclaiming: set[asyncio.Task[None]] = set()
        self._connect = connect
        self._size = size
        self._connections: set[Connection] = set()
        self._free: asyncio.LifoQueue[Connection | None] = asyncio.LifoQueue()
        self._waiter_count = 0
        self._opener: asyncio.Task[None] | None = None
        self._close_reason = ""

    @property
    def counts(self) -> tuple[int, int]:
        """The number of connections, and how many of them calls use now."""
        return len(self._connections), len(self._connections) - self._free.qsize()

    async def acquire(self) -> Connection:
        """Wait for a free connection. Return it with `release`.

        Raises:
            UnavailableError: The pool was closed.
        """
        while True:
            self._waiter_count += 1
            self._open_more()
            try:
                connection = await self._free.get()
            finally:
                self._waiter_count -= 1

            if connection is _POOL_CLOSED:
                self._free.put_nowait(_POOL_CLOSED)  # wake the next waiting call too
                raise UnavailableError(self._close_reason, outcome="not-applied")
            with suppress(*DRIVER_ERRORS):  # `can_read` raises if the server has closed the connection
                if not await connection.can_read():
                    return connection

            await connection.disconnect(nowait=True)  # it is closed, or has data that belongs to no call
            self.release(connection)

    def release(self, connection: Connection, *, due_replies: int = 0) -> None:
        """Give a connection back, even a closed one. `due_replies`: its call has ended before these replies came."""
        if due_replies and connection.is_connected and not self._close_reason:
            task = asyncio.create_task(self._reclaim(connection, due_replies))
            self._reclaiming.add(task)
            task.add_done_callback(self._reclaiming.discard)
        elif connection.is_connected and not due_replies:
            self._free.put_nowait(connection)
        elif not self._close_reason:  # if the pool is closing, `aclose` closes the connection
            self._connections.discard(connection)
            self._open_more()

    async def _reclaim(self, connection: Connection, due_replies: int) -> None:
        """Read and discard the replies to a call that has ended, then give its connection back."""
        with suppress(*DRIVER_ERRORS):  # redis-py closes the connection unless it has read the whole reply
            async with asyncio.timeout(self._timeout_s):
                for _ in range(due_replies):
                    with suppress(ResponseError):
                        await connection.read_response(disable_decoding=True)
        self.release(connection)

    async def aclose(self, reason: str) -> None:
        """Close all connections, including those in use. Waiting calls fail with `reason`."""
        self._close_reason = reason

        pending = [task for task in self._reclaiming if not task.done()]
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)

        if self._opener is not None:
            self._opener.cancel()
            await asyncio.wait([self._opener])

        self._free.put_nowait(_POOL_CLOSED)
        await asyncio.gather(*map(close, self._connections))

    def _open_more(self) -> None:
        if self._needs_more_connections and (self._opener is None or self._opener.done()):
            self._opener = asyncio.create_task(self._open_until_enough())

    @property
    def _needs_more_connections(self) -> bool:
        return (
            self._waiter_count > self._free.qsize() and len(self._connections) < self._size and not self._close_reason
        )

    async def _open_until_enough(self) -> None:
        while self._needs_more_connections:
            try:
                connection = await self._connect()
            except UnavailableError:
                await asyncio.sleep(_RETRY_DELAY_S)  # if the server is down, this repeats until `aclose`
            except Exception:  # the task must go on, or the waiting calls would never get a connection
                logger.exception("unexpected error while connecting to Redis")
                await asyncio.sleep(_RETRY_DELAY_S)  # do not flood the log
            else:
                self._connections.add(connection)
                self._free.put_nowait(connection)
