"""The internals of the drivers on which the plugins rely. No server runs.

pyproject.toml allows only tested minor versions of each driver, and the tox environment `newest` tries the latest
release. To allow a later version, raise its cap in pyproject.toml, and run `scripts/update_constraints.sh` and
`./test.sh -e plugins -- --slow`. That run also covers psycopg's `generators` and `error_from_result`, which need
a server.
"""

import asyncio
import socket
import ssl
from typing import Any
from unittest.mock import AsyncMock, Mock

import aio_pika
import pytest
import redis
from psycopg import pq
from psycopg.abc import PQGen
from psycopg.waiting import Wait
from yarl import URL

from kvcore.errors import UnavailableError
from kvcore.system.secret import Secret
from kvcore_cache_redis.connection import Connector
from kvcore_cache_redis.settings import Address, RedisSettings
from kvcore_queue_rabbitmq import connection as rabbitmq
from kvcore_queue_rabbitmq.settings import RabbitSettings
from kvcore_store_cockroach import connection as postgres


class InterceptedError(Exception):
    """Ends a call at the point that a test observes."""


async def test_psycopg_runs_statements_through_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise overriding `wait` would have no effect."""
    monkeypatch.setattr(postgres.Connection, "wait", AsyncMock(side_effect=InterceptedError))
    pgconn = Mock(status=pq.ConnStatus.OK)
    connection = postgres.Connection(pgconn)
    with pytest.raises(InterceptedError):
        await connection.execute("SELECT 1")
    pgconn.status = pq.ConnStatus.BAD


async def test_psycopg_wait_closes_the_connection_when_cancelled() -> None:
    """`wait_async` passes the cancellation on, without waiting for the server."""

    def read_forever() -> PQGen[None]:
        while True:
            yield Wait.R

    client, server = socket.socketpair()
    with client, server:
        pgconn = Mock(socket=client.fileno(), status=pq.ConnStatus.BAD)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await postgres.Connection(pgconn).wait(read_forever())
    pgconn.finish.assert_called_once_with()


async def test_psycopg_can_add_an_argument_to_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """A patch release has added `timeout` in this way."""
    wait_async = AsyncMock()
    monkeypatch.setattr("psycopg.waiting.wait_async", wait_async)

    await postgres.Connection(Mock(status=pq.ConnStatus.BAD)).wait(Mock(), new_argument=1)

    assert wait_async.call_args.kwargs == {"new_argument": 1}


async def test_aio_pika_passes_kwargs_to_aiormq(monkeypatch: pytest.MonkeyPatch) -> None:
    """So the plugin opens the socket itself, with its TLS context and a timeout for closing."""
    open_connection = AsyncMock(side_effect=ConnectionRefusedError)
    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", open_connection)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(UnavailableError):
        async with rabbitmq.connect(RabbitSettings(tls=True), "127.0.0.1:1", context):
            pass
    assert open_connection.call_args.kwargs["ssl"] is context
    assert "ssl_shutdown_timeout" in open_connection.call_args.kwargs


@pytest.mark.parametrize(("connection_class", "task_count"), [(aio_pika.Connection, 1), (rabbitmq.RabbitConnection, 0)])
async def test_aio_pika_starts_a_task_in_del(connection_class: Any, task_count: int) -> None:
    """The plugin's connection starts none."""
    tasks_before = asyncio.all_tasks()
    connection_class(URL("amqp://127.0.0.1")).__del__()
    new_tasks = asyncio.all_tasks() - tasks_before
    await asyncio.gather(*new_tasks)
    assert len(new_tasks) == task_count


async def test_redis_connects_with_the_shared_tls_context(monkeypatch: pytest.MonkeyPatch) -> None:
    """redis-py uses `ssl_context.context`, and creates no context of its own."""
    open_connection = AsyncMock(side_effect=ConnectionRefusedError)
    monkeypatch.setattr(asyncio, "open_connection", open_connection)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    monkeypatch.setattr("kvcore_cache_redis.connection._tls_context", lambda _: context)
    connector = Connector(RedisSettings(url=Secret("rediss://127.0.0.1")))
    async with connector.client(Address("127.0.0.1", 1)) as client:
        with pytest.raises(redis.ConnectionError):
            await client.ping()
    assert open_connection.call_args.kwargs["ssl"] is context
