"""Keeps the tables of kvcore from the roles that anybody can use.

A database can grant each new table to other roles (`ALTER DEFAULT PRIVILEGES`). Supabase grants them to `anon` and
`authenticated`, and its web API then serves them to the public. `pg_restore` creates new tables too, so one numbered
migration would not be enough: every `migrate` and every `accept` revokes these grants. Those to other roles stay.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import psycopg
from psycopg.sql import Identifier

from kvcore_store_cockroach.connection import Connection
from kvcore_store_cockroach.sql import TextArray

logger = logging.getLogger(__name__)

_PUBLIC_ROLES: Final = ("public", "anon", "authenticated")


async def list_revocations(connection: Connection, tables: Sequence[str]) -> list[str]:
    """Return the statements that take all privileges on kvcore's objects from the public roles."""
    parameters = {"schema": connection.schema, "names": TextArray(tables), "roles": TextArray(_PUBLIC_ROLES)}
    rows = await connection.run("public_grants", parameters, prepare=False)

    # PostgreSQL needs CASCADE if the role has passed its privilege on. CockroachDB's syntax for REVOKE lacks the word.
    cascade = " CASCADE" if connection.server.kind == "PostgreSQL" else ""
    statements = []
    for kind in dict.fromkeys(kind for kind, _, _ in rows):
        names = {Identifier(connection.schema, name).as_string() for each, name, _ in rows if each == kind}
        roles = {role for each, _, role in rows if each == kind}
        statements.append(f"REVOKE ALL ON {kind} {', '.join(sorted(names))} FROM {', '.join(sorted(roles))}{cascade}")
    return statements


async def revoke_public_grants(connection: Connection, tables: Sequence[str]) -> None:
    """Run the statements of `list_revocations`. A user who does not own the tables gets only a warning in the log."""
    statements = await list_revocations(connection, tables)
    if not statements:
        return

    with suppress(psycopg.errors.InsufficientPrivilege):
        async with connection.transaction():  # on PostgreSQL a savepoint, so that a refusal does not end the migration
            for statement in statements:
                await connection.execute(statement.encode())

    remaining = await list_revocations(connection, tables)
    if remaining:
        logger.warning("the tables are open to a public role. As their owner, run: %s", "; ".join(remaining))
    else:
        logger.warning("closed the tables to public roles: %s", "; ".join(statements))
