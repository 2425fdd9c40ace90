"""Nothing that kvcore creates is open to `PUBLIC`, `anon` or `authenticated`."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from kvcore.backends.identity import IdentityTracker
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.servers import accept
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import local_only, postgresql_only, put, query
from tests.plugins.store_cockroach.disguise import disguise_as_cockroachdb

pytestmark = [postgresql_only, local_only, pytest.mark.slow]

Execute = Callable[[str], Awaitable[None]]

ROLES = "anon, authenticated, kvcore_test_analyst"
OPEN_OBJECTS = """
SELECT relname::text FROM pg_class
WHERE relnamespace = current_schema::regnamespace AND CASE
    WHEN relkind = 'S' THEN has_sequence_privilege('{role}', oid, 'USAGE, SELECT, UPDATE')
    WHEN relkind IN ('r', 'p', 'v', 'm') THEN has_table_privilege('{role}', oid, 'DELETE, TRUNCATE, TRIGGER')
        OR has_any_column_privilege('{role}', oid, 'SELECT, INSERT, UPDATE, REFERENCES')
END
UNION
SELECT proname::text FROM pg_proc
WHERE pronamespace = current_schema::regnamespace AND has_function_privilege('{role}', oid, 'EXECUTE')
"""
"""Finds objects of every kind, so that a test fails if a later migration adds one that stays open."""


@pytest.fixture(autouse=True)
async def roles(execute: Execute) -> AsyncIterator[None]:
    """Create the roles of a hosting provider, and one of the operator."""
    await execute("".join(f"CREATE ROLE {role};" for role in ROLES.split(", ")))
    yield
    await execute(f"DROP OWNED BY {ROLES}; DROP ROLE {ROLES}")


async def find_open(settings: CockroachSettings, *roles: str) -> set[str]:
    """Return the objects in kvcore's schema that any of the roles can use."""
    return {name for role in roles for (name,) in await query(settings, OPEN_OBJECTS.format(role=role))}


@pytest.mark.parametrize("schema", [None, "own"])
@pytest.mark.parametrize("dialect", [nullcontext, disguise_as_cockroachdb])
async def test_default_privileges_reach_only_the_operators_roles(
    empty_db: CockroachSettings, execute: Execute, dialect: Callable, schema: str | None
) -> None:
    """The database grants all that is new, as Supabase does."""
    settings = replace(empty_db, schema=schema)
    for kind in ("TABLES", "SEQUENCES", "FUNCTIONS"):
        await execute(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON {kind} TO PUBLIC, {ROLES}")

    with dialect():
        await migrate(settings)

    assert await find_open(settings, "public", "anon", "authenticated") == set()
    assert "kvcore_entries" in await find_open(settings, "kvcore_test_analyst")


@pytest.mark.parametrize(
    "grant",
    [
        "GRANT ALL ON ALL TABLES IN SCHEMA public TO anon, authenticated",
        "GRANT SELECT (value) ON kvcore_entries TO PUBLIC",
        "GRANT EXECUTE ON FUNCTION kvcore_log_changes TO anon",
        "GRANT SELECT ON kvcore_entries TO anon WITH GRANT OPTION; SET ROLE anon; GRANT SELECT ON kvcore_entries TO PUBLIC",
    ],
)
async def test_an_existing_store_is_reported_and_closed(
    test_db: CockroachSettings, execute: Execute, grant: str
) -> None:
    """No migration is missing. The operator's own table stays open, although its name looks like ours."""
    await execute(grant)
    await execute("CREATE TABLE kvcore_notes (note text); GRANT SELECT ON kvcore_notes TO anon")
    (finding,) = [finding for finding in (await diagnose(test_db)).findings if finding.level == "error"]
    assert "kvctl store migrate" in finding.remedy

    async with open_store(test_db) as store:
        await store.ping()
        assert "open to a public role" in store.warnings()[0]

        assert await migrate(test_db) == []
        await store.ping()
        assert store.warnings() == []
        await store.apply([put("key")])

    assert await find_open(test_db, "public", "anon", "authenticated") == {"kvcore_notes"}


async def test_a_moved_store_is_closed_when_it_is_accepted(test_db: CockroachSettings, execute: Execute) -> None:
    """The tables that `pg_restore` creates get the default privileges of their new database."""
    await execute("GRANT ALL ON ALL TABLES IN SCHEMA public TO anon")
    await accept(test_db, IdentityTracker())
    assert await find_open(test_db, "anon") == set()


async def test_a_user_who_does_not_own_the_tables_gets_the_statements(
    test_db: CockroachSettings, unprivileged: CockroachSettings, execute: Execute, caplog: pytest.LogCaptureFixture
) -> None:
    """The migration of such a user still succeeds, so that a node with `auto_migrate` starts."""
    await execute("GRANT SELECT ON kvcore_entries TO anon; GRANT EXECUTE ON FUNCTION kvcore_log_changes TO anon")
    assert await migrate(unprivileged) == []

    await execute(caplog.messages[-1].partition("As their owner, run: ")[2])
    assert await find_open(test_db, "anon") == set()
