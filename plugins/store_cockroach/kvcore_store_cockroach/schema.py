"""The schema of the database: how it is created, updated and checked.

A migration is one transaction that may run twice. CockroachDB and PostgreSQL have no lock in common that would keep two runs apart, and
CockroachDB changes a schema in the background, outside of transactions.

A version of kvcore works with exactly one schema, and refuses older and newer ones.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from functools import cache
from importlib import resources
from typing import Final, LiteralString

import psycopg

from kvcore.errors import UnavailableError
from kvcore_store_cockroach import sql
from kvcore_store_cockroach.connection import Connection, Server, connect_to_any
from kvcore_store_cockroach.errors import explain
from kvcore_store_cockroach.settings import CockroachSettings

__all__ = ("check", "migrate", "migrations")

_TEXT: Final[dict[str, LiteralString]] = {"CockroachDB": "STRING", "PostgreSQL": 'TEXT COLLATE "C"'}
"""Text that sorts by its bytes. It replaces `{text}` in a migration."""
_ATTEMPTS: Final = 20


@cache
def migrations(server: Server) -> dict[str, LiteralString]:
    """Return the migrations for a server by name, in their order."""
    scripts = {
        file.name.removesuffix(".sql"): file.read_text(encoding="utf-8").replace("{text}", _TEXT[server.kind])
        for folder in ("migrations", f"migrations/{server.kind.lower()}")
        for file in resources.files(sql).joinpath(folder).iterdir()
        if file.name.endswith(".sql")
    }
    return dict(sorted(scripts.items()))


async def check(connection: Connection) -> None:
    """Check that this version can use the schema.

    Raises:
        psycopg.Error: A migration is missing, or a later version has changed the schema.
    """
    names = await _applied(connection)
    known = migrations(connection.server)
    if missing := known.keys() - names:
        raise psycopg.errors.UndefinedTable(f"the schema lacks {', '.join(sorted(missing))}: run `kvctl store migrate`")
    if later := [name for name in names if name > max(known)]:
        raise psycopg.errors.InvalidTableDefinition(f"the schema has {max(later)}: update kvcore-store-cockroach")


async def _applied(connection: Connection) -> set[str]:
    """Return the names of the migrations that the database has."""
    try:
        cursor = await connection.execute(sql.statement("applied"))
        return {name for (name,) in await cursor.fetchall()}
    except psycopg.errors.UndefinedTable:
        return set()


async def migrate(settings: CockroachSettings) -> Sequence[str]:
    """Apply the missing migrations, and return the names of those that this run has applied. Several runs at once are safe.

    Raises:
        UnavailableError: No server works, a migration failed, or the schema needs a later version of this plugin.
    """
    connection = await connect_to_any(settings, settings.hosts)
    done = []
    try:
        await connection.execute("SET statement_timeout = 0")  # it takes long to change a large table
        if connection.server.kind == "CockroachDB":
            await connection.execute("SET disallow_full_table_scans = off")
        names = await _applied(connection)
        for name, script in migrations(connection.server).items():
            if name not in names:
                await _apply(connection, script)
                if await connection.run("record", {"name": name}):  # no row: another run has recorded it
                    done.append(name)
        await check(connection)
    except psycopg.Error as error:
        raise UnavailableError(f"the migration failed: {explain(error)}") from error
    finally:
        await connection.close()
    return done


async def _apply(connection: Connection, script: LiteralString) -> None:
    """Run a migration. If it fails, another run may be applying it at the same time: then it succeeds when it is tried again."""
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            await connection.execute(script)
        except psycopg.Error:
            if attempt == _ATTEMPTS or connection.closed:
                raise
            await asyncio.sleep(random.uniform(0.01, 0.1))  # noqa: S311 - no secret
        else:
            return
