"""Kill or pause each server, node and worker under load, and check what the clients saw."""

from collections.abc import Callable, Sequence

import pytest

from deploy.servers import ServerProcess
from tests.cluster.availability import Service
from tests.cluster.fault_runner import Fault, FaultReport, run_with_fault
from tests.cluster.probes import database_is_up, leader_is_elected, master_was_replaced, redis_master_is_up
from tests.support.topology import Topology

WITHOUT_STORE = (Service.WRITES, Service.CACHED)
"""What is served without the store: accepted writes, and reads of cached values."""


def redis_master_killed(topology: Topology) -> Fault:
    """A replica becomes the master."""
    master = topology.redis.current_master()
    return Fault(inject=master.kill, has_recovered=master_was_replaced(topology.redis, master), fails_over=True)


def redis_master_paused(topology: Topology) -> Fault:
    """A replica becomes the master, and the old master returns as a replica."""
    master = topology.redis.current_master()
    return Fault(inject=master.pause, has_recovered=master_was_replaced(topology.redis, master), fails_over=True)


def sentinel_killed(topology: Topology) -> Fault:
    """The other two are enough."""
    return Fault(inject=topology.redis.sentinels[0].kill, has_recovered=redis_master_is_up(topology.redis))


def all_redis_killed(topology: Topology) -> Fault:
    """The store serves all reads."""
    return Fault(inject=lambda: kill_all(topology.redis.processes), has_recovered=redis_master_is_up(topology.redis))


def rabbitmq_follower_killed(topology: Topology) -> Fault:
    """The other two nodes are a majority."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    node = next(node for node in topology.rabbit.nodes if node is not leader)
    return Fault(inject=node.kill, has_recovered=leader_is_elected(topology.rabbit, node), fails_over=True)


def rabbitmq_leader_killed(topology: Topology) -> Fault:
    """The node that takes the writes dies, and another one takes over."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    return Fault(inject=leader.kill, has_recovered=leader_is_elected(topology.rabbit, leader), fails_over=True)


def rabbitmq_leader_paused(topology: Topology) -> Fault:
    """The node that takes the writes hangs, and goes on before the others replace it."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    return Fault(inject=leader.pause, has_recovered=leader_is_elected(topology.rabbit, leader))


def rabbitmq_leader_paused_for_long(topology: Topology) -> Fault:
    """The others elect another leader after ten seconds."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    return Fault(inject=leader.pause, has_recovered=leader_is_elected(topology.rabbit, leader), fails_over=True)


def all_rabbitmq_killed(topology: Topology) -> Fault:
    """Writes go straight to the store, and the queues are intact afterwards."""
    nodes = topology.rabbit.nodes
    return Fault(inject=lambda: kill_all(nodes), has_recovered=leader_is_elected(topology.rabbit, nodes[0]))


def database_killed(topology: Topology) -> Fault:
    """Writes are accepted, and cached values are read."""
    nodes = topology.database.nodes
    return Fault(
        inject=lambda: kill_all(nodes), has_recovered=database_is_up(topology.database), required_services=WITHOUT_STORE
    )


def database_paused(topology: Topology) -> Fault:
    """As for a kill, but connections stay open, and statements that were sent run later."""
    nodes = topology.database.nodes
    return Fault(
        inject=lambda: _pause(nodes), has_recovered=database_is_up(topology.database), required_services=WITHOUT_STORE
    )


def worker_killed(topology: Topology) -> Fault:
    """A worker dies while it holds a batch that the paused database does not take."""
    return Fault(
        inject=lambda: _pause(topology.database.nodes),
        has_recovered=database_is_up(topology.database),
        repair=topology.service.workers[0].kill,
        required_services=WITHOUT_STORE,
    )


def node_killed(topology: Topology) -> Fault:
    """The clients of a node that dies go to the other one."""
    node = topology.service.nodes[0]
    return Fault(inject=node.kill, has_recovered=node.is_ready)


QUICK_FAULTS = (redis_master_killed,)
SLOW_FAULTS = (
    redis_master_paused,
    sentinel_killed,
    all_redis_killed,
    rabbitmq_follower_killed,
    rabbitmq_leader_killed,
    rabbitmq_leader_paused,
    rabbitmq_leader_paused_for_long,
    all_rabbitmq_killed,
    database_killed,
    database_paused,
    worker_killed,
    node_killed,
)


@pytest.mark.parametrize(
    "fault", [*QUICK_FAULTS, *(pytest.param(fault, marks=pytest.mark.slow) for fault in SLOW_FAULTS)]
)
async def test_guarantees_hold_when(
    fault: Callable[[Topology], Fault], fault_topology: Topology, seed: int, fault_reports: list[FaultReport]
) -> None:
    """What does not need the dead part is served, everything is served afterwards, and no guarantee is broken."""
    report = await run_with_fault(fault_topology, fault, seed=seed)
    fault_reports.append(report)
    assert report.violations == [], str(report.violations)  # pytest would cut out the reason
    if fault is not node_killed:  # its clients lose a connection each
        assert report.failed(Service.CACHED) == 0


def kill_all(processes: Sequence[ServerProcess]) -> None:
    """Kill these processes."""
    for process in processes:
        process.kill()


def _pause(processes: Sequence[ServerProcess]) -> None:
    for process in processes:
        process.pause()
