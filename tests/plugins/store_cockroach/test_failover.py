"""Failovers of PostgreSQL, stalled standbys, and statements whose callers have given up."""

import asyncio
import socket
import time
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from deploy.servers import Database, PgBouncer, ReplicatedPostgres
from kvcore.backends.identity import IdentityTracker, StoreIdentity
from kvcore.backends.status import ServerState
from kvcore.backends.transactions import Commit
from kvcore.errors import ReadOnlyError, UnavailableError
from kvcore.system.secret import Secret
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import to_save
from kvcore_store_cockroach import CockroachSettings, PostgresSettings, servers
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import assert_unavailable, local_only, locking, postgresql_only, put, query
from tests.support.fixtures import required

pytestmark = [postgresql_only, local_only, pytest.mark.slow, pytest.mark.servers]

DIGEST = bytes(16)
WAITING = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.fixture(scope="module")
def shared_pair() -> Iterator[ReplicatedPostgres]:
    """Yield a primary with a synchronous standby."""
    with required(ReplicatedPostgres) as pair:
        yield pair


@pytest.fixture
def pair(shared_pair: ReplicatedPostgres) -> ReplicatedPostgres:
    """Return the pair in good health."""
    shared_pair.restore()
    return shared_pair


@pytest.fixture
async def settings(pair: ReplicatedPostgres) -> PostgresSettings:
    """Return the settings of a new database on both servers."""
    name = pair.create_database()
    settings = PostgresSettings(hosts=tuple(pair.hosts), database=name, password=Secret(pair.password))
    await migrate(settings)
    return settings


def fail_over(pair: ReplicatedPostgres) -> None:
    """Promote the standby, and start the former primary again."""
    pair.primary.kill()
    pair.promote()
    pair.start_former_primary()


def at(settings: PostgresSettings, *addresses: str) -> PostgresSettings:
    """Return the settings with other hosts."""
    return replace(settings, hosts=addresses)


async def list_keys(settings: PgwireSettings) -> list[str]:
    """Return the keys that the first host has."""
    return [key for (key,) in await query(settings, "SELECT key FROM kvcore_entries ORDER BY key")]


async def times_out(call: Awaitable[object], timeout_s: float = 0.8) -> None:
    """Assert that a call does not end within a deadline."""
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(call, timeout_s)


async def survey(store: PgwireStore) -> Sequence[ServerState]:
    """Return the result of a new survey. A running one may be older than a fault, or time out while a test blocks."""
    await store.servers()
    return await store.servers()


async def write_many(store: PgwireStore, name: str) -> list[str]:
    """Write on many connections, and return the keys."""
    keys = [f"{name} {number:02}" for number in range(20)]
    await asyncio.gather(*(store.apply([put(key)]) for key in keys))
    return keys


async def test_running_and_new_processes_use_only_the_promoted_server(
    pair: ReplicatedPostgres, settings: PostgresSettings
) -> None:
    """They report the former primary. Its mark then stops a process that reaches no other server."""
    async with open_store(settings) as running:
        await running.ping()
        fail_over(pair)
        keys = await write_many(running, "a")
        for number in range(4):  # each begins with a random server
            async with open_store(settings) as started:
                keys += await write_many(started, f"b{number}")
        former = at(settings, pair.standby.address)
        assert await list_keys(at(settings, pair.primary.address)) == keys
        assert await list_keys(former) == []
        roles = {state.address: (state.role, state.status) for state in await survey(running)}
        assert roles == {pair.primary.address: ("primary", "up"), pair.standby.address: ("second primary", "degraded")}
        (warning,) = running.warnings()
        assert warning.startswith(f"{pair.standby.address} is a second primary")
        async with open_store(former) as store:
            await assert_unavailable(store, "former primary.*kvctl store accept")
        assert "former primary" in (await diagnose(former)).findings[0].summary
        pair.rejoin()
        assert {state.role for state in await survey(running)} == {"primary", "standby"}
        assert not running.warnings()


async def test_a_process_leaves_a_former_primary_that_never_stopped(
    pair: ReplicatedPostgres, settings: PostgresSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its connections stay open, so only the survey finds the promoted server."""
    monkeypatch.setattr(servers, "_SURVEY_INTERVAL_S", 0.1)
    async with open_store(settings) as store:
        await write_many(store, "before")
        pair.promote()
        await query(at(settings, pair.primary.address), "UPDATE kvcore_entries SET value = 'new' RETURNING key")

        async def reads_new_value() -> bool:
            (entry,) = await store.get(["before 00"])
            return entry is not None and entry.value == b"new"

        await eventually(reads_new_value, what="a read from the promoted server")


async def test_an_operator_can_accept_the_former_primary(pair: ReplicatedPostgres, settings: PostgresSettings) -> None:
    """Running processes follow, and refuse the server with the newer timeline."""
    fail_over(pair)
    former = at(settings, pair.standby.address)
    async with open_store(settings) as store:
        await store.apply([put("lost")])
        with pytest.raises(UnavailableError, match="both primaries"):
            await servers.accept(settings, IdentityTracker())
        await servers.accept(former, IdentityTracker())
        await survey(store)
        keys = await write_many(store, "kept")
    assert await list_keys(former) == keys
    async with open_store(at(settings, pair.primary.address)) as store:
        await assert_unavailable(store, "accepted later")


async def test_a_pooler_cannot_lead_back_to_the_former_primary(
    pair: ReplicatedPostgres, settings: PostgresSettings
) -> None:
    """The connections to the pooler stay open while it changes the server."""
    fail_over(pair)
    with required(partial(PgBouncer, pair)) as pooler:
        pooler.follow(pair.primary)
        async with open_store(at(settings, *pooler.hosts)) as store:
            await write_many(store, "key")
            pooler.follow(pair.standby)
            await assert_unavailable(store, "former primary")
            pooler.follow(pair.primary)
            await store.ping()
    assert await list_keys(at(settings, pair.standby.address)) == []


@pytest.mark.linux  # 127.0.0.2
async def test_tries_every_address_of_a_name(test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first address accepts connections, and never replies."""
    port = int(test_db.hosts[0].rpartition(":")[2])

    async def resolve(_: object, name: str, *arguments: Any, **options: Any) -> list[Any]:
        assert name == "db.example"
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, 0)) for ip in ("127.0.0.2", "127.0.0.1")]

    monkeypatch.setattr(type(asyncio.get_running_loop()), "getaddrinfo", resolve)
    with socket.create_server(("127.0.0.2", port)):
        async with open_store(replace(test_db, hosts=(f"db.example:{port}",), connect_timeout_s=0.5)) as store:
            await store.ping()
            assert [(state.address, state.role) for state in await store.servers()] == [
                (f"db.example:{port}", "primary")
            ]


async def test_unrelated_primaries_are_refused(
    pair: ReplicatedPostgres, test_db: CockroachSettings, database: Database
) -> None:
    """Nothing tells which is the right one, so different processes could choose different ones."""
    for server in (pair, database):
        server.execute("CREATE USER twin PASSWORD 'twin'")
        server.execute("CREATE DATABASE twin OWNER twin")
    settings = PostgresSettings(username="twin", database="twin", password=Secret("twin"))
    hosts = pair.primary.address, *test_db.hosts
    for host in hosts:
        await migrate(at(settings, host))
    async with open_store(at(settings, *hosts)) as store:
        await assert_unavailable(store, "is a primary too")
        for node in pair.nodes:
            node.kill()
        await survey(store)
        await store.ping()


@pytest.mark.parametrize("has_pooler", [False, True])
async def test_stalled_commits_do_not_pile_up_and_stay_invisible(
    pair: ReplicatedPostgres, settings: PostgresSettings, has_pooler: bool
) -> None:
    """Further writes are refused, reads work, and writes go on as soon as the standby does."""
    direct = at(settings, pair.primary.address)
    with required(partial(PgBouncer, pair)) as pooler:
        pooler.follow(pair.primary)
        async with open_store(at(settings, *pooler.hosts) if has_pooler else direct) as store:
            await store.ping()
            await query(direct, "SELECT 1")
            pair.standby.kill()
            for number in range(6):
                with suppress(TimeoutError, ReadOnlyError):
                    await asyncio.wait_for(store.apply([put(f"key {number}")]), 0.8)
            assert len(await query(direct, "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")) <= 2
            with pytest.raises(ReadOnlyError, match="synchronous standby") as refused:
                await store.transact(locking("other"), lambda _: Commit([put("other")]))
            assert refused.value.outcome == "not-applied"
            assert await store.get(["key 0"]) == [None]
            pair.restore()
            await store.apply([put("after")])


@pytest.mark.parametrize("kind", ["write", "transaction", "fence"])
async def test_a_repeat_waits_for_the_standby_like_the_first_attempt(
    pair: ReplicatedPostgres, settings: PostgresSettings, kind: str
) -> None:
    """After its restart, the primary shows a commit that the standby does not have."""

    def call(store: PgwireStore) -> Awaitable[object]:
        if kind == "transaction":
            first = Commit([put("key")], to_save({DIGEST: b"result"}))
            return store.transact(
                replace(locking("key"), digests=[DIGEST]), lambda seen: Commit() if seen.results else first
            )
        return store.apply([put("key")]) if kind == "write" else store.add_prefix_fence("key", version(1))

    pair.standby.kill()
    for _ in range(2):
        async with open_store(at(settings, pair.primary.address)) as store:
            await store.now_ms()
            await times_out(call(store))
        pair.primary.kill()
        pair.primary.start()
    table = "kvcore_fences" if kind == "fence" else "kvcore_entries"
    assert await query(at(settings, pair.primary.address), f"SELECT count(*) FROM {table}") == [(1,)]  # noqa: S608 - constants


async def test_a_commit_whose_wait_for_the_standby_is_cancelled_is_not_acknowledged(
    pair: ReplicatedPostgres, settings: PostgresSettings
) -> None:
    """PostgreSQL reports success then."""
    direct = at(settings, pair.primary.address)
    async with open_store(direct) as store:
        await store.ping()
        pair.standby.kill()
        call = asyncio.create_task(store.transact(locking("key"), lambda _: Commit([put("key")])))
        cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        await eventually(partial(query, direct, cancel), what="the commit waits")
        with pytest.raises(UnavailableError) as caught:
            await call
        assert caught.value.outcome == "unknown"


def test_only_a_new_acceptance_leads_to_another_store() -> None:
    """A wrong address may lead to a database that was accepted long ago."""
    tracker, own = IdentityTracker(), StoreIdentity("a" * 12)
    for identity in (own, StoreIdentity("b" * 12, timeline=9), StoreIdentity("b" * 12, accepted_at_ms=1)):
        tracker.observe(identity)
        assert tracker.newest == own
    tracker.observe(accepted := StoreIdentity("b" * 12, time.time_ns() // 1_000_000))
    assert tracker.newest == accepted


@pytest.mark.parametrize("has_pooler", [False, True])
async def test_a_timeout_ends_the_statement_on_the_server(
    test_db: CockroachSettings, database: Database, has_pooler: bool
) -> None:
    """The lock that it waits for is still held."""

    async def nothing_waits() -> bool:
        return not await query(test_db, WAITING)

    with required(partial(PgBouncer, database)) as pooler:
        async with (
            open_store(replace(test_db, hosts=tuple(pooler.hosts)) if has_pooler else test_db) as store,
            await connect(test_db, test_db.hosts[0]) as holder,
        ):
            await store.ping()
            await holder.execute("BEGIN; LOCK kvcore_entries")
            calls = store.get(["key"]), store.apply([put("key")]), store.transact(locking("key"), lambda _: Commit())
            await asyncio.gather(*map(times_out, calls))
            await eventually(nothing_waits, timeout_s=3, what="the end of the statements")
    assert await list_keys(test_db) == []


async def test_a_call_that_gives_up_early_leaves_its_connection_usable(test_db: CockroachSettings) -> None:
    """A call may get a new connection just before its deadline. Its transaction is rolled back."""
    async with (
        open_store(replace(test_db, max_connections=1, connect_timeout_s=40.0)) as store,
        await connect(test_db, test_db.hosts[0]) as holder,
    ):
        await store.transact(locking("key"), lambda _: Commit())
        await holder.execute("BEGIN; LOCK kvcore_entries")
        call = asyncio.create_task(store.transact(locking("key"), lambda _: Commit([put("key")])))
        ((pid,),) = await eventually(partial(query, test_db, WAITING), what="the call waits")
        call.cancel()
        await asyncio.wait([call])
        await holder.execute("COMMIT")
        assert await store.get(["key"]) == [None]
        assert await query(test_db, f"SELECT state FROM pg_stat_activity WHERE pid = {pid}") == [("idle",)]  # noqa: S608 - a number


async def test_open_connections_notice_an_acceptance(test_db: CockroachSettings) -> None:
    """The cache must start empty after a restore in place."""
    tracker, accepted = IdentityTracker(), IdentityTracker()
    async with open_store(test_db, tracker) as store:
        await store.ping()
        await servers.accept(test_db, accepted)
        await store.ping()
        assert tracker.newest == accepted.newest
        await store.apply([put("key")])
