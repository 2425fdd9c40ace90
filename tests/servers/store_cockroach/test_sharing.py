"""A database that other programs use too, with the defaults and limits of its administrator."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from kvcore.errors import UnavailableError
from kvcore.model import Verdict
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore_store_cockroach import CockroachSettings, schema
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.store import open_cockroach
from tests.servers.store_cockroach.calls import calls, postgresql_only, put, query

pytestmark = [postgresql_only, pytest.mark.slow]

Execute = Callable[[str], Awaitable[None]]
OBJECTS = """
SELECT relname, xmin::text FROM pg_class WHERE relnamespace = 'public'::regnamespace
UNION SELECT proname, xmin::text FROM pg_proc WHERE pronamespace = 'public'::regnamespace
ORDER BY 1
"""
SIMILAR = "kv (key text PRIMARY KEY, version text, value bytea, media_type text, expires_at_ms int8)"
BEGUN = """
CREATE TABLE kvcore_migrations (name text PRIMARY KEY, applied_at timestamptz, pinged_at timestamptz);
INSERT INTO kvcore_migrations VALUES ('0001_migrations')
"""
FOREIGN = {
    "table": "CREATE TABLE kv (key text PRIMARY KEY, value text)",
    "similar table": f"CREATE TABLE {SIMILAR}",
    "after an interruption": f"{BEGUN}; CREATE TABLE {SIMILAR}",
    "adopted earlier": f"{BEGUN}, ('0002_kv'); CREATE TABLE kv (key text, value text, version text)",
    "migrations": "CREATE TABLE kvcore_migrations (name text PRIMARY KEY)",
    "view": "CREATE VIEW changes AS SELECT 1 AS deletions",
    "type": "CREATE TYPE answered AS ENUM ('yes')",
    "index": "CREATE TABLE polls (at int); CREATE INDEX answered_at ON polls (at)",
    "function": "CREATE FUNCTION kvcore_log_changes() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'",
}


@pytest.mark.parametrize("foreign", FOREIGN)
async def test_foreign_objects_are_left_alone(empty: CockroachSettings, execute: Execute, foreign: str) -> None:
    """The migration changes nothing, and works with the schema that it suggests."""
    await execute(FOREIGN[foreign])
    before = await query(empty, OBJECTS)
    with pytest.raises(UnavailableError, match=r"store\.cockroach\.schema"):
        await migrate(empty)
    separate = replace(empty, schema="My-data")
    await asyncio.gather(migrate(separate), migrate(separate))
    async with open_cockroach(separate) as store:
        for call in calls(store):
            await call()
    assert await query(empty, OBJECTS) == before


async def test_new_tables_hide_no_foreign_table(empty: CockroachSettings, execute: Execute) -> None:
    """A schema with the name of the user comes first in the search path of its other programs."""
    await execute(FOREIGN["table"])
    with pytest.raises(UnavailableError, match=r"hide public\.kv"):
        await migrate(replace(empty, schema=empty.username))


async def test_an_interrupted_migration_leaves_nothing(
    empty: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next run starts from the beginning."""
    known = schema.migrations
    with monkeypatch.context() as patch:
        patch.setattr(
            schema, "migrations", lambda server: known(server) | {"9": "SELECT pg_terminate_backend(pg_backend_pid())"}
        )
        with pytest.raises(UnavailableError, match="57P01"):
            await migrate(empty)
    assert await query(empty, OBJECTS) == []
    assert await migrate(empty)


async def test_the_search_path_does_not_redirect_the_store(own: CockroachSettings, execute: Execute) -> None:
    """A foreign table in front is ignored, and tables outside the path are not created again."""
    await execute(f"CREATE SCHEMA app; CREATE TABLE app.{SIMILAR}")
    await execute(f"ALTER DATABASE {own.database} SET search_path = app, public")
    async with open_cockroach(own) as store:
        await store.apply([put("key")])
    assert await query(own, "SELECT key FROM public.kv") == [("key",)]
    await execute(f"DROP TABLE app.kv; ALTER DATABASE {own.database} SET search_path = app")
    with pytest.raises(UnavailableError, match='schema to "public"'):
        await migrate(own)


async def test_calls_wait_at_the_connection_limit(ordinary: CockroachSettings, execute: Execute) -> None:
    """They wait for the first connection, and then share it."""
    await execute(f"ALTER ROLE {ordinary.username} CONNECTION LIMIT 4")
    others = [await connect(ordinary, ordinary.hosts[0]) for _ in range(4)]
    try:
        async with open_cockroach(ordinary) as store:
            writes = asyncio.gather(*(store.apply([put(str(number))]) for number in range(300)))
            await asyncio.wait([writes], timeout=0.5)
            await others[0].close()
            assert {outcome.verdict for (outcome,) in await writes} == {Verdict.APPLIED}
            assert (store.pool().open, store.pool().limit) == (1, 2)
    finally:
        for connection in others:
            await connection.close()


@pytest.mark.parametrize("is_noticed", [True, False], ids=["before sending", "while sending"])
async def test_a_conflict_is_certain_after_an_idle_connection_was_closed(
    own: CockroachSettings, monkeypatch: pytest.MonkeyPatch, is_noticed: bool
) -> None:
    """The outcome would be unknown if the statement might have run."""

    async def was_dropped() -> bool:
        return connection.was_dropped

    async with open_cockroach(replace(own, connections=1)) as store:
        await store.apply([put("key", 2)])
        (connection,) = store._database._connections
        if is_noticed:
            await query(own, f"SELECT pg_terminate_backend({connection.info.backend_pid})")
        else:
            await connection.execute("SET idle_session_timeout = 100")
        await eventually(was_dropped)
        if not is_noticed:
            monkeypatch.setattr(Connection, "was_dropped", False)
        assert [outcome.verdict for outcome in await store.apply([put("key", 3, version(1))])] == [Verdict.CONFLICT]
