"""The change log: long transactions, epochs, and what `kvctl doctor` says."""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec
import pytest

from deploy.servers import PostgresServer
from kvcore.backends.changelog import RecordId
from kvcore.backends.factory import Finding
from kvcore.system.secret import Secret
from kvcore.testing import eventually
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.schema import migrate
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import local_only, postgresql_only, put, query
from tests.support.fixtures import required

Execute = Callable[[str], Awaitable[None]]
FOREIGN_WRITE = "INSERT INTO kvcore_entries VALUES (%s, '000000000000000000000001', 'x', '', NULL)"
"""A write of a program that does not know of the log."""


async def logged_keys(store: PgwireStore) -> set[str]:
    """Return all keys in the log."""
    ids = [
        RecordId(partition, n + 1)
        for partition, end in enumerate((await store.log_watermarks()).numbers)
        for n in range(end)
    ]
    return {key for record in await store.log_records(ids) for key in record or ["a gap"]}


async def findings(settings: CockroachSettings) -> list[Finding]:
    """Return the findings about the feed."""
    return [finding for finding in (await diagnose(settings)).findings if finding.subject == "change feed"]


@postgresql_only
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_snapshot_leaves_no_transaction_open(
    store: PgwireStore, test_db: CockroachSettings, is_cancelled: bool
) -> None:
    """An open transaction would keep the server from vacuuming. A deadline can cancel a snapshot at any statement."""

    async def read(view):
        if is_cancelled:
            asyncio.current_task().cancel()
        return await view.get(["key"])

    async def has_no_transaction() -> bool:
        statement = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND state ^@ 'idle in'"
        return not await query(test_db, statement)

    snapshot = asyncio.create_task(store.log_snapshot(read))
    await asyncio.wait([snapshot])
    assert snapshot.cancelled() == is_cancelled
    await eventually(has_no_transaction)

    await store.apply([put("key")])  # on the same connection, this would fail in a read-only transaction
    assert store.pool().retries == 0


@postgresql_only
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
async def test_an_open_transaction_delays_no_other_write(
    test_db: CockroachSettings, store: PgwireStore, end: str
) -> None:
    """Later writes appear at once. Its own write appears when it commits, and leaves no gap otherwise."""
    async with await connect(test_db, test_db.hosts[0]) as slow:
        await slow.execute("BEGIN")
        await slow.execute(FOREIGN_WRITE, ["slow"])
        await store.apply([put("fast")])
        assert await logged_keys(store) == {"fast"}
        await slow.execute(end)
    await store.apply([put("last")])
    assert await logged_keys(store) == {"fast", "last"} | ({"slow"} if end == "COMMIT" else set())


@postgresql_only
async def test_truncating_the_log_changes_its_epoch(store: PgwireStore, execute: Execute) -> None:
    """Operators do this to expire all cursors."""
    before = await store.log_watermarks()
    await execute("TRUNCATE kvcore_changes")
    assert (await store.log_watermarks()).epoch != before.epoch


@postgresql_only
@pytest.mark.slow
@local_only
@pytest.mark.servers
async def test_a_promotion_changes_the_epoch() -> None:
    """An ordinary user sees it at once. A restart changes the epoch only if the WAL functions are refused."""
    with required(PostgresServer) as server:
        (node,) = server.nodes
        server.execute("CREATE USER ordinary PASSWORD 'ordinary'")
        server.execute("CREATE DATABASE ordinary OWNER ordinary")
        settings = CockroachSettings(
            hosts=tuple(server.hosts), database="ordinary", username="ordinary", password=Secret("ordinary")
        )
        await migrate(settings)
        async with open_store(settings) as store:
            first = await store.log_watermarks()
            node.stop()
            node.start()
            assert await store.log_watermarks() == first
            node.stop()
            (node.folder / "data" / "standby.signal").touch()
            node.start()
            server.execute("SELECT pg_promote()")
            assert (await store.log_watermarks()).epoch != first.epoch

        admin = msgspec.structs.replace(settings, username=server.user, password=Secret(server.password))
        async with await connect(admin, admin.hosts[0]) as connection:
            await connection.execute("REVOKE EXECUTE ON FUNCTION pg_current_wal_lsn FROM PUBLIC")
        async with open_store(settings) as store, open_store(settings) as other:
            first = await store.log_watermarks()
            assert await other.log_watermarks() == first
            node.stop()
            node.start()
            assert (await store.log_watermarks()).epoch != first.epoch


@postgresql_only
@pytest.mark.slow
@pytest.mark.parametrize("table", ["kvcore_changes", "kvcore_entries"])
async def test_doctor_names_what_delays_the_feed(test_db: CockroachSettings, execute: Execute, table: str) -> None:
    """It names the program that locks a table, and a disabled trigger."""
    async with await connect(test_db, test_db.hosts[0]) as other:
        await other.execute(f"SET application_name = 'nightly report'; BEGIN; LOCK TABLE {table}".encode())
        (finding,) = await eventually(lambda: findings(test_db))
        assert "nightly report" in finding.evidence
        assert f"pg_terminate_backend({other.info.backend_pid})" in finding.remedy
    await execute("ALTER TABLE kvcore_entries DISABLE TRIGGER kvcore_log_updates")
    assert [finding.level for finding in await findings(test_db)] == ["error"]
