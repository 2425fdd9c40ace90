"""A database that refuses a call is reported with its reason, even if the retries outlast the node's deadline."""

from collections.abc import Awaitable, Callable

import psycopg
import pytest

from kvcore.config.settings import TierSettings
from kvcore.errors import UnavailableError
from kvcore.node.tiers.tier import Tier, ping
from kvcore.plugin import Commit, Transaction
from kvcore_store_cockroach import pool, sql
from kvcore_store_cockroach.errors import classify_error
from kvcore_store_cockroach.settings import CockroachSettings
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import postgresql_only, put

pytestmark = postgresql_only

Execute = Callable[[str], Awaitable[None]]


@pytest.fixture(autouse=True)
def endless_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the retries outlast any deadline."""
    monkeypatch.setattr(pool, "_MAX_ATTEMPTS", 1000)
    monkeypatch.setattr(pool, "_FREE_CONNECTION_TIMEOUT_S", 1000)


def make_tier(store: PgwireStore) -> Tier[PgwireStore]:
    """Return a tier whose deadline allows one attempt even on a busy machine."""
    return Tier("store", store, TierSettings(backend="postgres", deadline_s=2))


async def refuse_writes(store: PgwireStore, execute: Execute, sqlstate: str) -> None:
    """Add a trigger whose error quotes the key."""
    await store.ping()
    await execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql"
        f" AS $$BEGIN RAISE 'refused %', NEW.key USING errcode = '{sqlstate}'; END$$;"
        "CREATE TRIGGER refuse BEFORE INSERT ON kvcore_entries FOR EACH ROW EXECUTE FUNCTION refuse()"
    )


async def test_a_read_only_database_fails_after_one_retry(test_db: CockroachSettings, execute: Execute) -> None:
    """Each retry replaces the connections, which reads need too."""
    await execute(f"ALTER DATABASE {test_db.database} SET default_transaction_read_only = on")
    async with open_store(test_db) as store:
        with pytest.raises(UnavailableError, match="read-only"):
            await store.apply([put("key")])

        assert store.pool().retries == 1


@pytest.mark.slow
@pytest.mark.parametrize("sqlstate", ["XXC02", "58030"], ids=["licence", "I/O error"])
async def test_a_timeout_names_the_retried_error(store: PgwireStore, execute: Execute, sqlstate: str) -> None:
    """The first error is retried on the same connection, and the second on a new connection."""
    await refuse_writes(store, execute, sqlstate)

    with pytest.raises(UnavailableError, match=sqlstate):
        await make_tier(store).guarded("apply", store.apply)([put("key")])


@pytest.mark.slow
async def test_the_health_check_names_the_connection_limit(unprivileged: CockroachSettings, execute: Execute) -> None:
    """The ping is still waiting for a free connection at its deadline."""
    await execute(f"ALTER ROLE {unprivileged.username} CONNECTION LIMIT 0")
    async with open_store(unprivileged) as store:
        health = await ping(make_tier(store))

    assert "too many connections" in health.detail


@pytest.mark.parametrize("sqlstate", ["P0001", "42501", pytest.param("40001", marks=pytest.mark.slow)])
async def test_only_the_log_has_the_message_of_a_trigger(
    store: PgwireStore, execute: Execute, caplog: pytest.LogCaptureFixture, sqlstate: str
) -> None:
    """The error also reaches other clients and /health."""
    await refuse_writes(store, execute, sqlstate)

    with pytest.raises(UnavailableError, match=sqlstate) as raised:
        await make_tier(store).guarded("apply", store.apply)([put("private")])

    assert "private" not in str(raised.value)
    assert "refused private" in caplog.text


@pytest.mark.parametrize("sqlstate", ["40001", "40003", "55P03", "23505", "XX000"])
def test_a_message_that_can_quote_data_is_not_public(sqlstate: str) -> None:
    """That holds even if no trigger has raised the error."""
    assert "private" not in classify_error(psycopg.errors.lookup(sqlstate)("private")).public_evidence


@pytest.mark.parametrize("broken", ["snapshot", "write_locked"])
@pytest.mark.parametrize(
    "text", ["SELECT FROM FROM;", "SELECT current_setting(%(NAME)b::text[]::text);"], ids=["parse", "execute"]
)
async def test_a_transaction_names_its_broken_statement(
    store: PgwireStore, monkeypatch: pytest.MonkeyPatch, broken: str, text: str
) -> None:
    """The statement is not the first of its pipeline."""
    text = text.replace("NAME", "other_keys" if broken == "snapshot" else "keys")
    monkeypatch.setattr(
        "kvcore_store_cockroach.connection.statement",
        lambda name, *kind: text if name == broken else sql.statement(name, *kind),
    )

    transaction = Transaction(keys=["key"], value_keys=frozenset(), max_bytes=0)
    with pytest.raises(UnavailableError, match=rf"{broken}\.sql"):
        await store.transact(transaction, lambda _: Commit(writes=[put("key")]))
