"""The connections to a Redis master, and the check that this server is still the master and has lost no writes.

**Generations.** A cache must never bring back an entry that was replaced. But a restarted server may have loaded an old
snapshot, and a promoted replica may have missed the last writes. For example, a node replaces version 4 of a key with
version 5, the master fails before replicating that, and the promoted replica serves version 4 again. To prevent this,
the name of every slot contains the name of a *generation*. A restart or a promotion begins a new generation, so the
nodes see an empty cache, and the first node clears the old slots. `lua/generation.lua` detects this in the server, from
the run id and the replication ids that INFO shows. Only the pins are handed over: see `inheritance`.

If the server forbids INFO, a generation gets a random name and a *marker*: a small script that contains this name.
Since version 7.0, Redis neither saves nor replicates scripts. So a server that no longer knows the marker has been
restarted or promoted.

A new identity of the store, as after a failover of the database, also begins a generation. The old entries may contain
writes that the promoted database lacks.

The hash `<namespace>.era` is the *record* of the current generation. It also holds the newest identity of the store,
the counters for the statistics, and the checkpoint, in a field that is named after the generation. The namespace ends
with the id of the store. `<namespace>.replicas` and `<namespace>.check` belong to `lua/replicas.lua`.
"""

import asyncio
import hashlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from importlib import resources
from typing import Any, Final, NamedTuple

from hiredis import pack_command
from redis import exceptions
from redis.asyncio import Redis
from redis.asyncio.connection import Connection

from kvcore.plugin import IdentityTracker, StoreIdentity, UnavailableError
from kvcore_cache_redis.connection import Connector, close, ensure_connected
from kvcore_cache_redis.errors import DRIVER_ERRORS, is_forbidden, to_unavailable, translate_errors
from kvcore_cache_redis.inheritance import count_followers
from kvcore_cache_redis.pool import Pool
from kvcore_cache_redis.replicas import PATIENT_WAIT_TIMEOUT_MS, WAIT_TIMEOUT_MS, ReplicaQuorum
from kvcore_cache_redis.settings import Address, RedisSettings

logger = logging.getLogger(__name__)

Argument = str | bytes | int

CHECK_VALID_S: Final = 2.0
"""How long a successful check is valid. After this time, a node stops using the master until a check succeeds again."""
_WAKE_DELAY_S: Final = 0.005
"""How late the reply to WAIT may be before a PING wakes the server. Each further PING waits twice as long."""


class Script:
    """A Lua script made of files in `lua/`, and the SHA-1 digest by which Redis calls it."""

    def __init__(self, *names: str) -> None:
        folder = resources.files(__package__) / "lua"
        self.text = "\n".join((folder / f"{name}.lua").read_text(encoding="utf-8") for name in names)
        self.digest = _digest(self.text)


def _digest(script: str) -> str:
    return hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()


_GENERATION: Final = Script("replicas", "gap", "ancestors", "generation")
_CHECKPOINT: Final = Script("checkpoint")
_COUNTERS: Final = Script("counters")
_CHECK_COMMANDS: Final = Script("check_commands")
_REPORTS: Final = Script("reports")
_INDEX_SUFFIX: Final = "!pinned"
_DOUBT: Final = "%s may lack queued writes, so requests wait for all workers, if any: %s"
_MARKER: Final = "return 'kvcore era {}'"


def _check_keys(namespace: str) -> tuple[str, ...]:
    """Return the key of the generation's record, an unused key, and an unused key that is named like a slot."""
    return f"{namespace}.era", f"{namespace}.unused", f"{namespace}:check"


async def read_saved_identity(client: Redis, namespace: str, store_id: str) -> StoreIdentity | None:
    """Return the newest identity that generation.lua has recorded for a store. Raises the errors of redis-py."""
    record_key, _, _ = _check_keys(f"{namespace}:{store_id}")
    execute: Callable[..., Awaitable[str | None]] = client.execute_command
    saved = await execute("HGET", record_key, "store")
    return StoreIdentity.parse(saved) if saved else None


async def check_commands(client: Redis, namespace: str, timeout_s: float | None = None) -> None:
    """Try all commands that the cache needs, each within the timeout. Raises the errors of redis-py."""
    execute: Callable[..., Awaitable[str]] = client.execute_command
    keys = _check_keys(namespace)
    for command in (("EVAL", _CHECK_COMMANDS.text), ("EVALSHA", _CHECK_COMMANDS.digest)):
        async with asyncio.timeout(timeout_s):
            await execute(*command, len(keys), *keys)


async def allows_wait(client: Redis) -> bool:
    """Return False if the master forbids WAIT. Raises the other errors of redis-py."""
    try:
        await client.wait(0, 1)
    except exceptions.ResponseError:
        return False
    return True


async def _execute(connection: Connection, *command: Argument) -> Any:
    await connection.send_command(*command)
    return await connection.read_response()


class Counts(NamedTuple):
    """The counters of a generation, which all processes share."""

    hits: int
    misses: int
    evictions: int


class _Wait(NamedTuple):
    """The arguments of WAIT."""

    replicas: int
    timeout_ms: int


class _CheckReply(NamedTuple):
    """The reply of generation.lua.

    Attributes:
        generation: The server's generation.
        name: A digest of that generation and the store's identity, which is part of the name of each slot.
        is_new: Other nodes may still be using the previous generation.
        needs_marker: The server forbids INFO, so the caller must check the generation's marker.
        newest_store: The newest identity of the store, or an empty string.
        in_sync: The number of replicas that are in sync, or None if the caller is not to wait for replicas.
        ancestors: The indexes of the generation's ancestors that may still have pins.
        lacks_followers: The inheritance is complete if more replicas turn out to have followed this master.
        doubt: If this call has begun a generation whose inheritance is incomplete, the reason. Otherwise empty.
    """

    generation: str
    name: str
    is_new: int
    needs_marker: int
    newest_store: str
    in_sync: int | None
    ancestors: Sequence[str]
    lacks_followers: int
    doubt: str


def prefix_of(index: str) -> str:
    """Return the first part of the keys of the slots that an index lists."""
    return index.removesuffix(_INDEX_SUFFIX) + ":"


class Master:
    """A server that should be the master. Use it only after a successful `check`.

    Attributes:
        client: A client of redis-py for checks and administration. Requests use the faster `execute`.
        namespace: The first part of all keys.
        prefix: The first part of the keys of all slots.
        index: The key of the index of pinned entries. No scan for slots finds it.
        ancestors: The indexes of the ancestors that had pins at the last check.
        in_sync: The number of replicas that were in sync at the last check, or None if writes wait for no replicas.
        quorum: For how many replicas an accepted write waits.
        checked_at: When the last successful check began, by the event loop's clock.
        usable_at: When this node may start to use the cache, by the same clock. Until then, other nodes may still be
            using the previous generation.
        check_requested: Set when a call fails, to ask for a check.
    """

    def __init__(
        self, address: Address, connector: Connector, settings: RedisSettings, tracker: IdentityTracker
    ) -> None:
        self.address = address
        self.client = connector.client(address)
        self.prefix = self.index = ""
        self.ancestors: Sequence[str] = ()
        self.in_sync: int | None = None
        self.quorum = ReplicaQuorum()
        self.checked_at = self.usable_at = 0.0
        self.check_requested = asyncio.Event()
        self.pool = Pool(self._connect, settings.max_connections, connector.timeout_s)

        self._tracker = tracker
        self._store = tracker.newest
        self.namespace = settings.namespace if self._store is None else f"{settings.namespace}:{self._store.id}"
        self._timeout_s = connector.timeout_s
        self._generation = ""  # the server's generation at the first check
        self._name = ""
        self._must_check_commands = True
        self._may_wait = False
        self._connector = connector
        self._may_ask_replicas = bool(settings.sentinels)  # the replicas of a provider are not meant for clients
        self._lacks_followers = False
        self._followers = 0
        self._has_warned_of_followers = False

        record_key, unused_key, _ = _check_keys(self.namespace)
        self._generation_keys = (record_key, unused_key)

    def __str__(self) -> str:
        return f"Redis {self.address}"

    async def check(self) -> None:
        """Check that the server is the master, accepts writes, and is still in the generation of the first check.

        Raises:
            UnavailableError: One of these is not true, or the server does not reply within `connect_timeout_s`.
        """
        loop = asyncio.get_running_loop()
        requested_at = loop.time()
        self.check_requested.clear()

        with translate_errors(str(self), "not-applied"):
            async with asyncio.timeout(self._timeout_s):
                await ensure_connected(self.client)
            if self._must_check_commands:
                await check_commands(self.client, self.namespace, self._timeout_s)
                self._must_check_commands = False
            if not self._may_wait:
                async with asyncio.timeout(self._timeout_s):
                    self._may_wait = await allows_wait(self.client)
            reply = await self._ask_generation(self.client.execute_command)

        is_first_check = not self._generation
        if is_first_check:
            self._generation = reply.generation
            self._name = reply.name
            self.index = f"{self.namespace}:{self._name}{_INDEX_SUFFIX}"
            self.prefix = prefix_of(self.index)
            # Other nodes may use the previous generation until their last check runs out, so wait that long.
            self.usable_at = loop.time() + CHECK_VALID_S

        self._check_generation(reply.generation)
        # There is no need to wait if there was no previous generation, or if a node has already waited.
        if not reply.is_new:
            self.usable_at = min(self.usable_at, loop.time())
        self.ancestors = reply.ancestors
        self._lacks_followers = bool(reply.lacks_followers)
        self.in_sync = reply.in_sync
        self.checked_at = requested_at

    async def look_for_followers(self) -> None:
        """If the last check has asked for followers, count them for the next check: see `inheritance`."""
        if self._lacks_followers and self._may_ask_replicas:
            self._followers = await count_followers(self.client, self._connector)

    def warn_of_unproven_gap(self) -> None:
        """Log once that requests wait because the inheritance lacks followers."""
        if not self._has_warned_of_followers:
            self._has_warned_of_followers = True
            logger.warning(_DOUBT, self, "another replica has not followed it without a full sync, and may be ahead")

    def check_store(self) -> None:
        """Raise `UnavailableError` if the store's identity has changed since this object was created."""
        if self._store is not self._tracker.newest:
            self.check_requested.set()
            raise UnavailableError(
                "the store has failed over or was replaced, so the cache starts empty", outcome="not-applied"
            )

    def is_checked(self, now_s: float) -> bool:
        """Return True if the last successful check is still valid."""
        return now_s <= self.checked_at + CHECK_VALID_S

    def get(self, key: str) -> Awaitable[bytes | None]:
        """Return the content of a key's slot, or None if it is empty. Raises the errors of `execute`."""
        return self.execute("GET", self.prefix + key)

    def run(self, script: Script, keys: Sequence[str], arguments: Sequence[Argument]) -> Awaitable[Any]:
        """Run a script on the slots of these keys, and return its reply as `execute` does."""
        return self._evaluate(script, [self.prefix + key for key in keys], arguments)

    def run_with_index(
        self, script: Script, keys: Sequence[str], arguments: Sequence[Argument], index: str = ""
    ) -> Awaitable[Any]:
        """Like `run`, but with the index of pinned entries as the script's last key. `index` chooses an ancestor."""
        prefix = prefix_of(index) if index else self.prefix
        return self._evaluate(script, [*[prefix + key for key in keys], index or self.index], arguments)

    async def run_replicated(
        self, script: Script, keys: Sequence[str], arguments: Sequence[Argument], *, is_patient: bool
    ) -> tuple[Any, bool]:
        """Like `run_with_index`, but also return whether the next generation would inherit what the script has pinned.

        Without replicas, that is always taken for granted.
        """
        if is_patient:
            await self.quorum.settle()

        replicas = self.quorum.size
        if not replicas:
            reply = await self.run_with_index(script, keys, arguments)
            is_replicated = replicas is None
        else:
            slots = [*[self.prefix + key for key in keys], self.index]
            # Among several replicas, one may be lost. A quick miss then leads to the check that gives it up.
            timeout_ms = PATIENT_WAIT_TIMEOUT_MS if is_patient and replicas == 1 else WAIT_TIMEOUT_MS
            reply, acknowledged = await self._evaluate(script, slots, arguments, _Wait(replicas, timeout_ms))
            is_replicated = acknowledged >= replicas
            if not is_replicated:
                self.quorum.record_miss()
                self.check_requested.set()

        # If the check has run out, a new generation on this server may have read the pins of this one already.
        return reply, is_replicated and self.is_checked(asyncio.get_running_loop().time())

    async def list_ancestors(self) -> list[str]:
        """Return the indexes of all ancestors, including those without pins."""
        members: list[bytes] = await self.execute("ZRANGEBYLEX", self.index, "[\x01", "(\x02")
        return [member[1:].decode() for member in members]

    async def checkpoint(self) -> str:
        """Return the checkpoint of this generation, or an empty string."""
        record_key, _ = self._generation_keys
        checkpoint: bytes | None = await self.execute("HGET", record_key, self._name)
        return (checkpoint or b"").decode()

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        """Replace the checkpoint of this generation if it is still `previous`. Return whether it was."""
        return bool(await self._evaluate(_CHECKPOINT, self._generation_keys, [self._name, previous, checkpoint]))

    async def read_counts(self) -> Counts:
        """Return the counters of this generation."""
        return await self.add_counts()

    async def add_counts(self, *, hits: int = 0, misses: int = 0, evictions: int = 0) -> Counts:
        """Add to the counters of this generation, and return the totals."""
        return Counts(*await self._evaluate(_COUNTERS, self._generation_keys, [hits, misses, evictions]))

    async def run_reports(self, *arguments: Argument) -> Any:
        """Run `reports.lua`. Reports belong to no generation, so they outlast a failover."""
        _, unused_key = self._generation_keys
        return await self._evaluate(_REPORTS, [f"{self.namespace}.processes", unused_key], arguments)

    async def version(self) -> str:
        """Return the version of the server. Raise `UnavailableError` if it forbids a command that the cache needs."""
        version: bytes = await self._evaluate(_CHECK_COMMANDS, _check_keys(self.namespace), [])
        return version.decode()

    async def _evaluate(
        self, script: Script, keys: Sequence[str], arguments: Sequence[Argument], wait: _Wait | None = None
    ) -> Any:
        command = (len(keys), *keys, *arguments)
        try:
            return await self.execute("EVALSHA", script.digest, *command, wait=wait)
        except UnavailableError as error:
            if not isinstance(error.__cause__, exceptions.NoScriptError):
                raise
            # This also loads the script for later calls.
            return await self.execute("EVAL", script.text, *command, wait=wait)

    async def execute(self, *command: Argument, wait: _Wait | None = None) -> Any:
        """Send a command and return its reply, with strings as bytes.

        With `wait`, send WAIT in the same round trip, and return the reply and how many replicas have acknowledged.

        Raises:
            UnavailableError: The server cannot be reached, or refuses the command.
        """
        connection = await self.pool.acquire()
        due_replies = 0

        try:
            # Bypass the client of redis-py. For a command with 256 keys, that takes 0.2 ms of CPU time instead of 1 ms.
            packed = pack_command(command)  # type: ignore[arg-type]  # its types allow one argument only
            if wait:
                packed += pack_command(("WAIT", *wait))  # type: ignore[arg-type]  # as above
            due_replies = 2 if wait else 1

            try:
                await connection.send_packed_command(packed, check_health=False)
                reply = await connection.read_response(disable_decoding=True, disconnect_on_error=False)
                due_replies -= 1
                if wait:
                    # Redis looks at the timeout of WAIT only when something wakes it. On a quiet server, that is its
                    # timer, which runs every 100 ms by default (`hz`). So wake it, and let the pool discard the PONGs.
                    timeout_s, delay_s = wait.timeout_ms / 1000 + _WAKE_DELAY_S, _WAKE_DELAY_S
                    while (acknowledged := await self._read_acknowledged(connection, timeout_s)) is None:
                        if connection.is_connected:  # otherwise redis-py would connect again
                            due_replies += 1
                            await connection.send_command("PING", check_health=False)
                        timeout_s = delay_s = 2 * delay_s
                    reply = reply, acknowledged
                    due_replies -= 1
            # Not `translate_errors`, because a context manager would add a tenth to the CPU time of a command.
            except DRIVER_ERRORS as error:
                raise to_unavailable(error, str(self), "unknown") from error
        except BaseException as error:  # this includes a cancellation, which is how the core ends slow calls
            # Have the master checked at once. If this command was forbidden, that check also tests the permissions.
            self._must_check_commands |= is_forbidden(error.__cause__)
            self.check_requested.set()

            # The connection stays usable if its reply is still to come, or if the server has replied with an error.
            if isinstance(error.__cause__, exceptions.ResponseError):
                due_replies -= 1
            elif not isinstance(error, asyncio.CancelledError):
                await connection.disconnect(nowait=True)
            raise
        finally:
            self.pool.release(connection, due_replies=due_replies)
        return reply

    async def _read_acknowledged(self, connection: Connection, timeout_s: float) -> Any:
        """Return the reply to WAIT, or None after the timeout.

        If the server has begun to forbid that command, the next check finds out.
        """
        try:
            return await connection.read_response(timeout=timeout_s, disconnect_on_error=False)
        except exceptions.ResponseError:
            self._may_wait = False
            return 0

    async def aclose(self, reason: str) -> None:
        """Close all connections. Waiting calls fail with `reason`."""
        await self.pool.aclose(reason)
        await close(self.client)

    async def _ask_generation(self, execute: Callable[..., Awaitable[Any]]) -> _CheckReply:
        """Run generation.lua, and pass the store's newest identity on to the tracker."""

        async def ask(*command: Argument) -> Any:
            async with asyncio.timeout(self._timeout_s):
                return await execute(*command)

        # Once this node has waited out a new generation, tell the script, which then stops calling it new.
        awaited_generation = self._generation if asyncio.get_running_loop().time() >= self.usable_at else ""
        # The last key is the canary of `inheritance`. All releases must agree on its name.
        keys = (*self._generation_keys, f"{self.namespace}.replicas", f"{self.namespace}.check")
        command: list[Argument] = ["EVAL", _GENERATION.text, len(keys), *keys, self.namespace]
        command += (f"{self.address.host}:{self.address.port}", int(self._may_wait), self._followers)
        command += (awaited_generation, str(self._store or ""))
        reply = _CheckReply(*await ask(*command))

        # If the server forbids INFO, a small script marks the generation. Redis neither saves nor replicates scripts,
        # so a missing marker means a restart or a promotion. Then load a new marker and begin its generation.
        if reply.needs_marker:
            try:
                await ask("EVALSHA", _digest(_MARKER.format(reply.generation)), 0)
            except exceptions.NoScriptError:
                successor = secrets.token_hex(8)
                await ask("EVAL", _MARKER.format(successor), 0)
                reply = _CheckReply(*await ask(*command, reply.generation, successor))

        if reply.doubt:
            logger.warning(_DOUBT, self, reply.doubt)
        if reply.newest_store:
            self._tracker.observe(StoreIdentity.parse(reply.newest_store))
        return reply

    def _check_generation(self, generation: str) -> None:
        self.check_store()
        if generation != self._generation:
            raise UnavailableError(f"{self} was restarted or promoted: its cache starts empty", outcome="not-applied")

    async def _connect(self) -> Connection:
        """Open a connection, and check that it leads to the same server and generation."""
        driver_pool = self.client.connection_pool
        connection: Connection = driver_pool.make_connection()  # type: ignore[no-untyped-call]  # of redis-py

        try:
            with translate_errors(str(self), "not-applied"):
                async with asyncio.timeout(self._timeout_s):
                    await connection.connect()  # type: ignore[no-untyped-call]  # of redis-py
                reply = await self._ask_generation(partial(_execute, connection))
            self._check_generation(reply.generation)
        except BaseException:  # close it after a cancellation too; the error is raised again
            self.check_requested.set()
            await connection.disconnect(nowait=True)
            raise

        return connection
