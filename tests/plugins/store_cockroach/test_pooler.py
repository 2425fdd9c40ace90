"""The store behind PgBouncer in transaction mode."""

import asyncio
from collections.abc import Callable, Iterator
from typing import ClassVar

import msgspec
import psycopg
import pytest

from deploy.servers import Database, PgBouncer
from kvcore.backends.factory import BackendFactory
from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit
from kvcore.model import Entry, Mutation
from kvcore.system.secret import Secret
from kvcore.testing import StoreConformance
from kvcore.testing.samples import version
from kvcore_store_cockroach import PostgresSettings, kvcore_stores
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import calls, empty_the_store, local_only, locking, postgresql_only, put, query
from tests.support.fixtures import required

pytestmark = [postgresql_only, local_only, pytest.mark.slow]

SESSION = """
SELECT name, setting FROM pg_settings WHERE source <> 'default' -- loading PL/pgSQL adds its defaults
UNION SELECT name, statement FROM pg_prepared_statements
UNION SELECT locktype, mode FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
UNION SELECT 'pid', pg_backend_pid()::text
"""
DEFAULTS = {  # what the administrator has set, and what a write must run with
    "synchronous_commit": ("off", "on"),
    "statement_timeout": ("1s", "30s"),
    "lock_timeout": ("1s", "0"),
    "idle_session_timeout": ("1min", "0"),
    "array_nulls": ("off", "on"),
    "row_security": ("on", "off"),
    "session_replication_role": ("replica", "replica"),
    "standard_conforming_strings": ("off", "off"),
    "bytea_output": ("escape", "escape"),
}


@pytest.fixture(scope="module")
def pooler(database: Database) -> Iterator[PgBouncer]:
    """Yield a pooler with fewer server connections than a store opens."""
    with required(lambda: PgBouncer(database, settings={"default_pool_size": 3})) as pooler:
        yield pooler


@pytest.fixture(scope="module")
async def pooled_db(pooler: PgBouncer) -> PostgresSettings:
    """Return the settings of a schema that several runs at once have migrated through the pooler."""
    settings = PostgresSettings(url=Secret(pooler.url(pooler.create_database())), schema="pooled")
    await asyncio.gather(*(migrate(settings) for _ in range(3)))
    return settings


@pytest.mark.nightly
class TestPooledStore(StoreConformance):
    """The conformance suite."""

    factory: ClassVar[BackendFactory[Store]] = list(kvcore_stores())[1]

    @pytest.fixture
    async def settings(self, pooled_db: PostgresSettings) -> msgspec.Struct:
        """Return the settings of an empty store."""
        await empty_the_store(pooled_db)
        return pooled_db

    @pytest.fixture
    def replace_store(self, pooled_db: PostgresSettings) -> Callable[[], msgspec.Struct]:
        """Replace the schema with a new one."""
        return lambda: msgspec.structs.replace(pooled_db, schema="replaced")


async def test_other_clients_find_their_session_unchanged(database: Database) -> None:
    """The migration, the store and the doctor leave no setting, prepared statement or lock."""
    with required(lambda: PgBouncer(database, settings={"default_pool_size": 1})) as pooler:
        url = pooler.url(pooler.create_database())
        settings = PostgresSettings(url=Secret(url))
        async with await psycopg.AsyncConnection.connect(url, autocommit=True, application_name="other") as other:
            await other.execute("SET search_path = information_schema")
            before = set(await (await other.execute(SESSION)).fetchall())
            await migrate(settings)
            async with open_store(settings) as store:
                await asyncio.gather(*(call() for call in [*calls(store), store.log_watermarks] * 7))
            assert [finding.level for finding in (await diagnose(settings)).findings] == ["ok"]
            assert set(await (await other.execute(SESSION)).fetchall()) == before
            await other.execute("SELECT FROM public.kvcore_entries")


@pytest.mark.parametrize("path", ["database", "pooler"])
async def test_dangerous_defaults_are_overridden(database: Database, pooler: PgBouncer, path: str) -> None:
    """A write runs with safe settings, is logged, and keeps every byte."""
    name = database.create_database()
    defaults = [f"{variable} = '{default}'" for variable, (default, _) in DEFAULTS.items()]
    defaults.append("default_transaction_isolation = serializable")
    database.execute(";".join(f"ALTER DATABASE {name} SET {default}" for default in defaults))
    settings = PostgresSettings(url=Secret((pooler if path == "pooler" else database).url(name)))
    await migrate(settings)
    checks = [f"current_setting('{variable}') = '{expected}'" for variable, (_, expected) in DEFAULTS.items()]
    checks.append("current_setting('transaction_isolation') = 'read committed'")
    await query(settings, f"ALTER TABLE kvcore_entries ADD CHECK ({' AND '.join(checks)}); SELECT 1")
    writes = [Mutation("\\'\"{,} %s;--", Entry(version(1), bytes(range(256)))), put("NULL", value=None)]
    async with open_store(settings) as store:
        await store.apply(writes)
        assert await store.get([write.key for write in writes]) == [write.entry for write in writes]
        assert sum((await store.log_watermarks()).numbers) == 1
        entries = {write.key: Entry(version(2), write.entry.value) for write in writes}
        await store.transact(locking(*entries), lambda _: Commit([Mutation(*item) for item in entries.items()]))
        assert await store.get(list(entries)) == list(entries.values())
        assert sum((await store.log_watermarks()).numbers) == 2
