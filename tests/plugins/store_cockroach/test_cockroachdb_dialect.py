"""The plugin takes PostgreSQL for CockroachDB, and so sends it that dialect under SERIALIZABLE.

The plugin's README says what this proves.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from itertools import repeat
from pathlib import Path

import pytest
from msgspec.structs import replace
from psycopg.types.numeric import Int8

from deploy.servers import Database
from kvcore.backends.changelog import RecordId
from kvcore.backends.identity import IdentityTracker
from kvcore.backends.key_range import KeyRange
from kvcore.backends.transactions import Commit, Snapshot
from kvcore.errors import NotReadyError, UnavailableError
from kvcore.model import ZERO
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import to_save
from kvcore_store_cockroach import CockroachSettings, frozen, pool, schema, sql
from kvcore_store_cockroach.connection import Server, connect
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.servers import accept
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach import test_conformance, test_doctor, test_faults
from tests.plugins.store_cockroach.calls import (
    assert_unavailable,
    calls,
    local_only,
    locking,
    postgresql_only,
    put,
    query,
)
from tests.plugins.store_cockroach.conftest import SettingsFactory
from tests.plugins.store_cockroach.disguise import SUBSTITUTIONS, disguise_as_cockroachdb
from tests.support.slow_link import SlowLink

pytestmark = [postgresql_only, local_only]

Execute = Callable[[str], Awaitable[None]]

MIGRATIONS = list(schema.migrations(Server("CockroachDB", ())))
WAITING = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
FAILING_COMMAND = """
CREATE SEQUENCE public.attempts; -- a sequence keeps its value after a rollback
CREATE FUNCTION fail() RETURNS event_trigger LANGUAGE plpgsql AS $$
BEGIN
    IF nextval('public.attempts') <= {times} THEN RAISE 'injected' USING ERRCODE = '{sqlstate}'; END IF;
END $$;
CREATE EVENT TRIGGER fail ON ddl_command_start WHEN TAG IN ('{command}') EXECUTE FUNCTION fail();
"""


@pytest.fixture(scope="module", autouse=True)
def _disguise() -> Iterator[None]:
    with disguise_as_cockroachdb():
        yield


@pytest.fixture(scope="module")
def shared_db(database: Database, make_settings: SettingsFactory) -> CockroachSettings:
    """Replace the shared database, whose tables are those for PostgreSQL."""
    settings = make_settings(database.create_database())
    # A transaction that reads a whole table would conflict with every writer.
    database.execute(f"ALTER DATABASE {settings.database} SET enable_seqscan = off")
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        assert runner.run(migrate(settings)) == MIGRATIONS
    return settings


@pytest.fixture
def _quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a migration retry without a pause."""
    monkeypatch.setattr(schema, "exponential_delays", lambda *_: repeat(0.0))


@pytest.mark.slow
class TestDialect(test_conformance.TestPgwireStore):
    """The conformance suite."""

    @pytest.fixture(autouse=True)
    def _more_attempts(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Retry more often, because PostgreSQL also reports conflicts between different keys on one page of an index.

        See https://www.postgresql.org/docs/current/transaction-iso.html#XACT-SERIALIZABLE.
        """
        monkeypatch.setattr(pool, "_MAX_ATTEMPTS", 100)

    async def test_a_frozen_transaction_does_not_block_other_nodes(self, open_relayed, store, prefix, monkeypatch):
        """PostgreSQL has no timeout within a pipeline, so the plugin's `frozen` stands in for that of CockroachDB."""

        async def connect_as_postgresql(*arguments):
            connection = await connect(*arguments)
            connection.server = Server("PostgreSQL", ())  # only this dialect has end_frozen.sql
            return connection

        monkeypatch.setattr(frozen, "connect", connect_as_postgresql)
        monkeypatch.setattr(frozen, "_TIMES_EACH_STATEMENT", None)
        monkeypatch.setattr(frozen, "_SLOW_S", 0.05)  # in this dialect, a wait for a lock ends after 0.25 s
        await super().test_a_frozen_transaction_does_not_block_other_nodes(open_relayed, store, prefix)


@pytest.mark.slow
async def test_the_tests_that_count_servers_suit_three_hosts(
    test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They otherwise meet three hosts and the default gc.ttlseconds only on CockroachDB."""
    # The doctor pings all hosts at once, and each ping updates the same row. CockroachDB lets such statements wait for
    # each other, but under SERIALIZABLE, PostgreSQL fails all but the first.
    monkeypatch.setitem(SUBSTITUTIONS, "'serializable'", "'read committed'")

    async with AsyncExitStack() as stack:
        # The first host replies last.
        links = [SlowLink(test_db.hosts[0], round_trip_s=round_trip_s) for round_trip_s in (0.02, 0, 0)]
        hosts = [await stack.enter_async_context(link.serve()) for link in links]
        settings = replace(test_db, hosts=tuple(hosts))

        await test_doctor.test_finds_nothing_wrong_with_a_working_database(settings)
        await test_faults.test_replaces_lost_and_old_connections(settings, monkeypatch)


async def test_every_statement_runs(empty_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    """Concurrent migrations, the doctor and the store together use every file of SQL."""
    used = {"log"}  # a part of other statements

    def record(name: str, kind: str = "PostgreSQL") -> str:
        used.add(name)
        return sql.statement(name, kind)

    monkeypatch.setattr("kvcore_store_cockroach.connection.statement", record)
    runs = await asyncio.gather(*(migrate(empty_db) for _ in range(3)))
    assert sorted(name for run in runs for name in run) == MIGRATIONS

    server, licence, zone = (await diagnose(empty_db)).findings
    assert server.level == "ok"
    assert zone.level == "warning"
    assert zone.evidence == "gc.ttlseconds = 14400"
    assert "7 days" in licence.summary

    async with open_store(empty_db) as store:
        for call in calls(store):
            await call()
        await store.transact(locking("key"), lambda _: Commit([put("key", 2)], to_save({bytes(16): b"result"})))
        assert await store.edit_results(b"", lambda _digest, _data: b"edited") == bytes(16)
        await store.apply([put("key")])  # superseded
        assert await store.versions(["key", "locked", "missing"]) == [version(2), version(1), ZERO]
        assert sum((await store.log_watermarks()).numbers) == 3
        for key_range in (KeyRange(), KeyRange().with_prefix("k")):
            await store.scan(key_range, 1)
            await store.scan(replace(key_range, reverse=True), 1)
        for log_call in (store.log_headers, store.log_records, store.trim_log):
            await log_call([RecordId(0, 1)])
        assert await store.log_snapshot(lambda view: view.expiring(0, 1)) == {}
        await store.purge(version(2**90), 10)  # the fence
        await store.save_report("process", b"report")
        await store.reports()
        await store.purge_reports(0)
        await store.servers()
    await accept(empty_db, IdentityTracker())

    folder = Path(sql.__file__).parent
    assert used == {file.stem for pattern in ("*.sql", "cockroachdb/*.sql") for file in folder.glob(pattern)}


async def test_concurrent_transactions_lose_no_update(store: PgwireStore, test_db: CockroachSettings) -> None:
    """They meet a real serialization failure, and each is applied and logged once."""

    def increment(snapshot: Snapshot) -> Commit:
        number = int(snapshot.entries["counter"].value or 0) + 1
        return Commit([put("counter", number, b"%d" % number)])

    await store.apply([put("counter", 1, b"1")])
    async with await connect(test_db, test_db.hosts[0]) as other, other.transaction():
        await other.execute("UPDATE kvcore_entries SET value = '10'")
        transactions = asyncio.gather(*(store.transact(locking("counter"), increment) for _ in range(4)))
        await eventually(partial(query, test_db, WAITING))
    await transactions

    assert store.pool().retries > 0
    assert await store.versions(["counter"]) == [version(14)]
    assert sum((await store.log_watermarks()).numbers) == 5


@pytest.mark.parametrize(("conflicts", "new_transactions"), [(2, 0), (10, 1)])
async def test_a_snapshot_restarts_at_its_savepoint_after_a_conflict(
    store: PgwireStore, conflicts: int, new_transactions: int
) -> None:
    """If the conflicts go on, it begins a new transaction. The server raises the error, so a restart is needed."""
    remaining = iter(range(conflicts))

    async def read(view):
        if next(remaining, None) is not None:
            await view._run.__self__.execute("DO $$ BEGIN RAISE serialization_failure; END $$")
        return await view.get(["key"])

    await store.apply([put("key")])
    assert await store.log_snapshot(read) == await store.get(["key"])
    assert store.pool().retries == new_transactions


def test_the_log_selects_its_partition_by_the_primary_key_alone() -> None:
    """With another filter, CockroachDB would not lock the row when it reads it."""
    update = sql.statement("log", "CockroachDB").partition("UPDATE kvcore_partitions")[2].partition("RETURNING")[0]
    assert update.partition("WHERE")[2].strip() == "partition_id = %(partition)b::int8"


async def test_an_empty_batch_logs_nothing_and_leaves_no_gap(
    store: PgwireStore, test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A superseded write and an idle purge change no key. A batch of two keys takes one id."""
    monkeypatch.setattr(store._database, "partitions", repeat(Int8(0)))
    await store.apply([put("a", 2), put("b", 2)])
    await store.apply([put("a", 1)])
    await store.purge(ZERO, 10)
    await store.apply([put("a", 3)])

    assert await query(test_db, "SELECT id, total_changes FROM kvcore_changes ORDER BY id") == [(1, 2), (2, 3)]
    assert sum((await store.log_watermarks()).numbers) == 2


async def test_a_migration_retries_a_conflict_over_its_record(test_db: CockroachSettings) -> None:
    """Another process records the same migrations at the same time."""
    async with await connect(test_db, test_db.hosts[0]) as other:
        await other.execute("DELETE FROM kvcore_migrations")
        async with other.transaction():
            await other.execute("INSERT INTO kvcore_migrations (name) SELECT unnest(%s::text[])", [MIGRATIONS])
            migration = asyncio.create_task(migrate(test_db))
            await eventually(partial(query, test_db, WAITING))
    assert await migration == []


@pytest.mark.usefixtures("_quick_retries")
@pytest.mark.parametrize(("command", "sqlstate"), [("CREATE SCHEMA", "40001"), ("CREATE INDEX", "55000")])
async def test_a_migration_outlasts_many_conflicts(
    empty_db: CockroachSettings, execute: Execute, command: str, sqlstate: str
) -> None:
    """Any step can conflict with another process."""
    await execute(FAILING_COMMAND.format(command=command, sqlstate=sqlstate, times=30))
    assert await migrate(replace(empty_db, schema="new")) == MIGRATIONS


@pytest.mark.parametrize(
    ("sqlstate", "error_type", "reason"),
    [
        ("42703", UnavailableError, "the server refuses the statement"),
        pytest.param("40001", NotReadyError, "it conflicts with another", marks=pytest.mark.slow),
        pytest.param("57P03", NotReadyError, "the server is starting", marks=pytest.mark.slow),
    ],
)
async def test_a_failed_migration_explains_itself_and_can_be_repeated(
    empty_db: CockroachSettings,
    execute: Execute,
    monkeypatch: pytest.MonkeyPatch,
    sqlstate: str,
    error_type: type[UnavailableError],
    reason: str,
) -> None:
    """The error names the statement. The store and the doctor point to that error."""
    monkeypatch.setattr(schema, "_CONFLICT_TIMEOUT_S", 0.0)
    await execute(FAILING_COMMAND.format(command="CREATE INDEX", sqlstate=sqlstate, times=1))
    with pytest.raises(UnavailableError, match=f"in 0001_initial, at `CREATE INDEX .*`: {reason}.*injected") as caught:
        await migrate(empty_db)
    assert caught.type is error_type

    assert "has not finished" in (await diagnose(empty_db)).findings[0].summary
    async with open_store(empty_db) as store:
        await assert_unavailable(store, "read its error")
        assert await migrate(empty_db) == MIGRATIONS
        assert await store.ping()


@pytest.mark.usefixtures("_quick_retries")
async def test_a_changed_table_is_not_called_up_to_date(test_db: CockroachSettings, execute: Execute) -> None:
    """All migrations are recorded, but a table is missing."""
    await execute("ALTER TABLE kvcore_entries RENAME TO other")
    with pytest.raises(UnavailableError, match="the database has another layout"):
        await migrate(test_db)
