"""Servers that die, hang and come back, and callers that give up."""

import asyncio
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from typing import Any

import msgspec
import pytest

from deploy.servers import Database
from deploy.servers.ports import free_port
from kvcore.backends.status import PoolStats
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.model import Mutation
from kvcore.testing import eventually
from kvcore_store_cockroach import CockroachSettings, pool
from kvcore_store_cockroach.connection import Connection
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import assert_unavailable, calls, fill_pool, local_only, put

pytestmark = pytest.mark.slow


async def is_available(store: PgwireStore) -> bool:
    """Return True if the database can be read and written."""
    try:
        async with asyncio.timeout(1):
            await store.ping()
    except UnavailableError, TimeoutError:
        return False
    return True


async def cancel_all(tasks: Sequence[asyncio.Future[Any]]) -> None:
    """Cancel calls to a server that hangs; they must end without it. The driver alone would take ten seconds."""
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks, timeout=5)
    assert all(task.cancelled() or isinstance(task.exception(), UnavailableError) for task in tasks)


@pytest.fixture
def servers(database: Database, empty_db: CockroachSettings) -> Iterator[Database]:
    """Yield the servers to a test that harms them, and restore them before the database of the test is dropped."""
    yield database
    database.restore()


@local_only
async def test_killing_all_servers_loses_no_confirmed_write(servers: Database, store: PgwireStore) -> None:
    """While the servers are down every call is refused; afterwards it works, and every confirmed write is there."""
    confirmed: list[Mutation] = []

    async def write() -> None:
        for number in range(1, 1_000_000):
            mutation = put(f"key {number}", number)
            await store.apply([mutation])
            confirmed.append(mutation)

    async def has_written() -> bool:
        return len(confirmed) > 50

    writer = asyncio.create_task(write())
    await eventually(has_written, timeout_s=60, what="50 writes")
    for node in servers.nodes:
        node.kill()
    with pytest.raises(UnavailableError):
        await writer
    await assert_unavailable(store, "Connection refused")
    await asyncio.to_thread(servers.restore)
    await eventually(lambda: is_available(store), timeout_s=60, what="the database after its return")
    for call in calls(store):
        await call()
    assert list(await store.get([mutation.key for mutation in confirmed])) == [mutation.entry for mutation in confirmed]


@local_only
async def test_callers_can_give_up_while_the_servers_hang(servers: Database, test_db: CockroachSettings) -> None:
    """Hanging servers hold neither cancelled callers nor the closing of the store; later the store works again."""
    async with open_store(test_db) as store, AsyncExitStack() as stack:
        second_store = await stack.enter_async_context(open_store(test_db))
        await asyncio.gather(*(call() for call in calls(store)), second_store.ping())
        for node in servers.nodes:
            node.pause()
        for _ in range(3):  # on open connections, then on new ones
            tasks = [asyncio.ensure_future(call()) for call in calls(store)]
            await asyncio.wait(tasks, timeout=0.2)
            await cancel_all(tasks)
        tasks = [asyncio.ensure_future(second_store.get(["key"])) for _ in range(test_db.max_connections)]
        await asyncio.wait(tasks, timeout=0.2)
        async with asyncio.timeout(30):
            await stack.aclose()
        await cancel_all(tasks)
        with pytest.raises(UnavailableError):
            await second_store.get(["key"])
        await asyncio.to_thread(servers.restore)
        await eventually(lambda: is_available(store), timeout_s=60, what="the database after its pause")


@pytest.fixture
def standby(servers: Database) -> Iterator[Database]:
    """Yield the server as a standby, and make it a primary again afterwards."""
    if servers.kind != "postgresql":
        pytest.skip("CockroachDB has no standby servers")
    (node,) = servers.nodes
    signal = node.folder / "data" / "standby.signal"
    node.stop()
    signal.touch()
    node.start()
    yield servers
    node.stop()
    signal.unlink()
    node.start()


@local_only
async def test_does_not_read_from_a_standby(test_db: CockroachSettings, standby: Database) -> None:
    """A standby may be behind, and stale entries would get into the cache, so every call is refused."""
    async with open_store(test_db) as store:
        await assert_unavailable(store, "standby")
    (finding,) = (await diagnose(test_db)).findings
    assert "primary" in finding.remedy


@pytest.fixture
def silent_host() -> Iterator[str]:
    """Yield an address that accepts connections and never replies."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


async def test_uses_the_servers_that_work(test_db: CockroachSettings, silent_host: str) -> None:
    """Silent and dead servers are skipped; if there are no others, the error names each of them."""
    bad_hosts = (silent_host, f"127.0.0.1:{free_port()}")
    async with open_store(
        msgspec.structs.replace(test_db, hosts=(*bad_hosts, *test_db.hosts), connect_timeout_s=1.0)
    ) as store:
        assert list(await store.get(["key"])) == [None]
    async with open_store(msgspec.structs.replace(test_db, hosts=bad_hosts, connect_timeout_s=0.2)) as store:
        for host in bad_hosts:
            await assert_unavailable(store, host)


async def test_a_silent_server_does_not_delay_the_first_call(test_db: CockroachSettings, silent_host: str) -> None:
    """Connections are made to several servers at the same time."""
    settings = msgspec.structs.replace(test_db, hosts=(silent_host, *test_db.hosts), connect_timeout_s=60.0)
    async with open_store(settings) as store, asyncio.timeout(30):
        assert list(await store.get(["key"])) == [None]


async def test_limits_connections_and_waiting_calls(
    test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Calls share the allowed connections; those that find too many waiting are refused, and not applied."""
    monkeypatch.setattr(pool, "_MAX_WAITING", 3)
    async with open_store(msgspec.structs.replace(test_db, max_connections=1)) as store:
        await store.ping()
        keys = [f"key {number}" for number in range(6)]
        results = await asyncio.gather(*(store.apply([put(key)]) for key in keys), return_exceptions=True)
        refused = [result for result in results if isinstance(result, OverloadedError)]
        assert [error.outcome for error in refused] == ["not-applied"] * 2
        assert len([entry for entry in await store.get(keys) if entry]) == 4
        assert store.pool() == PoolStats(open=1, in_use=0, limit=1, retries=0)


async def test_serves_many_waiting_calls(store: PgwireStore) -> None:
    """Waiting costs little, so that calls do not slow each other down until they fail."""
    keys = [f"key {number}" for number in range(900)]
    assert await asyncio.gather(*(store.get([key]) for key in keys)) == [[None]] * len(keys)


async def test_calls_keep_waiting_for_connections_that_work(
    test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy server may reply to statements, but not accept another connection in time."""

    async def time_out(*_: object) -> None:
        if pending := [read for read in reads if not read.done()]:
            await asyncio.wait(pending[:3])
        raise UnavailableError("no reply")

    reads: list[asyncio.Task[Any]] = []
    async with open_store(test_db) as store:
        await store.ping()
        monkeypatch.setattr(pool, "connect_to_any", time_out)
        reads += [asyncio.create_task(store.get(["key"])) for _ in range(50)]
        assert await asyncio.gather(*reads, return_exceptions=True) == [[None]] * 50


async def test_replaces_lost_and_old_connections(test_db: CockroachSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the servers close all connections unnoticed, one call is repeated once for each server, and none fails.

    Old connections are replaced too.
    """

    async def get_connection(store: PgwireStore) -> Connection:
        async with store._database._connection() as connection:
            return connection

    async with open_store(test_db) as store:
        await fill_pool(store)
        connections = list(store._database._connections)
        assert len(connections) > 1
        assert await get_connection(store) in connections
        monkeypatch.setattr(Connection, "was_dropped", False)
        for connection in connections:
            with socket.socket(fileno=os.dup(connection.pgconn.socket)) as sock:
                sock.shutdown(socket.SHUT_RDWR)
        await store.ping()
        assert store.pool().retries == len({connection.address for connection in connections})
        assert await get_connection(store) not in connections
    monkeypatch.setattr(pool, "_MAX_CONNECTION_AGE_S", 0.0)
    async with open_store(test_db) as store:
        assert await get_connection(store) is not await get_connection(store)
