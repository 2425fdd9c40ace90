"""The schema of the database: how it is created, updated and checked.

On PostgreSQL, all missing migrations run in one transaction under a lock, and fail if another program has taken one of
their names. So a table belongs to kvcore if and only if its migration is recorded in `kvcore_migrations`.

CockroachDB changes a schema in the background, outside of transactions. So there each statement runs by itself, and
runs a second time if a migration is interrupted and repeated. A table can then exist before its migration is recorded,
and only its columns show whether it belongs to kvcore.

A release of kvcore needs all migrations that it knows. It can also use a schema that has later migrations, unless one
of these has recorded an `oldest_version` above this release.
"""

import asyncio
import random
import re
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import cache, partial
from importlib import resources
from typing import Final, LiteralString

import psycopg
from psycopg.sql import SQL, Identifier

from kvcore.plugin import NotReadyError, UnavailableError, exponential_delays, may_use_schema, read_oldest_version
from kvcore_store_cockroach import sql
from kvcore_store_cockroach.connection import Connection, Server, connect_to_primaries
from kvcore_store_cockroach.errors import MIGRATE_REMEDY, Retry, classify_error, format_error
from kvcore_store_cockroach.public_grants import revoke_public_grants
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.target import Target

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
_MAX_ATTEMPTS: Final = 3
_LOCK_RETRY_DELAY_S: Final = 1.0
_CONFLICT_SQLSTATES: Final = ("40", "55", "CR000")
"""Class 40 asks for a retry. CockroachDB uses class 55 for a table or index that is still being changed."""
_SERVER_SQLSTATES: Final = ("25006", "53", "XXC02")
"""The server is read-only, lacks resources, or lacks a licence."""
_CONFLICT_TIMEOUT_S: Final = 3.0
"""This time and `_MAX_ATTEMPTS` are small, because the caller repeats the migration for as long as it wants to wait."""
_MAX_OTHER_ERRORS: Final = 6
_REFUSED_CONNECTION: Final = re.compile(
    "password|authentication failed|does not exist|no such (database|user)|permission|not permitted|pg_hba|certificate"
    "|private key|not support|required|secure mode|has the encoding|invalid|search_path|parameter",
    re.IGNORECASE,
)
"""Matches the reason for a failed connection if waiting cannot help. Such a failure has no SQLSTATE."""


@cache
def migrations(server: Server) -> dict[str, LiteralString]:
    """Return the migrations for a server by name, in their order."""
    scripts: dict[str, LiteralString] = {}
    for folder in ("migrations", f"migrations/{server.kind.lower()}"):
        for file in resources.files(sql).joinpath(folder).iterdir():
            if file.name.endswith(".sql"):
                name = file.name.removesuffix(".sql")
                scripts[name] = sql.statement(f"{folder}/{name}", server.kind)

    return dict(sorted(scripts.items()))


def tables(server: Server) -> list[str]:
    """Return the names of the tables of kvcore on a server."""
    return [name for name in _COLUMNS if name != "kvcore_partitions" or server.kind == "CockroachDB"]


async def check(connection: Connection) -> None:
    """Check that this version can use the schema.

    Raises:
        psycopg.Error: A migration is missing, or the schema is too new.
    """
    try:
        missing = await _find_missing(connection)
    except psycopg.errors.UndefinedTable:
        # The tables also seem to be missing if the user may not use the schema, so rule that out first.
        await _check_usage(connection)
        missing = migrations(connection.server)

    if missing:
        raise psycopg.errors.UndefinedTable(f"the schema lacks {', '.join(missing)}: {MIGRATE_REMEDY}")


async def check_privileges(connection: Connection) -> None:
    """Check that the user may read and write all tables.

    Raises:
        psycopg.Error: A privilege, a table or a column is missing.
    """
    missing = [f"{privilege} on {table}" for table, privilege in await connection.run("privileges", prepare=False)]
    if connection.server.kind == "CockroachDB" and await connection.run("may_log") != [(True,)]:
        missing.append("UPDATE on kvcore_partitions")
    if missing:
        raise psycopg.errors.InsufficientPrivilege(f"missing: {', '.join(missing)}")

    with suppress(psycopg.errors.InsufficientPrivilege):  # row security, which the ping reports with its remedy
        await connection.run("layout", prepare=False)


async def _find_missing(connection: Connection) -> dict[str, LiteralString]:
    """Return the migrations that have not been applied. Raise if an applied migration needs a later release."""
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

    Even if no migration is missing, this closes the tables to public roles: see `public_grants`.

    Raises:
        NotReadyError: No server is ready, the connection was lost, or conflicts have lasted too long.
        UnavailableError: The login is refused, a name is taken, a statement failed, or the schema is too new.
    """
    async with AsyncExitStack() as stack:
        try:
            connection, *_ = await stack.enter_async_context(connect_to_primaries(settings))
        except UnavailableError as error:
            if _is_refused(str(error), Target.from_settings(settings).hosts):
                raise
            raise NotReadyError(str(error), outcome=error.outcome) from error

        run = _migrate_cockroachdb if connection.server.kind == "CockroachDB" else _migrate_between_requests
        try:
            return await run(connection, settings)
        except psycopg.Error as error:
            # `_step` has added the name of the failed step to the error as a note.
            step = "".join(f" in {note}" for note in getattr(error, "__notes__", ()))
            message = f"the migration failed on {connection.server}{step}: {_explain(error, settings)}"
            error_type = NotReadyError if _may_pass(error) else UnavailableError
            raise error_type(message) from error


@contextmanager
def _step(description: str) -> Iterator[None]:
    """Add a note to an error of the driver, so that `migrate` can say which step has failed."""
    try:
        yield
    except psycopg.Error as error:
        error.add_note(description)
        raise


def _is_refused(message: str, hosts: Sequence[str]) -> bool:
    """Return True if waiting cannot repair a failed connection. Ignore names, such as the host "permissions-db"."""
    for host in hosts:
        message = re.sub(rf" {re.escape(host)}(:| \()", " ", message)
    without_quoted_names = re.sub(r"""["'][^\s"']*["']""", "", message)
    return bool(_REFUSED_CONNECTION.search(without_quoted_names))


def _is_conflict(error: psycopg.Error) -> bool:
    return (error.sqlstate or "").startswith(_CONFLICT_SQLSTATES)


def _may_pass(error: psycopg.Error) -> bool:
    """Return True after a conflict, and if the server has failed, is stopping, or cannot reach its cluster yet."""
    if error.sqlstate == "XX000":  # a bug in the server
        return False

    is_starting_or_stopping = error.sqlstate == "57P03"
    return _is_conflict(error) or is_starting_or_stopping or classify_error(error).retry is Retry.IN_DOUBT


def _explain(error: psycopg.Error, settings: PgwireSettings) -> str:
    """Say why a migration failed. Some reasons of `classify_error` would mislead, because they are about requests."""
    message = format_error(error)
    setting = f"store.{settings.backend}.schema"
    failure = classify_error(error)

    if error.sqlstate in _DUPLICATE_NAME_SQLSTATES:
        return f'{message}, and kvcore did not create it: set {setting} to a new name, such as "kvcore_data"'
    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return f"{message}: run it as the owner of the tables, or set {setting} to a schema that the user owns"
    if isinstance(error, psycopg.errors.LockNotAvailable):
        return "a long transaction, such as a backup, uses the tables: run it again when that has ended"
    if _is_conflict(error):
        return f"it conflicts with another transaction or schema change ({failure.evidence})"

    # Only errors from the steps of a migration have a note: see `_step`.
    is_in_step = hasattr(error, "__notes__")
    is_about_server = _may_pass(error) or (error.sqlstate or "").startswith(_SERVER_SQLSTATES)
    if is_in_step and not is_about_server:
        return (
            f"the server refuses the statement ({failure.evidence}): remove the cause and run it again, or report this"
        )
    return str(failure)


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
    """Apply the missing migrations in one transaction, and return their names. A lock makes other runs wait."""
    names = {"names": list(tables(connection.server))}
    async with connection.transaction():
        await connection.configure("SET LOCAL statement_timeout = 0")
        await connection.execute("SELECT pg_advisory_xact_lock(%s)", [_ADVISORY_LOCK_ID])
        missing = await _prepare_schema(connection, settings)
        # Note which tables the user's other programs find under our names, because no new table may hide them.
        (visible_before,) = await connection.run_script(sql.statement("visible"), names)

        for name, script in missing.items():
            # Changing a large table may take long, but waiting for its lock must not.
            await connection.configure("SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = '200ms'")
            with _step(name):
                await connection.execute(script)
                await _record(connection, name, script)

        with _step("the revocation of public grants"):
            await revoke_public_grants(connection, tables(connection.server))

        (visible_after,) = await connection.run_script(sql.statement("visible"), names)
        hidden = set(visible_before) - set(visible_after)
        if hidden:
            raise psycopg.errors.DuplicateTable(f"a new table would hide {min(hidden)[0]} in the user's search path")
        await connection.configure(sql.statement("layout"))  # "visible" has changed the search path

    return list(missing)


async def _migrate_cockroachdb(connection: Connection, settings: PgwireSettings) -> list[str]:
    """Apply the missing migrations statement by statement. Return the names that no other run has recorded first."""
    await connection.execute("SET statement_timeout = 0")
    await connection.execute("SET lock_timeout = 0")
    missing = await _retry(connection, partial(_prepare_schema, connection, settings))

    applied = []
    for name, script in missing.items():
        for statement in _split_statements(script):
            without_comments = re.sub("--.*", "", statement).strip()
            first_line = without_comments.splitlines()[0].removesuffix(" (")
            with _step(f"{name}, at `{first_line}`"):
                await _retry(connection, partial(connection.execute, statement))

        with _step(name):
            is_new = await _retry(connection, partial(_record, connection, name, script))
        if is_new:
            applied.append(name)

    with _step("the revocation of public grants"):
        await _retry(connection, partial(revoke_public_grants, connection, tables(connection.server)))

    # This statement fails if a table or a column is missing.
    await _retry(connection, partial(connection.run, "layout", prepare=False))
    return applied


async def _prepare_schema(connection: Connection, settings: PgwireSettings) -> dict[str, LiteralString]:
    """Create the schema if necessary, and return the missing migrations. Fail if a table's name is taken."""
    rows = await connection.run(
        "columns", {"schema": connection.schema, "names": sql.TextArray(tables(connection.server))}
    )
    schema_exists = bool(rows)  # a schema without any of our tables gives one row of NULLs
    existing_tables = {table: set(columns) for table, columns in rows if table}

    has_migrations_table = existing_tables.get("kvcore_migrations", set()) >= _COLUMNS["kvcore_migrations"]
    if has_migrations_table:
        await _check_usage(connection)
        if not await _find_missing(connection):  # so all tables are ours, even if their layout has changed
            return {}

    # A table belongs to another program if it lacks our columns, or if there is no table of migrations.
    for table, columns in existing_tables.items():
        if "kvcore_migrations" not in existing_tables or not columns >= _COLUMNS[table]:
            raise psycopg.errors.DuplicateTable(f'relation "{table}" already exists in the schema {connection.schema}')

    if not existing_tables and not Target.from_settings(settings).schema:
        # The user's search path may have changed since the tables were created. New, empty tables in another schema
        # would then make it look as if all keys were gone.
        others = [name for (name,) in await connection.run("own_schemas") if name != connection.schema]
        if others:
            raise UnavailableError(
                f"the schema {others[0]} has tables of kvcore, but is not in the search_path: "
                f'set store.{settings.backend}.schema to "{others[0]}", or to "{connection.schema}" for new tables'
            )

    if not schema_exists:  # the statement needs a privilege even with IF NOT EXISTS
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


async def _retry[T](connection: Connection, step: Callable[[], Awaitable[T]]) -> T:
    """Run a step of a migration on CockroachDB, and repeat it while it conflicts with another process.

    Other errors are retried for a moment too, because two processes that create the same table at once can also get an
    error such as "already exists".
    """
    deadline_at = time.monotonic() + _CONFLICT_TIMEOUT_S
    delays = exponential_delays(0.02, 0.5)
    other_errors = 0

    while True:
        try:
            return await step()
        except psycopg.Error as error:
            if not _is_conflict(error):
                other_errors += 1
            if connection.closed or other_errors > _MAX_OTHER_ERRORS or time.monotonic() > deadline_at:
                raise

        await asyncio.sleep(random.uniform(0.5, 1.5) * next(delays))  # noqa: S311 - not used for security
