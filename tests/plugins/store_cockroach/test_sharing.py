"""A database that other programs use too, with the defaults and limits of its administrator."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from kvcore.errors import UnavailableError
from kvcore.model import ApplyStatus
from kvcore.testing import eventually
from kvcore_store_cockroach import CockroachSettings, schema
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import calls, postgresql_only, put, query

pytestmark = [postgresql_only, pytest.mark.slow]

Execute = Callable[[str], Awaitable[None]]
OBJECTS = """
SELECT relname, xmin::text FROM pg_class WHERE relnamespace = 'public'::regnamespace
UNION SELECT proname, xmin::text FROM pg_proc WHERE pronamespace = 'public'::regnamespace
ORDER BY 1
"""
NAMES = """
SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace
UNION SELECT proname FROM pg_proc WHERE pronamespace = 'public'::regnamespace
UNION SELECT conname FROM pg_constraint WHERE connamespace = 'public'::regnamespace
UNION SELECT tgname FROM pg_trigger
"""
SIMILAR = "kvcore_entries (key text PRIMARY KEY, version text, value bytea, media_type text, expires_at_ms int8)"
PARTIAL_MIGRATION = """
CREATE TABLE kvcore_migrations (
    name text PRIMARY KEY, oldest_version text, applied_at timestamptz, pinged_at timestamptz
)
"""
FOREIGN = {
    "table": "CREATE TABLE kvcore_entries (key text PRIMARY KEY, value text)",
    "similar table": f"CREATE TABLE {SIMILAR}",
    "after an interruption": f"{PARTIAL_MIGRATION}; CREATE TABLE {SIMILAR}",
    "other columns": f"{PARTIAL_MIGRATION}; CREATE TABLE kvcore_entries (key text, value text, version text)",
    "migrations": "CREATE TABLE kvcore_migrations (name text PRIMARY KEY)",
    "view": "CREATE VIEW kvcore_changes AS SELECT 1 AS deletions",
    "type": "CREATE TYPE kvcore_results AS ENUM ('yes')",
    "index": "CREATE TABLE polls (at int); CREATE INDEX kvcore_results_expiring ON polls (at)",
    "function": "CREATE FUNCTION kvcore_log_changes() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'",
}


@pytest.mark.parametrize("foreign", FOREIGN)
async def test_foreign_objects_are_left_alone(empty_db: CockroachSettings, execute: Execute, foreign: str) -> None:
    """The migration changes nothing, and works with the schema that it suggests."""
    await execute(FOREIGN[foreign])
    before = await query(empty_db, OBJECTS)
    with pytest.raises(UnavailableError, match=r"store\.cockroach\.schema"):
        await migrate(empty_db)
    separate = replace(empty_db, schema="My-data")
    await asyncio.gather(migrate(separate), migrate(separate))
    async with open_store(separate) as store:
        for call in calls(store):
            await call()
    assert await query(empty_db, OBJECTS) == before


async def test_all_names_begin_with_kvcore(empty_db: CockroachSettings, execute: Execute) -> None:
    """So kvcore works beside tables with common names, and leaves them alone."""
    await execute("CREATE TABLE kv (key text PRIMARY KEY, value text); CREATE TABLE changes (id serial)")
    objects, names = await query(empty_db, OBJECTS), await query(empty_db, NAMES)
    await migrate(empty_db)
    async with open_store(empty_db) as store:
        for call in calls(store):
            await call()
    assert set(objects) < set(await query(empty_db, OBJECTS))
    assert await query(empty_db, "SELECT * FROM kv") == []
    assert {name.partition("_")[0] for (name,) in set(await query(empty_db, NAMES)) - set(names)} == {"kvcore"}


async def test_new_tables_hide_no_foreign_table(empty_db: CockroachSettings, execute: Execute) -> None:
    """A schema with the name of the user comes first in the search path of its other programs."""
    await execute(FOREIGN["table"])
    with pytest.raises(UnavailableError, match=r"hide public\.kvcore_entries"):
        await migrate(replace(empty_db, schema=empty_db.username))


async def test_an_interrupted_migration_leaves_nothing(
    empty_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next run starts from the beginning."""
    original = schema.migrations
    with monkeypatch.context() as patch:
        patch.setattr(
            schema,
            "migrations",
            lambda server: original(server) | {"9": "SELECT pg_terminate_backend(pg_backend_pid())"},
        )
        with pytest.raises(UnavailableError, match="57P01"):
            await migrate(empty_db)
    assert await query(empty_db, OBJECTS) == []
    assert await migrate(empty_db)


async def test_the_search_path_does_not_redirect_the_store(test_db: CockroachSettings, execute: Execute) -> None:
    """A foreign table in front is ignored, and tables outside the path are not created again."""
    await execute(f"CREATE SCHEMA app; CREATE TABLE app.{SIMILAR}")
    await execute(f"ALTER DATABASE {test_db.database} SET search_path = app, public")
    async with open_store(test_db) as store:
        await store.apply([put("key")])
    assert await query(test_db, "SELECT key FROM public.kvcore_entries") == [("key",)]
    await execute(f"DROP TABLE app.kvcore_entries; ALTER DATABASE {test_db.database} SET search_path = app")
    with pytest.raises(UnavailableError, match='schema to "public"'):
        await migrate(test_db)


async def test_calls_wait_at_the_connection_limit(unprivileged: CockroachSettings, execute: Execute) -> None:
    """They wait for the first connection, and then share it."""
    await execute(f"ALTER ROLE {unprivileged.username} CONNECTION LIMIT 4")
    others = [await connect(unprivileged, unprivileged.hosts[0]) for _ in range(4)]
    try:
        async with open_store(unprivileged) as store:
            writes = asyncio.gather(*(store.apply([put(str(number))]) for number in range(300)))
            await asyncio.wait([writes], timeout=0.5)
            await others[0].close()
            assert {result.status for (result,) in await writes} == {ApplyStatus.APPLIED}
            assert store.pool().open == 1
            assert store.pool().limit == 2
    finally:
        for connection in others:
            await connection.close()


@pytest.mark.parametrize("is_noticed", [True, False], ids=["before sending", "while sending"])
async def test_a_result_is_certain_after_an_idle_connection_was_closed(
    test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch, is_noticed: bool
) -> None:
    """The outcome would be unknown if the statement might have run."""

    async def was_dropped() -> bool:
        return connection.was_dropped

    async with open_store(replace(test_db, max_connections=1)) as store:
        await store.apply([put("key", 2)])
        (connection,) = store._database._connections
        if is_noticed:
            await query(test_db, f"SELECT pg_terminate_backend({connection.info.backend_pid})")
        else:
            await connection.execute("SET idle_session_timeout = 100")
        await eventually(was_dropped)
        if not is_noticed:
            monkeypatch.setattr(Connection, "was_dropped", False)
        assert [result.status for result in await store.apply([put("key", 1)])] == [ApplyStatus.SUPERSEDED]
