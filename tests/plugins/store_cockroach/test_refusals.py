"""A database that refuses a call is reported with its reason, even if the retries outlast the node's deadline."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from kvcore.config.settings import TierSettings
from kvcore.errors import UnavailableError
from kvcore.node.tiers.tier import Tier, ping
from kvcore_store_cockroach import pool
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
    await store.ping()
    await execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql"
        f" AS $$BEGIN RAISE 'the reason' USING errcode = '{sqlstate}'; END$$;"
        "CREATE TRIGGER refuse BEFORE INSERT ON kvcore_entries EXECUTE FUNCTION refuse()"
    )

    with pytest.raises(UnavailableError, match="the reason"):
        await make_tier(store).guarded("apply", store.apply)([put("key")])


@pytest.mark.slow
async def test_the_health_check_names_the_connection_limit(unprivileged: CockroachSettings, execute: Execute) -> None:
    """The ping is still waiting for a free connection at its deadline."""
    await execute(f"ALTER ROLE {unprivileged.username} CONNECTION LIMIT 0")
    async with open_store(unprivileged) as store:
        health = await ping(make_tier(store))

    assert "too many connections" in health.detail
