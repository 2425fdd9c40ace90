"""Restart nodes, workers and NGINX under load, as a deployment does: clients notice nothing."""

import asyncio
import time
from collections.abc import Callable, Iterable

import pytest

from deploy.servers import ServerProcess
from tests.cluster.availability import is_served
from tests.cluster.history import History, WriteStatus, check
from tests.cluster.load import running_load
from tests.cluster.read_back import read_back
from tests.support.connection import ProxyConnection
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

OPERATIONS = 500


def restart_nodes(topology: Topology) -> None:
    """Restart one node after the other."""
    _restart(topology.service.nodes)


def restart_workers(topology: Topology) -> None:
    """Restart one worker after the other."""
    _restart(topology.service.workers)


def reload_nginx(topology: Topology) -> None:
    """Reload the configuration five times."""
    for _ in range(5):
        topology.proxy.reload()


@pytest.mark.parametrize("restart", [restart_nodes, restart_workers, reload_nginx])
async def test_no_request_fails_during(
    restart: Callable[[Topology], None], fault_topology: Topology, seed: int
) -> None:
    """Every request is served, and no guarantee is broken."""
    history = await record_history(fault_topology, lambda: restart(fault_topology), name=restart.__name__, seed=seed)
    assert [operation for operation in history.operations if not is_served(operation)] == []
    assert check(history) == []


async def test_a_killed_node_costs_only_the_requests_that_it_had(fault_topology: Topology, seed: int) -> None:
    """What fails was under way when the node was killed. NGINX repeats reads that have no response yet."""
    kill_times: list[float] = []

    def kill() -> None:
        kill_times.append(time.monotonic())
        fault_topology.service.nodes[1].kill()
        kill_times.append(time.monotonic())

    history = await record_history(fault_topology, kill, name="kill_node", seed=seed)
    started_at, ended_at = kill_times
    failed = [operation for operation in history.operations if not is_served(operation)]
    assert [
        operation for operation in failed if operation.started_at > ended_at or operation.ended_at < started_at
    ] == []
    assert [write for write in history.writes if write.status is WriteStatus.REFUSED] == []
    assert check(history) == []


async def record_history(topology: Topology, action: Callable[[], None], *, name: str, seed: int) -> History:
    """Run a load through NGINX while `action` runs, and read everything back."""
    urls = [topology.proxy.url]
    async with running_load(urls, prefix=f"{name}/{seed}", seed=seed, connect=ProxyConnection) as load:
        await load.wait_for_operations(OPERATIONS)
        await asyncio.to_thread(action)
        await load.wait_for_operations(OPERATIONS)
    await asyncio.to_thread(topology.restore)
    await read_back(urls, load.history)
    return load.history


def _restart(processes: Iterable[ServerProcess]) -> None:
    for process in processes:
        process.restart()
