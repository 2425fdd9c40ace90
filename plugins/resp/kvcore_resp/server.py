"""The port: how many connections it has, their timeouts, and how it stops."""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Final

from kvcore.plugin import Gateway, KvcoreError, PluginContext, RequestError, SettingsError
from kvcore_resp.commands import Command
from kvcore_resp.connection import Connection
from kvcore_resp.memory import PausedInput
from kvcore_resp.metrics import RespMetrics
from kvcore_resp.replies import CommandError
from kvcore_resp.rounds import Scheduler
from kvcore_resp.session import Session
from kvcore_resp.state import State
from kvcore_resp.storage import Storage
lazy from kvcore.plugin import Settings

_EVICTION_GRACE_S: Final = 1.0
"""For this time after a reply, a connection with a token is not evicted, because a command may be on its way."""


class Server:
    """What all connections share."""

    def __init__(
        self,
        context: PluginContext,
        gateway: Gateway,
        settings: Settings,
        commands: Mapping[bytes, Command],
        prefix: str,
        outage_wait_s: float | None,
    ) -> None:
        self._context = context
        self._connections: set[Connection] = set()
        self._newcomers: dict[Connection, None] = {}  # the connections that may still have no token, oldest first
        self._max_connections = settings.limits.connections
        self._thread = ThreadPoolExecutor(1, "kvcore-resp")

        self.settings = settings
        self.storage = Storage(context.service, gateway, settings, prefix, outage_wait_s)
        self.paused_input = PausedInput(settings.limits.buffered_bytes // 2)
        self.commands = commands
        self.metrics = RespMetrics(commands, self._connections)
        self._scheduler = Scheduler(self.storage)
        self.schedule: Callable[[Connection], None] = self._scheduler.schedule

    @asynccontextmanager
    async def listen(self, port: int) -> AsyncIterator[None]:
        """Serve clients inside the context. Raise `SettingsError` if the port or the prefix cannot be used."""
        try:
            self.storage.database(0).key(b"")
        except RequestError as error:
            raise SettingsError(f"plugins.resp.prefix: {error}") from None

        self._context.metrics.register(self.metrics)
        async with self.storage.gateway.listen(
            "redis", port, lambda: Connection(self), self._drain
        ) as self._max_connections:
            self._context.start_task(self._enforce_timeouts)
            self._context.start_task(self._enforce_tokens)
            try:
                yield
            finally:
                for connection in tuple(self._connections):
                    connection.abort()
                for task in self._scheduler.tasks:
                    task.cancel()
                await asyncio.gather(*self._scheduler.tasks, return_exceptions=True)
                self._thread.shutdown(wait=False)

    def open_session(self, address: str) -> Session:
        """Return the session of a new client."""
        self.metrics.opened += 1
        state = State(self.storage, self.metrics, self.storage.database(0), self.metrics.opened)
        return Session(state, address, self._thread)

    def add(self, connection: Connection) -> None:
        """Admit a new connection. At the limit, evict another, or silent connections could lock all clients out."""
        if len(self._connections) >= self._max_connections:
            evicted = self._find_evictable() or connection
            self.remove(evicted)
            evicted.close("connections", CommandError("max number of clients reached"))
            evicted.abort()
            if evicted is connection:
                return

        self._connections.add(connection)
        if self.storage.gateway.needs_token:
            self._newcomers[connection] = None

    def remove(self, connection: Connection) -> None:
        """Forget a connection."""
        self._connections.discard(connection)
        self._newcomers.pop(connection, None)

    def _find_evictable(self) -> Connection | None:
        """Return the oldest connection without a token, or else a connection that is idle."""
        while self._newcomers:
            oldest = next(iter(self._newcomers))
            del self._newcomers[oldest]
            if not oldest.session.state.token:
                return oldest

        idle_since = time.monotonic() - _EVICTION_GRACE_S
        return next(
            (other for other in self._connections if not other.is_busy and other.waiting_since < idle_since), None
        )

    async def _enforce_timeouts(self) -> None:
        while True:
            await asyncio.sleep(1)  # one timer for all connections costs less than a timer for each command
            now = time.monotonic()
            for connection in tuple(self._connections):
                connection.check_timeouts(now)

    async def _enforce_tokens(self) -> None:
        """Close the connections of tokens that are no longer valid, even if they send no further command."""
        while self.storage.gateway.needs_token:
            await asyncio.sleep(1)
            by_token = defaultdict(list)
            for connection in self._connections:
                if connection.session.state.token:
                    by_token[connection.session.state.token].append(connection)
            await asyncio.gather(*itertools.starmap(self._enforce_token, by_token.items()))

    async def _enforce_token(self, token: str, connections: list[Connection]) -> None:
        try:
            grant = await self.storage.gateway.authenticate(token)
        except KvcoreError:
            return  # the token may still be valid

        for connection in connections:
            if grant is None and connection.session.state.token == token:  # `AUTH` may have changed it meanwhile
                connection.revoke(may_reply=not connection.is_busy)

    async def _drain(self) -> None:
        """Wait until the commands that have arrived have their replies, and the connections have closed."""
        self.storage.stop_waiting()
        for connection in tuple(self._connections):
            connection.stop()

        while self._connections:
            await asyncio.sleep(0.01)  # how soon the node stops after the last reply
