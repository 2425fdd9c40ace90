"""A heavy call or a read-only database is no failed server: the other connections stay."""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from kvcore.backends.transactions import Commit, Snapshot
from kvcore.errors import UnavailableError
from kvcore.testing import eventually
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import fill_pool, local_only, locking, postgresql_only, put, query
from tests.support.slow_link import SlowLink

pytestmark = [postgresql_only, local_only, pytest.mark.slow]

SESSIONS = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"


async def test_a_timeout_closes_only_its_own_connection(test_db: CockroachSettings) -> None:
    """The other connections answer the small query, so they stay."""
    async with (
        open_store(replace(test_db, max_connections=4)) as store,
        await connect(test_db, test_db.hosts[0]) as holder,
    ):
        await store.apply([put("locked")])
        await fill_pool(store)
        await holder.execute("BEGIN; SELECT FROM kvcore_entries FOR UPDATE")
        before = set(await query(test_db, SESSIONS))

        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.8):
                await store.apply([put("locked", 2)])

        async def has_lost_a_session() -> bool:
            return bool(before - set(await query(test_db, SESSIONS)))

        await eventually(has_lost_a_session, what="the end of the statement")
        await fill_pool(store)
        assert len(before - set(await query(test_db, SESSIONS))) == 1


async def test_a_read_only_database_keeps_its_connections_and_recovers(
    test_db: CockroachSettings, execute: Callable[[str], Awaitable[None]]
) -> None:
    """Only new sessions see that the database takes writes again, so one connection is replaced each second."""
    await execute(f"ALTER DATABASE {test_db.database} SET default_transaction_read_only = on")
    link = SlowLink(test_db.hosts[0], round_trip_s=0)

    async with link.serve() as address, open_store(replace(test_db, hosts=(address,), max_connections=2)) as store:
        started_at = time.monotonic()
        for _ in range(30):
            with pytest.raises(UnavailableError, match="read-only"):
                await store.ping()
        assert link.connections <= 4 + (time.monotonic() - started_at)

        await execute(
            "SET default_transaction_read_only = off; COMMIT; BEGIN READ WRITE;"
            f" ALTER DATABASE {test_db.database} RESET default_transaction_read_only; COMMIT"
        )

        async def takes_writes() -> bool:
            try:
                return bool(await store.ping())
            except UnavailableError:
                return False

        await eventually(takes_writes, timeout_s=10, what="a write")
        for _ in range(5):
            await store.ping()


async def test_a_transaction_that_the_server_ends_as_idle_names_the_setting(test_db: CockroachSettings) -> None:
    """The transfer of the value counts as idle time. The server's explanation may or may not reach the node."""
    link = SlowLink(test_db.hosts[0], round_trip_s=0, bytes_per_s=200_000)
    write = put("key", value=secrets.token_bytes(700_000))

    def decide(_: Snapshot) -> Commit:
        return Commit([write])

    async with link.serve() as address, open_store(replace(test_db, hosts=(address,))) as store:
        await store.ping()
        with pytest.raises((TimeoutError, UnavailableError)) as caught:
            async with asyncio.timeout(4):
                await store.transact(locking("key"), decide)

    # After a timeout, the node reports the note of the cancellation.
    notes = getattr(caught.value.__cause__, "__notes__", [])
    assert "raise store.deadline_s" in " ".join([str(caught.value), *notes])


async def test_an_idle_process_keeps_few_connections_to_a_distant_database(
    test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pool grows under load, and then leaves the connections to other processes."""
    monkeypatch.setattr("kvcore_store_cockroach.pool._IDLE_TIMEOUT_S", 1.0)
    link = SlowLink(test_db.hosts[0], round_trip_s=0.06)

    async with link.serve() as address, open_store(replace(test_db, hosts=(address,))) as store:
        await fill_pool(store)

        async def has_three_connections() -> bool:
            return store.pool().open == 3

        await eventually(has_three_connections, timeout_s=30, what="the idle connections are closed")
