"""The schema: how it is created and updated, and which schemas are refused."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from psycopg.rows import TupleRow

from deploy.servers import Database
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, Entry, Mutation, Verdict
from kvcore.testing.samples import version
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import Server, connect
from kvcore_store_cockroach.schema import migrate, migrations
from kvcore_store_cockroach.sql import statement
from kvcore_store_cockroach.store import open_cockroach
from tests.servers.store_cockroach.calls import put, refuses

Execute = Callable[[str], Awaitable[None]]

COLUMNS = """
SELECT table_name, column_name, ordinal_position, data_type, is_nullable, column_default, collation_name
FROM information_schema.columns WHERE table_schema = 'public' AND table_name <> 'change_lanes' ORDER BY table_name, ordinal_position
"""
KEYS = """
SELECT table_name, column_name FROM information_schema.key_column_usage
WHERE table_schema = 'public' AND table_name <> 'change_lanes' ORDER BY table_name
"""


@pytest.mark.slow
async def test_the_migrations_produce_the_documented_schema(
    database: Database, own: CockroachSettings, settings_of: Callable[[str], CockroachSettings]
) -> None:
    """A new database has the schema that `schema.sql` documents, with keys that sort by their bytes."""

    async def described(settings: CockroachSettings, *statements: str) -> list[TupleRow]:
        async with await connect(settings, settings.hosts[0]) as connection:
            for one in statements:
                await connection.execute(one.encode())
            return [row for query in (COLUMNS, KEYS) for row in await (await connection.execute(query)).fetchall()]

    text = {"cockroachdb": "STRING", "postgresql": 'TEXT COLLATE "C"'}[database.kind]
    written = statement("schema").replace("{text}", text).split(";\n")[:4]
    assert await described(own) == await described(settings_of(database.create_database()), *written)


async def test_migrations_can_run_twice(own: CockroachSettings, execute: Execute) -> None:
    """A run may have ended before it recorded its migration."""
    await execute("DELETE FROM kvcore_migrations WHERE name > ''")
    assert len(await migrate(own)) >= 5


def test_keys_sort_by_their_bytes() -> None:
    """This holds on both kinds of server."""
    for server, text in ((Server("PostgreSQL", (15,)), 'TEXT COLLATE "C"'), (Server("CockroachDB", (21, 2)), "STRING")):
        known = migrations(server)
        assert f"key {text} PRIMARY KEY" in known["0002_kv"]


@pytest.mark.slow
async def test_a_waiting_store_works_after_concurrent_migrations(empty: CockroachSettings) -> None:
    """A store without a schema names the command to run; of several runs at once, one applies each migration."""
    async with open_cockroach(empty) as store:
        await refuses(store, "kvctl store migrate")
        runs = await asyncio.gather(*(migrate(empty) for _ in range(6)))
        names = [name for run in runs for name in run]
        assert len(names) == len(set(names)) >= 3
        assert list(await migrate(empty)) == []
        assert [outcome.verdict for outcome in await store.apply([put("key")])] == [Verdict.APPLIED]


@pytest.mark.slow
async def test_an_older_schema_is_updated_and_keeps_its_keys(own: CockroachSettings, execute: Execute) -> None:
    """An older schema is refused until it was migrated; then its keys are there, and requests are remembered."""
    async with open_cockroach(own) as store:
        await store.apply([put("key")])
    await execute("DROP TABLE answered")
    await execute("DELETE FROM kvcore_migrations WHERE name >= '0004'")
    create = Mutation("new", Entry(version(2), b"value"), ZERO, bytes(32))
    async with open_cockroach(own) as store:
        await refuses(store, "0004_answered")
        await migrate(own)
        assert list(await store.get(["key"])) == [put("key").entry]
        assert list(await store.apply([create])) == list(await store.apply([create]))


@pytest.mark.slow
async def test_a_later_schema_is_used_unless_it_is_incompatible(own: CockroachSettings, execute: Execute) -> None:
    """During an update older processes use the new schema, unless the name of a migration ends with `_breaking`."""
    await execute("INSERT INTO kvcore_migrations (name) VALUES ('9999_future')")
    async with open_cockroach(own) as store:
        assert [outcome.verdict for outcome in await store.apply([put("key")])] == [Verdict.APPLIED]
    assert await migrate(own) == []
    await execute("INSERT INTO kvcore_migrations (name) VALUES ('9999_future_breaking')")
    async with open_cockroach(own) as store:
        await refuses(store, "9999_future_breaking")
    with pytest.raises(UnavailableError, match="9999_future_breaking"):
        await migrate(own)
