"""How the server finds the rows of a statement."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import resources
from typing import Any

import pytest
from psycopg.types.numeric import Int8

from deploy.servers import Database
from kvcore_store_cockroach import CockroachSettings, sql
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.sql import Blobs, Integers, Texts

TYPES: dict[str, Any] = {
    "text": "a",
    "bytea": b"a",
    "int8": Int8(1),
    "bool": True,
    "text[]": Texts(["a"]),
    "bytea[]": Blobs([b"a"]),
    "int8[]": Integers([1]),
}
OWN_TABLES = ("kv", "answered", "changes", "kvcore_migrations")
STATEMENTS = sorted(
    file.name.removesuffix(".sql")
    for file in resources.files(sql).iterdir()
    if file.name.endswith(".sql") and file.name != "schema.sql"
)


def parts(plan: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Return all parts of a plan."""
    yield plan
    for part in plan.get("Plans", []):
        yield from parts(part)


@pytest.mark.parametrize("name", [*STATEMENTS, "log_ends"])
async def test_no_statement_reads_a_whole_table(database: Database, migrated: CockroachSettings, name: str) -> None:
    """Each looks up keys in an index, however large the table is, and a listing needs no sorting. CockroachDB refuses any other."""
    text = sql.statement(name, "CockroachDB" if database.kind == "cockroachdb" else "PostgreSQL")
    parameters = {found[1]: TYPES[found[2]] for found in re.finditer(r"%\((\w+)\)b::([a-z0-9]+(?:\[\])?)", text)}
    async with await connect(migrated, migrated.hosts[0]) as connection:
        if connection.server.kind == "CockroachDB":
            cursor = await connection.execute(f"EXPLAIN {text}".encode(), parameters)
            assert "sort" not in str(await cursor.fetchall()) or not name.startswith("scan")
            return
        await connection.execute("SET enable_seqscan = off")
        await connection.execute("SET enable_bitmapscan = off")
        cursor = await connection.execute(f"EXPLAIN (FORMAT JSON) {text}".encode(), parameters)
        ((found,),) = await cursor.fetchall()
    for part in parts(found[0]["Plan"]):
        if part.get("Relation Name") in OWN_TABLES and part["Node Type"] != "ModifyTable":
            assert "Index Cond" in part
        assert part["Node Type"] != "Sort" or not name.startswith("scan")
