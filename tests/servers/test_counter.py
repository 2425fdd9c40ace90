"""Many clients increment one counter by its ETag: no increment is lost, and none counts twice."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence
from pathlib import Path

import pytest

from deploy.servers import ServerProcess, Service
from kvcore.testing.waiting import eventually
from tests.servers.connection import Answer, Connection, NoAnswerError
from tests.topology import Topology

JSON = {"Content-Type": "application/json"}
PAUSE_S = 0.05


async def test_while_nodes_are_killed(harmed: Topology) -> None:
    """The other node knows the outcome of a write whose node has died."""
    await count_while_killing(harmed.urls, harmed.service.nodes, clients=50)


@pytest.mark.slow
async def test_while_an_embedded_node_is_killed(tmp_path: Path) -> None:
    """Stored increments and remembered answers survive the process."""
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

    async def grows() -> None:
        wanted = len(versions) + 10

        async def has_grown() -> bool:
            return len(versions) >= wanted

        await eventually(has_grown, within_s=90, what="the counter grows")

    connection = Connection(urls)
    await answered(connection, "PUT", "/kv/counter?ack=stored", JSON, b"0")
    async with asyncio.TaskGroup() as group:
        for number in range(clients):
            group.create_task(count(number))
        for process in processes:
            await grows()
            await asyncio.to_thread(process.kill)
            await asyncio.to_thread(process.start)
        await grows()
        stopped.set()
    final = await answered(connection, "GET", "/kv/counter", {"Cache-Control": "no-cache"})
    connection.close()
    assert int(final.body) == len(versions) == len(set(versions))


async def increment(connection: Connection, request: str) -> str:
    """Read the counter and replace it by the next number; return the new version, or "" if another client was faster."""
    seen = await answered(connection, "GET", "/kv/counter")
    headers = JSON | {"If-Match": f'"{seen.version}"', "Idempotency-Key": request}
    answer = await answered(connection, "PUT", "/kv/counter", headers, b"%d" % (int(seen.body) + 1))
    assert answer.status in (200, 412), answer
    return answer.version if answer.status == 200 else ""


async def answered(
    connection: Connection, method: str, target: str, headers: dict[str, str] | None = None, body: bytes = b""
) -> Answer:
    """Send a request until it gets another answer than 503."""
    while True:
        try:
            answer = await connection.request(method, target, headers, body)
        except NoAnswerError:
            await asyncio.sleep(PAUSE_S)  # a client's pause before it tries again
            continue
        if answer.status != 503:
            return answer
        await asyncio.sleep(PAUSE_S)  # the same
