"""The schema of the database: how it is created, updated and checked.

On PostgreSQL, all missing migrations run in one transaction under a lock, and fail if another program has taken one of
their names. So a table belongs to kvcore if and only if its migration is recorded in `kvcore_migrations`.

CockroachDB changes a schema in the background, outside of transactions. So there each statement runs by itself, and
runs a second time if a migration is interrupted and repeated. A table can then exist before its migration is recorded,
and only its columns show whether it belongs to kvcore.

A release of kvcore needs all migrations that it knows. It can also use a schema that has later migrations, unless one
of these has recorded an `oldest_version` above this release.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib import resources
from typing import Final, LiteralString

import psycopg
from psycopg.sql import SQL, Identifier

from kvcore.plugin import UnavailableError, may_use_schema, read_oldest_version
from kvcore_store_cockroach import sql
from kvcore_store_cockroach.connection import Connection, Server, connect_to_primaries
from kvcore_store_cockroach.errors import classify_error, format_error
from kvcore_store_cockroach.settings import PgwireSettings

__all__ = ("check", "check_privileges", "migrate", "migrations", "tables")

_COLUMNS: Final = {
    "kvcore_migrations": {"name", "applied_at", "pinged_at"},
    "kvcore_entries": {"key", "version", "value", "media_type", "expires_at_ms"},
    "kvcore_results": {"digest", "expires_at_ms", "result"},
    "kvcore_changes": {"id", "at_us", "size_bytes", "keys"},
    "kvcore_fences": {"version", "prefix"},
    "kvcore_store": {"id", "horizon"},
    "kvcore_reports": {"process_id", "at_ms", "report"},
    "kvcore_partitions": {"partition_id", "last_id"},
}
"""The columns that each table has in all versions."""
_DUPLICATE_NAME_SQLSTATES: Final = ("42P07", "42701", "42710", "42723", "23505")
_ADVISORY_LOCK_ID: Final = int.from_bytes(b"kvcore")
_MAX_ATTEMPTS: Final = 20
_LOCK_RETRY_DELAY_S: Final = 1.0


@cache
def migrations(server: Server) -> dict[str, LiteralString]:
    """Return the migrations for a server by name, in their order."""
    scripts = {
        name: sql.statement(f"{folder}/{name}", server.kind)
        for folder in ("migrations", f"migrations/{server.kind.lower()}")
        for file in resources.files(sql).joinpath(folder).iterdir()
        if (name := file.name.removesuffix(".sql")) != file.name
    }
    return dict(sorted(scripts.items()))


def tables(server: Server) -> sql.TextArray:
    """Return the names of the tables of kvcore on a server."""
    return sql.TextArray(name for name in _COLUMNS if name != "kvcore_partitions" or server.kind == "CockroachDB")


async def check(connection: Connection) -> None:
    """Check that this version can use the schema.

    Raises:
        psycopg.Error: A migration is missing, or the schema is too new.
    """
    try:
        missing = await _find_missing(connection)
    except psycopg.errors.UndefinedTable:
        await _check_usage(connection)
        missing = migrations(connection.server)
    if missing:
        raise psycopg.errors.UndefinedTable(f"the schema lacks {', '.join(missing)}: run `kvctl store migrate`")


async def check_privileges(connection: Connection) -> None:
    """Check that the user may read and write all tables.

    Raises:
        psycopg.Error: A privilege or a table is missing.
    """
    missing = [f"{privilege} on {table}" for table, privilege in await connection.run("privileges", prepare=False)]
    if connection.server.kind == "CockroachDB" and await connection.run("may_log") != [(True,)]:
        missing.append("UPDATE on kvcore_partitions")
    if missing:
        raise psycopg.errors.InsufficientPrivilege(f"missing: {', '.join(missing)}")


async def _find_missing(connection: Connection) -> dict[str, LiteralString]:
    """Return the migrations that have not been applied. Raise if this release cannot use one that has been."""
    scripts = migrations(connection.server)
    applied = sorted(await connection.run("applied_migrations", prepare=False))
    for name, oldest_version in applied:
        if name not in scripts and not may_use_schema(oldest_version):
            target = f" to {oldest_version} or later" if oldest_version else ""
            raise psycopg.errors.InvalidTableDefinition(f"the schema has {name}: update kvcore{target}")
    names = {name for name, _ in applied}
    return {name: script for name, script in scripts.items() if name not in names}


async def _check_usage(connection: Connection) -> None:
    """Check that the user may use the schema. Without that privilege, the server only says that tables are missing."""
    if await connection.run("may_use", {"schema": connection.schema}) == [(False,)]:
        raise psycopg.errors.InsufficientPrivilege(f"missing: USAGE on the schema {connection.schema}")


async def migrate(settings: PgwireSettings) -> Sequence[str]:
    """Apply the missing migrations, and return the names of those that this run applied. Several runs at once are safe.

    Raises:
        UnavailableError: No server works, a name is taken, a migration failed, or the schema is too new.
    """
    async with connect_to_primaries(settings) as (connection, *_):
        try:
            run = _migrate_cockroachdb if connection.server.kind == "CockroachDB" else _migrate_between_requests
            applied = await run(connection, settings)
            await check(connection)
        except psycopg.Error as error:
            raise UnavailableError(f"the migration failed: {_explain(error, settings)}") from error
    return applied


def _explain(error: psycopg.Error, settings: PgwireSettings) -> str:
    message, setting = format_error(error), f"store.{settings.backend}.schema"
    if error.sqlstate in _DUPLICATE_NAME_SQLSTATES:
        return f'{message}, and kvcore did not create it: set {setting} to a new name, such as "kvcore_data"'
    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return f"{message}: run it as the owner of the tables, or set {setting} to a schema that the user owns"
    if isinstance(error, psycopg.errors.LockNotAvailable):
        return "a long transaction, such as a backup, uses the tables: run it again when that has ended"
    return str(classify_error(error))


async def _migrate_between_requests(connection: Connection, settings: PgwireSettings) -> list[str]:
    """Migrate PostgreSQL without stalling requests.

    While a migration waits for a table lock, all requests queue up behind it. So it waits only briefly, and tries
    again.
    """
    for _ in range(_MAX_ATTEMPTS - 1):
        with suppress(psycopg.errors.LockNotAvailable):
            return await _migrate_postgresql(connection, settings)
        await asyncio.sleep(_LOCK_RETRY_DELAY_S)  # the server does not say when the lock is free
    return await _migrate_postgresql(connection, settings)


async def _migrate_postgresql(connection: Connection, settings: PgwireSettings) -> list[str]:
    names = {"names": tables(connection.server)}
    async with connection.transaction():
        await connection.configure("SET LOCAL statement_timeout = 0")
        await connection.execute("SELECT pg_advisory_xact_lock(%s)", [_ADVISORY_LOCK_ID])
        missing = await _prepare_schema(connection, settings)
        (visible_before,) = await connection.run_script(sql.statement("visible"), names)
        for name, script in missing.items():
            # Changing a large table may take long, but waiting for its lock must not.
            await connection.configure("SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = '200ms'")
            await connection.execute(script)
            await _record(connection, name, script)
        (visible,) = await connection.run_script(sql.statement("visible"), names)
        if hidden := set(visible_before) - set(visible):
            raise psycopg.errors.DuplicateTable(f"a new table would hide {min(hidden)[0]} in the user's search path")
    return list(missing)


async def _migrate_cockroachdb(connection: Connection, settings: PgwireSettings) -> list[str]:
    await connection.execute("SET statement_timeout = 0")
    await connection.execute("SET lock_timeout = 0")
    applied = []
    for name, script in (await _prepare_schema(connection, settings)).items():
        for statement in _split_statements(script):
            await _execute_with_retries(connection, statement)
        if await _record(connection, name, script):
            applied.append(name)
    return applied


async def _prepare_schema(connection: Connection, settings: PgwireSettings) -> dict[str, LiteralString]:
    """Create the schema if necessary, and return the missing migrations. Fail if a table's name is taken."""
    rows = await connection.run("columns", {"schema": connection.schema, "names": tables(connection.server)})
    existing_tables = {table: set(columns) for table, columns in rows if table}
    for table, columns in existing_tables.items():
        if "kvcore_migrations" not in existing_tables or not columns >= _COLUMNS[table]:
            raise psycopg.errors.DuplicateTable(f'relation "{table}" already exists in the schema {connection.schema}')
    if not existing_tables and not settings.schema:
        # The user's search path may have changed since the tables were created. New, empty tables in another schema
        # would then make it look as if all keys were gone.
        others = [name for (name,) in await connection.run("own_schemas") if name != connection.schema]
        if others:
            raise UnavailableError(
                f"the schema {others[0]} has tables of kvcore, but is not in the search_path: "
                f'set store.{settings.backend}.schema to "{others[0]}", or to "{connection.schema}" for new tables'
            )
    # Only if the schema is missing, because this statement needs a privilege even with IF NOT EXISTS.
    if not rows:
        await connection.execute(SQL("CREATE SCHEMA IF NOT EXISTS {}").format(Identifier(connection.schema)))
    await _check_usage(connection)
    return await _find_missing(connection) if existing_tables else migrations(connection.server)


async def _record(connection: Connection, name: str, script: str) -> bool:
    """Record a migration. Return False if another run has done so."""
    parameters = {"name": name, "oldest_version": read_oldest_version(script)}
    return bool(await connection.run("record_migration", parameters))


def _split_statements(script: LiteralString) -> list[LiteralString]:
    """Return the statements of a migration for CockroachDB. Each ends with a semicolon at the end of a line."""
    return [statement for statement in script.split(";\n") if statement.strip()]


async def _execute_with_retries(connection: Connection, statement: LiteralString) -> None:
    """Run a statement of a migration, with retries, because it can fail while another node runs the same statement."""
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        try:
            await connection.execute(statement)
        except psycopg.Error:
            if attempt == _MAX_ATTEMPTS or connection.closed:
                raise
            await asyncio.sleep(random.uniform(0.01, 0.1))  # noqa: S311 - not used for security
        else:
            return
