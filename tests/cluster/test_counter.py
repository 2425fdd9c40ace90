"""Many clients increment one counter by its ETag: no increment is lost, and none counts twice."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from pathlib import Path

import pytest

from deploy.servers import ServerProcess, Service
from kvcore.testing.waiting import eventually
from tests.support.connection import Connection, NoResponseError, Response
from tests.support.topology import Topology

JSON = {"Content-Type": "application/json"}
RETRY_DELAY_S = 0.05


@pytest.mark.slow
async def test_while_nodes_are_killed(fault_topology: Topology) -> None:
    """The other node knows the outcome of a write whose node has died."""
    await count_while_killing(fault_topology.urls, fault_topology.service.nodes, clients=50)


@pytest.mark.slow
async def test_while_an_embedded_node_is_killed(tmp_path: Path) -> None:
    """Stored increments and idempotency records survive the process."""
    with Service({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as service:
        await count_while_killing(service.urls, service.nodes * 3, clients=200)


async def count_while_killing(urls: list[str], processes: Sequence[ServerProcess], *, clients: int) -> None:
    """Kill and restart one process after the other, each while the counter grows, and check the sum."""
    versions: list[str] = []
    stopped = asyncio.Event()

    async def count(number: int) -> None:
        connection = Connection([*urls[number % len(urls) :], *urls[: number % len(urls)]])
        for attempt in itertools.count():
            if stopped.is_set():
                break
            if version := await increment(connection, f"{number}-{attempt}"):
                versions.append(version)
        connection.close()

    async def wait_for_increments() -> None:
        target = len(versions) + 10

        async def has_grown() -> bool:
            return len(versions) >= target

        await eventually(has_grown, timeout_s=90, what="the counter grows")

    connection = Connection(urls)
    await request_with_retries(connection, "PUT", "/kv/counter?ack=stored", JSON, b"0")
    async with asyncio.TaskGroup() as group:
        for number in range(clients):
            group.create_task(count(number))
        for process in processes:
            await wait_for_increments()
            await asyncio.to_thread(process.kill)
            await asyncio.to_thread(process.start)
        await wait_for_increments()
        stopped.set()
    final = await request_with_retries(connection, "GET", "/kv/counter", {"Cache-Control": "no-cache"})
    connection.close()
    assert int(final.body) == len(versions) == len(set(versions))


async def increment(connection: Connection, request: str) -> str:
    """Replace the counter by the next number. Return the new version, or "" if another client was faster."""
    current = await request_with_retries(connection, "GET", "/kv/counter")
    headers = JSON | {"If-Match": f'"{current.version}"', "Idempotency-Key": request}
    response = await request_with_retries(connection, "PUT", "/kv/counter", headers, b"%d" % (int(current.body) + 1))
    assert response.status in (200, 412), response
    return response.version if response.status == 200 else ""


async def request_with_retries(
    connection: Connection, method: str, target: str, headers: dict[str, str] | None = None, body: bytes = b""
) -> Response:
    """Send a request until it gets a status other than 503."""
    while True:
        try:
            response = await connection.request(method, target, headers, body)
        except NoResponseError:
            await asyncio.sleep(RETRY_DELAY_S)  # a client's pause before it tries again
            continue
        if response.status != 503:
            return response
        await asyncio.sleep(RETRY_DELAY_S)  # the same
