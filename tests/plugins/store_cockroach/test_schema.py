"""The schema: how it is created and updated, and which schemas are refused."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from psycopg.rows import TupleRow

from deploy.servers import Database
from kvcore.backends import RecordId
from kvcore.errors import UnavailableError
from kvcore.model import ApplyStatus, Entry, version_at
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import Server, connect
from kvcore_store_cockroach.schema import migrate, migrations
from kvcore_store_cockroach.sql import statement
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import assert_unavailable, put

Execute = Callable[[str], Awaitable[None]]

COLUMNS = """
SELECT table_name, column_name, data_type, is_nullable, column_default, collation_name
FROM information_schema.columns WHERE table_schema = 'public' AND table_name <> 'kvcore_partitions' ORDER BY table_name, ordinal_position
"""
INDEXES = """
SELECT indexname, split_part(indexdef, ' USING ', 2) FROM pg_indexes
WHERE schemaname = 'public' AND tablename <> 'kvcore_partitions' ORDER BY 1, 2
"""
OLD_TRIGGERS = """
CREATE FUNCTION kvcore_log_changes() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END';
CREATE TRIGGER kvcore_log_inserts AFTER INSERT ON kvcore_entries EXECUTE FUNCTION kvcore_log_changes();
CREATE TRIGGER kvcore_log_updates AFTER UPDATE ON kvcore_entries EXECUTE FUNCTION kvcore_log_changes();
INSERT INTO kvcore_migrations (name) VALUES ('0006_triggers');
"""
KEYS = """
SELECT table_name, column_name FROM information_schema.key_column_usage
WHERE table_schema = 'public' AND table_name <> 'kvcore_partitions' ORDER BY table_name
"""


@pytest.mark.slow
async def test_the_migrations_produce_the_documented_schema(
    database: Database, test_db: CockroachSettings, make_settings: Callable[[str], CockroachSettings]
) -> None:
    """A new database has the schema that `schema.sql` documents, with keys that sort by their bytes."""

    async def describe(settings: CockroachSettings, *statements: str) -> list[TupleRow]:
        async with await connect(settings, settings.hosts[0]) as connection:
            for sql in statements:
                await connection.execute(sql.encode())
            return [
                row for query in (COLUMNS, KEYS, INDEXES) for row in await (await connection.execute(query)).fetchall()
            ]

    documented = statement("schema", {"cockroachdb": "CockroachDB", "postgresql": "PostgreSQL"}[database.kind]).split(
        ";\n"
    )[:-1]
    assert await describe(test_db) == await describe(make_settings(database.create_database()), *documented)


async def test_migrations_for_cockroachdb_can_run_twice(empty_db: CockroachSettings) -> None:
    """A run may have ended before it recorded its migration."""
    async with await connect(empty_db, empty_db.hosts[0]) as connection:
        is_postgresql = connection.server.kind == "PostgreSQL"
        await connection.execute(
            "CREATE DOMAIN string AS text" if is_postgresql else "SET disallow_full_table_scans = off"
        )
        for script in migrations(Server("CockroachDB", (21, 2))).values():
            await connection.execute(script)
            await connection.execute(script)


def test_keys_sort_by_their_bytes() -> None:
    """This holds on both kinds of server."""
    for server, text in ((Server("PostgreSQL", (15,)), 'TEXT COLLATE "C"'), (Server("CockroachDB", (21, 2)), "STRING")):
        scripts = migrations(server)
        assert f"key {text} PRIMARY KEY" in scripts["0002_kv"]


@pytest.mark.slow
async def test_a_waiting_store_works_after_concurrent_migrations(empty_db: CockroachSettings) -> None:
    """A store without a schema names the command to run; of several runs at once, one applies each migration."""
    async with open_store(empty_db) as store:
        await assert_unavailable(store, "kvctl store migrate")
        runs = await asyncio.gather(*(migrate(empty_db) for _ in range(6)))
        names = [name for run in runs for name in run]
        assert len(names) == len(set(names)) >= 3
        assert list(await migrate(empty_db)) == []
        assert [result.status for result in await store.apply([put("key")])] == [ApplyStatus.APPLIED]


@pytest.mark.slow
async def test_an_older_schema_is_updated_and_keeps_its_data(empty_db: CockroachSettings) -> None:
    """It is refused until it was migrated; then its rows are read and purged, and its log has another epoch."""
    entries = {
        "live": Entry(version_at(5), b"value"),
        "deleted": Entry(version_at(0xABCDEF01234)),
        "expired": Entry(version_at(5), b"value", expires_at_ms=6),
    }
    async with await connect(empty_db, empty_db.hosts[0]) as old:
        for name, script in migrations(old.server).items():
            if name < "0008":
                await old.execute(script)
                await old.run("record_migration", {"name": name})
        for key, entry in entries.items():
            await old.execute(
                "INSERT INTO kvcore_entries VALUES (%s, %s, %s, %s, %s)",
                (key, entry.version, entry.value, entry.media_type, entry.expires_at_ms),
            )
        await old.execute("INSERT INTO kvcore_changes VALUES (1, 1, 4, '{live}', '{NULL}')")
        if old.server.kind == "CockroachDB":
            await old.execute("UPDATE kvcore_partitions SET last_id = 1 WHERE lane = 0")
        else:
            await old.execute(OLD_TRIGGERS)
        ((epoch,),) = await (await old.execute("SELECT 'changes'::regclass::oid::int8")).fetchall()
    async with open_store(empty_db) as store:
        await assert_unavailable(store, "kvctl store migrate")
        await migrate(empty_db)
        assert await store.get(list(entries)) == list(entries.values())
        assert (await store.log_watermarks()).epoch != epoch
        assert await store.log_records([RecordId(0, 1)]) == [None]
        await store.purge(entries["deleted"].version, 10)
        assert await store.get(list(entries)) == [entries["live"], entries["deleted"], None]
        await store.purge(version_at(0xABCDEF01235), 10)
        assert await store.get(list(entries)) == [entries["live"], None, None]


@pytest.mark.slow
async def test_a_later_schema_is_refused(test_db: CockroachSettings, execute: Execute) -> None:
    """The store and the migration both say what to do."""
    await execute("INSERT INTO kvcore_migrations (name) VALUES ('9999_future')")
    async with open_store(test_db) as store:
        await assert_unavailable(store, "9999_future: update")
    with pytest.raises(UnavailableError, match="9999_future: update"):
        await migrate(test_db)
