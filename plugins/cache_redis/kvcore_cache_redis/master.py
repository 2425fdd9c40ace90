"""The connections to a Redis master, and the check that it still is the master, in the same era.

Every key contains the name of an era, and a new era begins with an empty cache. So nothing comes back that a node has
replaced or forgotten. A new era begins when the server restarts or is promoted: it may have loaded an old snapshot, or missed
the last writes as a replica. `lua/era.lua` decides this in the server.

If the server forbids INFO, an era has a random name and a *marker*: a script with that name in it. Since 7.0, Redis neither
saves nor replicates scripts. So a server that does not know the marker was restarted or promoted.

The record of the era is a hash. It also has the counters, and the checkpoint in a field that is named after the era.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from importlib import resources
from typing import Any, Final

from hiredis import pack_command
from redis import exceptions
from redis.asyncio import Redis
from redis.asyncio.connection import Connection

from kvcore.errors import UnavailableError
from kvcore_cache_redis.connections import Connector, close, is_forbidden, translating
from kvcore_cache_redis.settings import Address, RedisSettings

__all__ = ("USABLE_S", "Argument", "Master", "Script", "probe")

logger = logging.getLogger(__name__)

Argument = str | bytes | int

USABLE_S: Final = 2.0
"""How long a node uses a master after a successful check."""
_RETRY_AFTER_S: Final = 0.05


class Script:
    """A Lua script made of files in `lua/`, and the SHA-1 digest by which Redis calls it."""

    def __init__(self, *names: str) -> None:
        folder = resources.files(__package__) / "lua"
        self.text = "\n".join((folder / f"{name}.lua").read_text(encoding="utf-8") for name in names)
        self.digest = _digest(self.text)


def _digest(script: str) -> str:
    return hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()


_ERA: Final = Script("era")
_CHECKPOINT: Final = Script("checkpoint")
_COUNTERS: Final = Script("counters")
_PROBE: Final = Script("probe")
_MARKER: Final = "return 'kvcore era {}'"


def _probe_keys(namespace: str) -> tuple[str, ...]:
    return f"{namespace}.era", f"{namespace}.probe", f"{namespace}:probe"


async def probe(client: Redis, namespace: str) -> None:
    """Try all commands that the cache needs. Raises the errors of redis-py."""
    execute: Callable[..., Awaitable[str]] = client.execute_command
    keys = _probe_keys(namespace)
    await execute("EVAL", _PROBE.text, len(keys), *keys)
    await execute("EVALSHA", _PROBE.digest, len(keys), *keys)


async def _execute(connection: Connection, *command: Argument) -> Any:
    await connection.send_command(*command)  # connects first
    return await connection.read_response()


class Master:
    """A server that should be the master. Use it only after a successful `check`.

    Attributes:
        client: For commands that are not urgent.
        prefix: The first part of the keys of all slots.
        checked_s: Start of the last successful check. This and the following are times of the event loop's clock.
        usable_s: When the cache may be used. Before, other nodes may still use the former master.
        suspected: Set when a call fails, to ask for a check.
    """

    def __init__(self, address: Address, connector: Connector, settings: RedisSettings) -> None:
        self.address = address
        self.client = connector.client(address)
        self.prefix = ""
        self.checked_s = self.usable_s = 0.0
        self.suspected = asyncio.Event()
        self.pool = Pool(self._connect, settings.max_connections)
        self._namespace = settings.namespace
        self._timeout_s = connector.timeout_s
        self._era = ""
        self._needs_probe = True
        self._era_keys = _probe_keys(settings.namespace)[:2]

    def __str__(self) -> str:
        return f"Redis {self.address}"

    async def check(self) -> None:
        """Check that the server is the master, accepts writes, and is still in the era of the first check.

        Raises:
            UnavailableError: It is not, or does not answer within `connect_timeout_s`.
        """
        loop = asyncio.get_running_loop()
        asked_s = loop.time()
        self.suspected.clear()
        with translating(str(self), "not-applied"):
            if self._needs_probe:
                async with asyncio.timeout(self._timeout_s):
                    await probe(self.client, self._namespace)
                self._needs_probe = False
            async with asyncio.timeout(self._timeout_s):
                era, is_new = await self._current_era(self.client.execute_command)
        if not self._era:
            self._era = era
            self.prefix = f"{self._namespace}:{era}:"
            self.usable_s = loop.time() + USABLE_S
        self._compare(era)
        if not is_new:
            self.usable_s = min(self.usable_s, loop.time())
        self.checked_s = asked_s

    async def run(self, script: Script, keys: Sequence[str], arguments: Sequence[Argument]) -> Any:
        """Run a script on the slots of these keys, and return its answer as `ask` does."""
        return await self._evaluate(script, [self.prefix + key for key in keys], arguments)

    async def checkpoint(self) -> str:
        """Return the checkpoint of this era, or an empty text."""
        saved: bytes | None = await self.ask("HGET", self._era_keys[0], self._era)
        return (saved or b"").decode()

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        """Replace the checkpoint of this era if it is still `previous`. Return whether it was."""
        return bool(await self._evaluate(_CHECKPOINT, self._era_keys, [self._era, previous, checkpoint]))

    async def count(self, *, hits: int = 0, misses: int = 0, evictions: int = 0) -> Sequence[int]:
        """Add to the counters of this era, and return them in this order."""
        return list(await self._evaluate(_COUNTERS, self._era_keys, [hits, misses, evictions]))

    async def version(self) -> str:
        """Return the version of the server, if it still allows all commands that the cache needs."""
        version: bytes = await self._evaluate(_PROBE, _probe_keys(self._namespace), [])
        return version.decode()

    async def _evaluate(self, script: Script, keys: Sequence[str], arguments: Sequence[Argument]) -> Any:
        command = (len(keys), *keys, *arguments)
        try:
            return await self.ask("EVALSHA", script.digest, *command)
        except UnavailableError as error:
            if not isinstance(error.__cause__, exceptions.NoScriptError):
                raise
            return await self.ask("EVAL", script.text, *command)  # from now on Redis knows the digest

    async def ask(self, *command: Argument) -> Any:
        """Send a command and return its answer, with texts as bytes.

        Raises:
            UnavailableError: The server cannot be reached, or refuses the command.
        """
        connection = await self.pool.take()
        try:
            # Not through the client: that takes 1 ms of CPU time for a command with 256 keys, and this 0.2 ms.
            packed = pack_command(command)  # type: ignore[arg-type]  # its types allow one argument only
            with translating(str(self), "unknown"):
                await connection.send_packed_command(packed, check_health=False)
                return await connection.read_response(disable_decoding=True)
        except BaseException as error:  # including a cancellation, by which the core ends slow calls
            self._needs_probe |= is_forbidden(error.__cause__)
            self.suspected.set()
            raise
        finally:
            self.pool.put_back(connection)

    async def aclose(self, reason: str) -> None:
        """Close all connections. Waiting calls fail with `reason`."""
        await self.pool.aclose(reason)
        await close(self.client)

    async def _current_era(self, execute: Callable[..., Awaitable[Any]]) -> tuple[str, bool]:
        """Return the server's era, and whether other nodes may still use the one before."""
        waited_for = self._era if asyncio.get_running_loop().time() >= self.usable_s else ""
        command = ("EVAL", _ERA.text, 2, *self._era_keys, waited_for)
        era, is_new, needs_marker = await execute(*command)
        if needs_marker:
            try:
                await execute("EVALSHA", _digest(_MARKER.format(era)), 0)
            except exceptions.NoScriptError:
                successor = secrets.token_hex(8)
                await execute("EVAL", _MARKER.format(successor), 0)
                era, is_new, _ = await execute(*command, era, successor)
        return era, bool(is_new)

    def _compare(self, era: str) -> None:
        if era != self._era:
            raise UnavailableError(f"{self} was restarted or promoted: its cache starts empty", outcome="not-applied")

    async def _connect(self) -> Connection:
        """Open a connection, and check that it leads to the same server and era."""
        connection: Connection = self.client.connection_pool.make_connection()  # type: ignore[no-untyped-call]  # of redis-py
        try:
            with translating(str(self), "not-applied"):
                async with asyncio.timeout(self._timeout_s):
                    era, _ = await self._current_era(partial(_execute, connection))
            self._compare(era)
        except BaseException:  # also a cancellation; raised again
            self.suspected.set()
            await connection.disconnect(nowait=True)
            raise
        return connection


class Pool:
    """Up to `size` connections, for one call at a time each.

    Unlike the pools of redis-py, it opens connections in a task, not in the calls. So a call with a short deadline does not
    interrupt a handshake, and no call fails because one more connection cannot be opened.
    """

    def __init__(self, connect: Callable[[], Awaitable[Connection]], size: int) -> None:
        self._connect = connect
        self._size = size
        self._connections: set[Connection] = set()
        self._free: asyncio.LifoQueue[Connection | None] = asyncio.LifoQueue()  # None: the pool is closed
        self._waiting = 0
        self._opener: asyncio.Task[None] | None = None
        self._closed = ""

    @property
    def counts(self) -> tuple[int, int]:
        """The number of connections, and how many of them calls use now."""
        return len(self._connections), len(self._connections) - self._free.qsize()

    async def take(self) -> Connection:
        """Wait for a free connection. Return it with `put_back`.

        Raises:
            UnavailableError: The pool was closed.
        """
        while True:
            self._waiting += 1
            self._open_more()
            try:
                connection = await self._free.get()
            finally:
                self._waiting -= 1
            if connection is None:
                self._free.put_nowait(None)  # for the next call
                raise UnavailableError(self._closed, outcome="not-applied")
            if not await connection.can_read():
                return connection
            await connection.disconnect(nowait=True)  # the server has closed it
            self.put_back(connection)

    def put_back(self, connection: Connection) -> None:
        """Free a connection. redis-py has closed it if its call failed or was cancelled."""
        if connection.is_connected:
            self._free.put_nowait(connection)
        else:
            self._connections.discard(connection)
            self._open_more()

    async def aclose(self, reason: str) -> None:
        """Close all connections, including those in use. Waiting calls fail with `reason`."""
        self._closed = reason
        if self._opener is not None:
            self._opener.cancel()
            await asyncio.wait([self._opener])
        self._free.put_nowait(None)
        await asyncio.gather(*map(close, self._connections))

    def _open_more(self) -> None:
        if self._is_short and (self._opener is None or self._opener.done()):
            self._opener = asyncio.create_task(self._open_until_enough())

    @property
    def _is_short(self) -> bool:
        return self._waiting > self._free.qsize() and len(self._connections) < self._size and not self._closed

    async def _open_until_enough(self) -> None:
        while self._is_short:
            try:
                connection = await self._connect()
            except UnavailableError:
                await asyncio.sleep(_RETRY_AFTER_S)  # until `aclose` if the server is down
            except Exception:  # else the waiting calls would get no connection
                logger.exception("unexpected error while connecting to Redis")
                await asyncio.sleep(_RETRY_AFTER_S)
            else:
                self._connections.add(connection)
                self._free.put_nowait(connection)
