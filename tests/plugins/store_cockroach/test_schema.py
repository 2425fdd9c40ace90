"""The schema: how it is created and updated, and which schemas are refused."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from msgspec.structs import replace

from deploy.servers import PostgresServer
from kvcore import __version__
from kvcore.errors import NotReadyError, UnavailableError
from kvcore.model import ApplyStatus
from kvcore.testing import eventually
from kvcore_store_cockroach import CockroachSettings, schema
from kvcore_store_cockroach.connection import Server, connect
from kvcore_store_cockroach.schema import migrate, migrations
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import assert_unavailable, calls, postgresql_only, put, query
from tests.support.fixtures import required
from tests.support.kvctl import kvctl

Execute = Callable[[str], Awaitable[None]]


async def test_migrations_for_cockroachdb_can_run_twice(empty_db: CockroachSettings) -> None:
    """A run may have ended before it recorded its migration."""
    async with await connect(empty_db, empty_db.hosts[0]) as connection:
        if connection.server.kind == "PostgreSQL":
            await connection.execute("CREATE DOMAIN string AS text")
        for script in migrations(Server("CockroachDB", (21, 2))).values():
            for statement in schema._split_statements(script) * 2:
                assert ";" not in re.sub("--.*", "", statement)
                await connection.execute(statement)


def test_keys_sort_by_their_bytes() -> None:
    """This holds on both kinds of server."""
    for server, text in ((Server("PostgreSQL", (15,)), 'TEXT COLLATE "C"'), (Server("CockroachDB", (21, 2)), "STRING")):
        scripts = migrations(server)
        assert f"key {text} CONSTRAINT kvcore_entries_pkey PRIMARY KEY" in scripts["0001_initial"]


@pytest.mark.slow
async def test_a_waiting_store_works_after_concurrent_migrations(empty_db: CockroachSettings) -> None:
    """A store without a schema names the command to run; of several runs at once, one applies each migration."""
    async with await connect(empty_db, empty_db.hosts[0]) as connection:
        server = connection.server

    async with open_store(empty_db) as store:
        await assert_unavailable(store, "kvctl store migrate")
        runs = await asyncio.gather(*(migrate(empty_db) for _ in range(6)))
        names = [name for run in runs for name in run]
        assert sorted(names) == list(migrations(server))
        assert list(await migrate(empty_db)) == []
        assert [result.status for result in await store.apply([put("key")])] == [ApplyStatus.APPLIED]


@pytest.mark.slow
async def test_a_later_migration_is_applied_and_keeps_the_data(
    test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database is refused until it was migrated."""
    async with open_store(test_db) as store:
        await store.apply([put("key")])
    later = {"0002_later": "CREATE TABLE kvcore_later (id INT8 PRIMARY KEY);\n"}
    monkeypatch.setattr(schema, "migrations", lambda server: migrations(server) | later)
    async with open_store(test_db) as store:
        await assert_unavailable(store, "lacks 0002_later: run `kvctl store migrate`")
        assert await migrate(test_db) == ["0002_later"]
        assert await store.get(["key"]) == [put("key").entry]


async def test_a_later_schema_is_refused(test_db: CockroachSettings, execute: Execute) -> None:
    """The store and the migration both say what to do."""
    await execute("INSERT INTO kvcore_migrations (name) VALUES ('9999_future')")
    async with open_store(test_db) as store:
        await assert_unavailable(store, "9999_future: update")
    with pytest.raises(UnavailableError, match="9999_future: update"):
        await migrate(test_db)


@pytest.mark.slow
@pytest.mark.parametrize(("oldest", "is_usable"), [("0.0.9", True), (__version__, True), ("0.10.0", False)])
async def test_a_later_schema_says_which_versions_may_use_it(
    test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch, oldest: str, is_usable: bool
) -> None:
    """So a release keeps running while the next one is installed."""
    later = {"0002_later": f"-- oldest version: {oldest}\nALTER TABLE kvcore_entries ADD COLUMN later TEXT;\n"}
    with monkeypatch.context() as patch:
        patch.setattr(schema, "migrations", lambda server: migrations(server) | later)
        patch.setattr("kvcore.__version__", "0.10.0")
        await migrate(test_db)
    async with open_store(test_db) as store:
        if is_usable:
            assert await migrate(test_db) == []
            for call in calls(store):
                await call()
        else:
            await assert_unavailable(store, "update kvcore to 0.10.0")


@pytest.mark.slow
@postgresql_only
async def test_a_migration_that_waits_for_a_lock_lets_requests_pass(
    test_db: CockroachSettings, store: PgwireStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup holds such a lock for hours."""
    later = {"0002_later": "ALTER TABLE kvcore_entries ADD COLUMN later TEXT;\n"}
    await store.ping()
    async with await connect(test_db, test_db.hosts[0]) as backup:
        await backup.execute("BEGIN; LOCK kvcore_entries IN ACCESS SHARE MODE")
        monkeypatch.setattr(schema, "migrations", lambda server: migrations(server) | later)
        migration = asyncio.create_task(migrate(test_db))
        await eventually(partial(query, test_db, "SELECT 1 FROM pg_locks WHERE NOT granted"), what="it waits")
        async with asyncio.timeout(5):
            await store.apply([put("key")])
    assert await migration == ["0002_later"]


@postgresql_only
@pytest.mark.slow
@pytest.mark.servers
def test_kvctl_waits_for_a_database_that_is_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    """The server starts only after kvctl has said why it waits."""
    with required(PostgresServer) as server:
        url, process = server.url(), server.primary
        process.kill()

        def start_when_kvctl_waits(message: str) -> None:
            if message.startswith("trying again"):
                process.start()

        monkeypatch.setattr("kvcore.cli._store.print_message", start_when_kvctl_waits)
        result = kvctl("store", "migrate", f"--store={url}")
    assert "applied 0001_initial" in result.output


def test_kvctl_gives_up_after_its_timeout() -> None:
    """The error has the last reason and the remedy."""
    result = kvctl("store", "migrate", "--store=postgres://127.0.0.1:1/kvcore", "--timeout=0")
    assert result.exit_code != 0
    assert re.search("not ready within 0 s.* raise --timeout.* refused", result.output)


@pytest.mark.parametrize("setting", ["database", "username"])
async def test_a_migration_does_not_wait_after_a_refused_login(shared_db: CockroachSettings, setting: str) -> None:
    """Waiting would not correct the setting."""
    with pytest.raises(UnavailableError, match="unknown") as caught:
        await migrate(replace(shared_db, **{setting: "unknown"}))
    assert not isinstance(caught.value, NotReadyError)


@postgresql_only
@pytest.mark.parametrize(("table", "column"), [("entries", "long_key"), ("results", "result"), ("changes", "versions")])
async def test_a_changed_table_is_not_called_up_to_date(
    test_db: CockroachSettings, store: PgwireStore, execute: Execute, table: str, column: str
) -> None:
    """The process does not become ready, and no message advises a migration, which would change nothing."""
    await execute(f"ALTER TABLE kvcore_{table} DROP COLUMN {column}")
    for call in (store.ping, partial(migrate, test_db)):
        with pytest.raises(UnavailableError, match=rf"another layout.*{column}"):
            await call()


async def test_a_migration_waits_whatever_the_host_is_called() -> None:
    """A word in the name of a host or socket is not a reason for the failure."""
    with pytest.raises(NotReadyError):
        await migrate(CockroachSettings(hosts=("/missing/permissions-db",)))
