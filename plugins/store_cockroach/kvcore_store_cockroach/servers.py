"""Decides which of the servers a process may use, and describes them all.

After a failover, the former primary may start again and accept writes. It differs from the promoted server only in its
*timeline*, a number that PostgreSQL raises at each promotion. So a process uses a connection only if the server has the
newest identity that the process knows: see `kvcore.backends.identity`. It learns of a newer identity in four ways:

* from the connections that it opens;
* from the cache, which remembers the newest identity that any process has seen;
* from a *survey*, which connects to every configured address;
* from the *mark* in a former primary: a process that finds a former primary writes the identity of its successor into
  `kvcore_store.replaced_by`.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple

import psycopg
from msgspec.structs import replace
from psycopg.types.numeric import Int8

from kvcore.plugin import IdentityTracker, ServerState, StoreIdentity, UnavailableError, derive_store_id
from kvcore_store_cockroach.connection import Connection, connect, connect_to_primaries, time_limit
from kvcore_store_cockroach.errors import PLAIN_TEXT, StandbyError, WrongServerError, classify_error, format_error
from kvcore_store_cockroach.public_grants import revoke_public_grants
from kvcore_store_cockroach.schema import check, tables
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.target import ServerAddress, Target

logger = logging.getLogger(__name__)

_SURVEY_INTERVAL_S: Final = 5.0
_SURVEY_WAIT_S: Final = 10.0
"""How long the first connection to a server waits for the survey, which may find that the server has been replaced."""
_PROMOTION_WAIT_S: Final = 0.3
"""The same wait if the server was just promoted. It is short, because the failed server will probably not reply."""


class _Rank(IntEnum):
    """The order in which to try the servers."""

    LIKELY_PRIMARY = 0
    MAY_BECOME_PRIMARY = 1
    DOWN = 2


class _Reply(NamedTuple):
    """What a survey has found at an address.

    `connection` is None unless the server takes writes. It is already closed, and is kept only for its attributes.
    """

    state: ServerState
    connection: Connection | None = None


class Servers:
    """Tracks the configured servers. `in_use` returns the addresses to which the process has open connections."""

    def __init__(
        self, settings: PgwireSettings, tracker: IdentityTracker, in_use: Callable[[], Iterable[ServerAddress]]
    ) -> None:
        self.marks_servers = True
        self._settings = settings
        self._tracker = tracker
        self._in_use = in_use
        self._is_closed = False
        self._has_logged_plain_text = False
        self._chosen: Connection | None = None  # the last connection that `admit` has allowed
        self._replies: dict[ServerAddress, _Reply] = {}
        self._survey: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Survey the servers regularly until cancelled, to detect a second primary. CockroachDB cannot have one."""
        try:
            while self._chosen is None or self._chosen.server.kind == "PostgreSQL":
                await asyncio.wait([self._start_survey()])
                await asyncio.sleep(_SURVEY_INTERVAL_S)  # not more often, because a survey connects to every server
            await asyncio.Event().wait()  # until cancelled
        finally:
            self._is_closed = True
            if self._survey is not None and not self._survey.done():
                self._survey.cancel()
                await asyncio.wait([self._survey])

    def rank(self, address: ServerAddress) -> _Rank:
        """Rank an address by the last survey."""
        reply = self._replies.get(address)
        if reply is None or (self._chosen and self._chosen.server.kind == "CockroachDB"):
            return _Rank.LIKELY_PRIMARY
        if reply.connection is not None and self.is_current(reply.connection):
            return _Rank.LIKELY_PRIMARY
        return _Rank.DOWN if reply.state.status == "down" else _Rank.MAY_BECOME_PRIMARY

    def observe_acceptance(self, accepted_at_ms: int) -> None:
        """Record the time of the last `kvctl store accept`, as a ping or a transaction has read it from the database.

        A connection reads its identity only once, so a process with open connections would not notice the command.
        """
        newest = self._tracker.newest
        if newest is not None:
            self._tracker.observe(replace(newest, accepted_at_ms=accepted_at_ms))

    def expect_failover(self) -> None:
        """Start a survey now, because the server in use has failed and another may have been promoted."""
        if self._chosen and self._chosen.server.kind == "PostgreSQL" and not self._is_closed:
            self._start_survey()

    def is_current(self, connection: Connection) -> bool:
        """Return True unless the server of a connection is known to have been replaced."""
        return connection.identity == self._tracker.newest

    async def admit(self, connection: Connection) -> None:
        """Check that the process may use a new connection.

        Raises:
            psycopg.Error: The server has been replaced, has a schema that cannot be used, or does not reply.
        """
        if connection.lacks_tls and not self._has_logged_plain_text:
            self._has_logged_plain_text = True
            logger.warning("database server %s: %s. `kvctl doctor` says what to do", connection.address, PLAIN_TEXT)

        async with time_limit(self._settings):
            await identify(connection)

        # Before switching to a server, compare it with all other primaries that a survey finds.
        chosen = self._chosen
        # A server is recognized by its start time, because its address may lead to another server by now.
        is_switch = chosen is None or chosen.started_at != connection.started_at
        if connection.server.kind == "PostgreSQL" and is_switch:
            is_promoted = chosen is not None and connection.identity.replaces(chosen.identity)
            has_survey = self._survey is not None and self._survey.done()
            is_surveyed = has_survey and connection.started_at in self._find_primaries()
            if not is_surveyed:
                timeout_s = _PROMOTION_WAIT_S if is_promoted else _SURVEY_WAIT_S
                await asyncio.wait([self._start_survey()], timeout=timeout_s)
            self._check_rivals(connection)

        async with time_limit(self._settings):
            await self._observe_and_mark(connection)

        # The cache may have recorded a newer identity of the store, so wait until it has been asked.
        await self._tracker.compared.wait()
        problem = describe_mismatch(connection.identity, self._tracker)
        if problem:
            raise WrongServerError(problem)

        if self._chosen is not None and self._chosen.identity != connection.identity:
            logger.info("the store is now %s, on timeline %d", connection.address, connection.timeline)
        self._chosen = connection
        self._tracker.created_at_ms = connection.created_at_ms

    def warnings(self) -> list[str]:
        """Return a warning for each primary besides the one in use."""
        if self._chosen is None or not self.is_current(self._chosen):
            return []

        primaries = self._find_primaries()
        # The only primary is the one in use, even if a restart has changed its start time.
        if len(primaries) == 1 and self.is_current(*primaries.values()):
            return []

        return [
            f"{other.address} is a second primary, which this process does not use: stop it, or make it a standby"
            for started_at, other in primaries.items()
            if started_at != self._chosen.started_at
        ]

    async def states(self) -> Sequence[ServerState]:
        """Return the state of each server, or nothing if there is only one address.

        This starts a survey, or joins the one that is running. So a state can be as old as the start of that survey.
        """
        await asyncio.shield(self._start_survey())

        states: list[ServerState] = []
        for host in Target.from_settings(self._settings).hosts:
            replies = [reply for address, reply in self._replies.items() if address.host == host]

            # A host name often has an address that nothing listens on, or two addresses of the same server. Show each
            # server once.
            distinct: dict[str | int, _Reply] = {}
            for reply in replies:
                if reply.state.status != "down":
                    started_at = reply.connection.started_at if reply.connection else ""
                    distinct[started_at or id(reply)] = reply  # without a start time, each reply counts as a server

            shown = list(distinct.values()) or replies[:1]
            found = [self._describe(reply) for reply in shown]
            # If a host has only one server, show the configured name instead of the resolved address.
            states += found if len(found) > 1 else [replace(state, address=host) for state in found]
        return states

    def _describe(self, reply: _Reply) -> ServerState:
        problem = describe_mismatch(reply.connection.identity, self._tracker) if reply.connection else ""
        if not problem:
            return reply.state

        summary, _, _ = problem.partition(": ")
        return replace(reply.state, role="second primary", status="degraded", detail=summary)

    def _find_primaries(self) -> dict[str, Connection]:
        """Return the primaries of the last survey by their start times, because a server may have several addresses."""
        connections = (reply.connection for reply in self._replies.values())
        return {connection.started_at: connection for connection in connections if connection is not None}

    def _check_rivals(self, connection: Connection) -> None:
        """Find the newest of all primaries, including this connection's server, and pass its identity to the tracker.

        Raises:
            WrongServerError: There are two primaries, and neither is newer than the other.
        """
        others = [other for other in self._find_primaries().values() if other.address != connection.address]
        newest = connection
        for other in others:
            if other.identity.replaces(newest.identity):
                newest = other

        # The newest must have replaced every other server. The same start time means the same server.
        for other in (connection, *others):
            if other.started_at != newest.started_at and not newest.identity.replaces(other.identity):
                raise WrongServerError(
                    f"{other.address} is a primary too, and neither has replaced the other: stop one"
                )

        self._tracker.observe(newest.identity)

    def _start_survey(self) -> asyncio.Task[None]:
        if self._survey is None or self._survey.done():
            self._survey = asyncio.create_task(self._run_survey())
        return self._survey

    async def _run_survey(self) -> None:
        # Include the addresses in use, because a host name may now lead to another server while our connections to the
        # former server are still open.
        configured = await Target.from_settings(self._settings).resolve()
        addresses = dict.fromkeys([*configured, *self._in_use()])
        if len(addresses) == 1:
            # With one address there is nothing to compare, and an extra connection might be the last that the server
            # allows.
            addresses = {}
        self._replies = {address: reply for address, reply in self._replies.items() if address in addresses}

        warnings_before = self.warnings()
        newest_before = self._tracker.newest
        await asyncio.gather(*map(self._ask, addresses))

        # A former primary that replied before its successor was not marked, so ask it again.
        if self._tracker.newest is not newest_before:
            replaced = [other.address for other in self._find_primaries().values() if not self.is_current(other)]
            await asyncio.gather(*map(self._ask, replaced))

        for warning in self.warnings():
            if warning not in warnings_before:
                logger.warning("%s", warning)

    async def _ask(self, address: ServerAddress) -> None:
        """Connect to a server, and record its state in `_replies`."""
        try:
            async with await connect(self._settings, address) as connection, time_limit(self._settings):
                await identify(connection)
                # If the process has no identity yet, `admit` chooses it after all servers have replied.
                if self._tracker.newest is not None:
                    await self._observe_and_mark(connection)
        except StandbyError as error:
            reply = _Reply(ServerState(address=str(address), role="standby", status="up", version=error.version))
        except psycopg.Error as error:
            reply = _Reply(ServerState(address=str(address), role="server", status="down", detail=format_error(error)))
        else:
            server = connection.server
            reply = _Reply(
                ServerState(address=str(address), role=server.role, status="up", version=str(server)), connection
            )

        self._replies[address] = reply

    async def _observe_and_mark(self, connection: Connection) -> None:
        """Call `observe`. If the server has been replaced, mark it, so that other processes refuse it too."""
        observe(connection, self._tracker)
        if not self.marks_servers:
            return

        newest = self._tracker.newest or connection.identity
        is_unmarked = str(newest) > max(str(connection.identity), connection.replaced_by)
        if newest.id == connection.identity.id and is_unmarked and connection.server.kind == "PostgreSQL":
            with suppress(psycopg.Error):  # the server may be read-only
                await connection.run("mark_replaced", {"newest": str(newest), "id": newest.id}, prepare=False)


async def identify(connection: Connection) -> None:
    """Check the schema, and set `identity`, `created_at_ms`, `replaced_by` and `round_trip_s` of a connection.

    Raises:
        psycopg.Error: This version cannot use the schema.
    """
    await check(connection)
    ((seed, accepted_at_ms, replaced_by, connection.created_at_ms),) = await connection.run("identity", prepare=False)
    connection.round_trip_s = time.monotonic() - connection.waiting_since

    # A dump copies the seed, so the id also includes the cluster, the database and the schema. A copy then counts as
    # another store, unless it is restored in the place of the original.
    store_id = derive_store_id(seed, connection.system_id, connection.database, connection.schema)
    connection.identity = StoreIdentity(store_id, accepted_at_ms, connection.timeline)
    # Ignore a mark that names another store, such as a mark that a dump has copied from the original.
    connection.replaced_by = replaced_by if replaced_by.startswith(store_id) else ""


def observe(connection: Connection, tracker: IdentityTracker) -> None:
    """Pass the identities that `identify` has found to the tracker."""
    tracker.observe(connection.identity)
    if connection.replaced_by:
        tracker.observe(StoreIdentity.parse(connection.replaced_by))
    if not connection.timeline and tracker.newest and tracker.newest.id == connection.identity.id:
        # This database user is not allowed to read the timeline, but a process with another user may have reported it.
        # Assume that the server has the newest timeline that is known.
        connection.identity = replace(connection.identity, timeline=tracker.newest.timeline)


def describe_mismatch(identity: StoreIdentity, tracker: IdentityTracker) -> str:
    """Return why a server with this identity must not be used, and what to do. Return "" if it may be used."""
    newest = tracker.newest or identity
    remedy = "or run `kvctl store accept` to use it without the writes that it lacks"
    if identity.id != newest.id:
        return f"this is another database than the one in use: check the address, {remedy}"
    if identity.accepted_at_ms < newest.accepted_at_ms:
        return f"another state of this database was accepted later: connect to that one, {remedy}"
    if identity.timeline < newest.timeline:
        return (
            f"this is a former primary or an older backup, on timeline {identity.timeline} instead of"
            f" {newest.timeline}: connect to the promoted server, {remedy}"
        )
    return ""


async def accept(settings: PgwireSettings, tracker: IdentityTracker) -> str:
    """Make this database newer than every identity that any process has seen: see `BackendFactory.accept`.

    Raises:
        UnavailableError: No server works, several are primaries, or the schema cannot be used.
    """
    async with connect_to_primaries(settings) as (connection, *others):
        if others:
            raise UnavailableError(
                f"{connection.address} and {others[0].address} are both primaries: name only one of them with --store"
            )

        try:
            await identify(connection)
            observe(connection, tracker)
            await revoke_public_grants(connection, tables(connection.server))  # a restore or a move creates new tables
            seen_ms = Int8((tracker.newest or connection.identity).accepted_at_ms)
            ((accepted_at_ms,),) = await connection.run("accept", {"seen_ms": seen_ms})
        except psycopg.Error as error:
            raise UnavailableError(f"cannot accept the database: {classify_error(error)}") from error

    tracker.observe(replace(connection.identity, accepted_at_ms=accepted_at_ms))
    return (
        f"accepted the database {connection.database} at {connection.address}. Nodes and workers whose settings lead"
        " there will use it. Stop all others now, and give them its address"
    )
