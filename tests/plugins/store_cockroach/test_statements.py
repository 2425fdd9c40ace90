"""How the server finds the rows of a statement."""

import re
from collections.abc import Iterator
from importlib import resources
from typing import Any

import pytest
from psycopg.types.numeric import Int8

from deploy.servers import Database
from kvcore_store_cockroach import CockroachSettings, sql
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.sql import ByteaArray, Int8Array, TextArray
from tests.plugins.store_cockroach.calls import postgresql_only

TYPES: dict[str, Any] = {
    "text": "a",
    "bytea": b"a",
    "bool": False,
    "int8": Int8(1),
    "text[]": TextArray(["a"]),
    "bytea[]": ByteaArray([b"a"]),
    "int8[]": Int8Array([1]),
}
GROWING_TABLES = ("kvcore_entries", "kvcore_results", "kvcore_changes", "kvcore_fences")
STATEMENTS = sorted(
    file.name.removesuffix(".sql") for file in resources.files(sql).iterdir() if file.name.endswith(".sql")
)


def plan_nodes(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Return all parts of a plan."""
    yield plan
    for node in plan.get("Plans", []):
        yield from plan_nodes(node)


@pytest.mark.parametrize("name", [*STATEMENTS, "log_watermarks"])
async def test_no_statement_reads_a_whole_table(database: Database, shared_db: CockroachSettings, name: str) -> None:
    """Each looks up keys in an index, however large the table is, and a listing needs no sorting.

    Listings use the index of live keys, and nothing else does.
    """
    text = sql.statement(name, "CockroachDB" if database.kind == "cockroachdb" else "PostgreSQL")
    parameters = {match[1]: TYPES[match[2]] for match in re.finditer(r"%\((\w+)\)b::([a-z0-9]+(?:\[\])?)", text)}
    async with await connect(shared_db, shared_db.hosts[0]) as connection:
        if connection.server.kind == "CockroachDB":
            cursor = await connection.execute(f"EXPLAIN {text}", parameters)
            assert "sort" not in str(await cursor.fetchall()) or not name.startswith("scan")
            return
        cursor = await connection.execute(f"EXPLAIN (FORMAT JSON) {text}".encode(), parameters)
        ((plans,),) = await cursor.fetchall()
    for node in plan_nodes(plans[0]["Plan"]):
        if node.get("Relation Name") in GROWING_TABLES and node["Node Type"] != "ModifyTable":
            assert "Index Cond" in node
        assert node["Node Type"] != "Sort" or not name.startswith("scan")
    indexes = {node.get("Index Name") for node in plan_nodes(plans[0]["Plan"])}
    assert ("kvcore_entries_live" in indexes) == name.startswith("scan")


@postgresql_only
@pytest.mark.parametrize("name", ["scan_long_keys", "scan_long_keys_reverse"])
async def test_a_listing_of_long_keys_sorts_only_a_part_of_the_index(shared_db: CockroachSettings, name: str) -> None:
    """Both bounds of that part are conditions of the index."""
    parameters = {"lowest": "a", "highest": "b", "start": "", "end": None, "limit": Int8(1)}
    async with await connect(shared_db, shared_db.hosts[0]) as connection:
        cursor = await connection.execute(f"EXPLAIN {sql.statement(name)}".encode(), parameters)
        assert re.search(r"kvcore_entries_live.*Index Cond.* >= .* <= ", str(await cursor.fetchall()))


def test_a_statement_changes_each_table_once() -> None:
    """CockroachDB refuses any other."""
    for name in STATEMENTS:
        tables = re.findall(r"(?:INSERT INTO|UPDATE|DELETE FROM) (\w+)", sql.statement(name, "CockroachDB"))
        assert len(tables) == len(set(tables)), name


FILL = """
INSERT INTO kvcore_entries
SELECT n, 'v', CASE WHEN n % 3 > 0 THEN 'x'::bytea END, '', CASE WHEN n % 3 = 1 THEN n END, CASE WHEN n % 3 = 0 THEN -n END
FROM generate_series(1, 100000) AS n;
INSERT INTO kvcore_results SELECT int4send(n), (1::int8 << 46) + n, '' FROM generate_series(1, 100000) AS n;
INSERT INTO kvcore_fences SELECT n, 'prefix' FROM generate_series(1, 100000) AS n;
"""
BUFFERS = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relnamespace = 'public'::regnamespace"


@postgresql_only
@pytest.mark.slow
@pytest.mark.parametrize(
    "statistics", ["SELECT 1", "VACUUM ANALYZE kvcore_entries, kvcore_results, kvcore_fences"], ids=["new", "empty"]
)
async def test_cached_plans_read_few_pages_of_large_tables(test_db: CockroachSettings, statistics: str) -> None:
    """This holds for plans that were made while the tables were empty, and for those made afterwards."""
    async with await connect(test_db, test_db.hosts[0]) as connection:

        async def buffers(name: str) -> int:
            placeholders = re.findall(r"%\((\w+)\)b::([a-z0-9]+(?:\[\])?)", sql.statement(name))
            async with connection.transaction():
                ((before,),) = await (await connection.execute(BUFFERS)).fetchall()
                await connection.run(name, {parameter: TYPES[kind] for parameter, kind in placeholders})
                ((after,),) = await (await connection.execute(BUFFERS)).fetchall()
            return int(after - before)

        for step in (statistics, FILL, "ANALYZE kvcore_entries, kvcore_results, kvcore_fences"):
            await connection.execute("DELETE FROM kvcore_results WHERE digest = 'a'")  # each round saves it
            await connection.execute(step.encode())
            pages = {name: await buffers(name) for name in STATEMENTS}
            assert {name: count for name, count in pages.items() if count >= 50} == {}
            assert any(pages.values())
