"""The writes of Redis clients are linearizable with their replies, on two nodes that share a PostgreSQL."""

import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from deploy.servers import ReplicatedPostgres
from deploy.servers.nodes import running_node
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from tests.consistency.checker import check
from tests.consistency.servers.redis_clients import RedisLoad
from tests.support.fixtures import required

pytestmark = [pytest.mark.slow, pytest.mark.servers]


@pytest.fixture
def postgres() -> Iterator[ReplicatedPostgres]:
    """Run a primary with a synchronous standby."""
    with required(ReplicatedPostgres) as servers:
        yield servers


@pytest.fixture
def load(postgres: ReplicatedPostgres, seed: int) -> Iterator[RedisLoad]:
    """Run the nodes, and provide their clients."""
    ports = [free_port(), free_port()]
    settings = {"store": postgres.url(), "cache": "none"}
    with ExitStack() as stack:
        for port in ports:
            stack.enter_context(running_node(settings | {"plugins.resp.port": str(port)}))
        yield RedisLoad(ports, seed)


def wait_for_operations(load: RedisLoad, count: int) -> None:
    """Wait until the history has grown by `count`."""
    target = load.count + count
    wait_until(lambda: load.count >= target, timeout_s=120, what="the clients go on")


def test_without_faults(load: RedisLoad) -> None:
    """For example, no `SET` vanishes unless a `DEL` counts it."""
    with load.running():
        wait_for_operations(load, 6000)

    assert check(load.history(), faults=False).violations == []
    assert {result for _, result in load.results} == {"ok"}


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_with_a_failover(load: RedisLoad, postgres: ReplicatedPostgres, fault: str) -> None:
    """The primary dies, or first hangs for a while. Only the writes that it was committing may fail."""
    with load.running():
        wait_for_operations(load, 1500)
        if fault == "pause":
            postgres.primary.pause()
            time.sleep(3)  # the length of the fault
        postgres.primary.kill()
        postgres.promote()
        wait_for_operations(load, 1500)

    print(load.results)
    assert check(load.history(), faults=True).violations == []
    assert {result for _, result in load.results} <= {"ok", "unknown"}
    assert not load.results["GET", "unknown"]
    assert sum(count for (_, result), count in load.results.items() if result == "unknown") <= 8
