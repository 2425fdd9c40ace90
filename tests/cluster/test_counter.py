"""Many clients increment one counter by its ETag: no increment is lost, and none counts twice."""

import asyncio
import itertools
import multiprocessing
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

from deploy.servers import ServerProcess, Service
from deploy.servers.process import wait_until
from deploy.servers.redis import redis_command
from kvcore.client import Client
from kvcore.testing.waiting import eventually
from tests.support.connection import Connection, NoResponseError, Response
from tests.support.topology import Topology

JSON = {"Content-Type": "application/json"}
RETRY_DELAY_S = 0.05
PROCESSES = 16
UPDATES = 100


@pytest.mark.slow
async def test_while_nodes_are_killed(fault_topology: Topology) -> None:
    """The other node knows the outcome of a write whose node has died."""
    await count_while_killing(fault_topology.urls, fault_topology.service.nodes, clients=50)


@pytest.mark.slow
async def test_while_an_embedded_node_is_killed(tmp_path: Path) -> None:
    """Stored increments and idempotency records survive the process."""
    with Service({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as service:
        await count_while_killing(service.urls, service.nodes * 3, clients=200)


@pytest.mark.slow
def test_update_while_the_node_restarts(tmp_path: Path) -> None:
    """With the default settings of the client, no call fails."""
    with Service({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as service:

        def restart() -> None:
            service.nodes[0].kill()
            service.nodes[0].start()

        update_during_faults(service.urls[0], [restart])


@pytest.mark.slow
def test_update_while_redis_is_flushed(fault_topology: Topology) -> None:
    """An update does not depend on the cache."""
    redis = fault_topology.redis

    def flush() -> None:
        assert redis_command(redis.current_master().port, "FLUSHALL", password=redis.password) == "OK"

    update_during_faults(fault_topology.proxy.url, [flush] * 10)


def update_during_faults(url: str, faults: Sequence[Callable[[], None]]) -> None:
    """Spread the faults over the first half of the updates, and check that each number was returned once."""
    total = PROCESSES * UPDATES
    with Client(url) as client, ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn")) as pool:
        expires_at = client.increment("updated", 0, ttl_s=3600).expires_at
        futures = [pool.submit(update_repeatedly, url) for _ in range(PROCESSES)]

        def wait_for_count(count: int) -> None:
            wait_until(lambda: client.get_json("updated") >= count, timeout_s=90, what=f"{count} updates")

        for number, fault in enumerate(faults, start=1):
            wait_for_count(total // 2 * number // len(faults))
            assert not all(future.done() for future in futures)
            fault()

        counts, durations_s = zip(*(call for future in futures for call in future.result()), strict=True)
        final = client.get("updated")

    print(f"the slowest update took {max(durations_s):.1f} s")
    assert sorted(counts) == list(range(1, total + 1))
    assert final is not None
    assert final.json() == total
    assert final.expires_at == expires_at


def update_repeatedly(url: str) -> list[tuple[int, float]]:
    """Return the result and the duration of each update."""
    calls = []
    with Client(url) as client:
        for _ in range(UPDATES):
            started_at = time.monotonic()
            count = client.update("updated", lambda count: count + 1, type=int)
            calls.append((count, time.monotonic() - started_at))
    return calls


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
