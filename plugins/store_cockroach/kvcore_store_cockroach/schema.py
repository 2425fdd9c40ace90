"""The schema of the database: how it is created, updated and checked.

A migration is one transaction that may run twice. CockroachDB and PostgreSQL have no lock in common that would keep two runs apart, and
CockroachDB changes a schema in the background, outside of transactions.

During an update, nodes of two versions share the schema. So a migration only adds; a later release removes what no version
uses any more. If older versions cannot work with the result, the name of the migration ends with `_breaking`.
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

__all__ = ("START_FEED", "check", "migrate", "migrations", "start_feed")

_TEXT: Final[dict[str, LiteralString]] = {"CockroachDB": "STRING", "PostgreSQL": 'TEXT COLLATE "C"'}
"""Text that sorts by its bytes. It replaces `{text}` in a migration."""
_ATTEMPTS: Final = 20
_FEED: Final = "0005_feed_breaking"
"""CockroachDB only. Once this name is recorded, versions that do not write the change log refuse to connect: it sorts
after their last migration, and before ours. log_ends.sql looks for it."""
START_FEED: Final = "update all nodes and workers, then run `kvctl cockroach start-feed`"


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
        psycopg.Error: A migration is missing, or a later version has changed the schema too much.
    """
    names = await _applied(connection)
    known = migrations(connection.server)
    if missing := known.keys() - names:
        raise psycopg.errors.UndefinedTable(f"the schema lacks {', '.join(sorted(missing))}: run `kvctl store migrate`")
    if later := [name for name in names if name > max(known) and name.endswith("_breaking")]:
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
        if connection.server.kind == "CockroachDB" and "0002_kv" not in names:  # a new database has no older writers
            await connection.run("record", {"name": _FEED})
        await check(connection)
    except psycopg.Error as error:
        raise UnavailableError(f"the migration failed: {explain(error)}") from error
    finally:
        await connection.close()
    return done


async def start_feed(settings: CockroachSettings, *, force: bool = False) -> None:
    """Declare that all writers log their changes, and lock out older versions. PostgreSQL does not need this.

    Raises:
        UnavailableError: No server works, the schema is not migrated, or an older version is connected and `force` is False.
    """
    async with await connect_to_any(settings, settings.hosts, check) as connection:
        if connection.server.kind != "CockroachDB":
            return
        try:
            if not force and (old := await connection.run("old_sessions")):
                hosts = ", ".join(sorted({address.rpartition(":")[0] for (address,) in old}))
                raise UnavailableError(
                    f"older nodes or workers are connected from {hosts}: update them, or add --force if they use another database"
                )
            await connection.run("record", {"name": _FEED})
        except psycopg.Error as error:
            raise UnavailableError(f"cannot start the change feed: {explain(error)}") from error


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
