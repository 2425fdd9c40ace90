"""Kill or pause each server, node and worker under load, and check what the clients saw."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from deploy.servers import ServerProcess
from tests.servers.availability import Service
from tests.servers.endurance import Fault, Verdict, endure
from tests.servers.probes import database_answers, leader_is_elected, redis_master_answers, take_over
from tests.topology import Topology

WITHOUT_STORE = (Service.WRITES, Service.CACHED)
"""What is served without the store: accepted writes, and reads of cached values."""


def redis_master_killed(topology: Topology) -> Fault:
    """A replica becomes the master."""
    master = topology.redis.current_master()
    return Fault(strike=master.kill, is_over=take_over(topology.redis, master), fails_over=True)


def redis_master_paused(topology: Topology) -> Fault:
    """A replica becomes the master, and the old master returns as a replica."""
    master = topology.redis.current_master()
    return Fault(strike=master.pause, is_over=take_over(topology.redis, master), fails_over=True)


def sentinel_killed(topology: Topology) -> Fault:
    """The other two are enough."""
    return Fault(strike=topology.redis.sentinels[0].kill, is_over=redis_master_answers(topology.redis))


def all_redis_killed(topology: Topology) -> Fault:
    """The store answers all reads."""
    return Fault(strike=lambda: _kill(topology.redis.processes), is_over=redis_master_answers(topology.redis))


def rabbitmq_follower_killed(topology: Topology) -> Fault:
    """The other two nodes are a majority."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    node = next(node for node in topology.rabbit.nodes if node is not leader)
    return Fault(strike=node.kill, is_over=leader_is_elected(topology.rabbit, node), fails_over=True)


def rabbitmq_leader_killed(topology: Topology) -> Fault:
    """The node that takes the writes dies, and another one takes over."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    return Fault(strike=leader.kill, is_over=leader_is_elected(topology.rabbit, leader), fails_over=True)


def rabbitmq_leader_paused(topology: Topology) -> Fault:
    """The node that takes the writes hangs, and goes on before the others replace it."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    return Fault(strike=leader.pause, is_over=leader_is_elected(topology.rabbit, leader))


def rabbitmq_leader_paused_for_long(topology: Topology) -> Fault:
    """The others elect another leader after ten seconds."""
    leader = topology.rabbit.queue_leader(f"{topology.name}.writes")
    return Fault(strike=leader.pause, is_over=leader_is_elected(topology.rabbit, leader), fails_over=True)


def all_rabbitmq_killed(topology: Topology) -> Fault:
    """Writes go straight to the store, and the queues are intact afterwards."""
    nodes = topology.rabbit.nodes
    return Fault(strike=lambda: _kill(nodes), is_over=leader_is_elected(topology.rabbit, nodes[0]))


def database_killed(topology: Topology) -> Fault:
    """Writes are accepted, and cached values are read."""
    nodes = topology.database.nodes
    return Fault(strike=lambda: _kill(nodes), is_over=database_answers(topology.database), served=WITHOUT_STORE)


def database_paused(topology: Topology) -> Fault:
    """As for a kill, but connections stay open, and statements that were sent run later."""
    nodes = topology.database.nodes
    return Fault(strike=lambda: _pause(nodes), is_over=database_answers(topology.database), served=WITHOUT_STORE)


def worker_killed(topology: Topology) -> Fault:
    """A worker dies while it holds a batch that the paused database does not take."""
    return Fault(
        strike=lambda: _pause(topology.database.nodes),
        is_over=database_answers(topology.database),
        repair=topology.service.workers[0].kill,
        served=WITHOUT_STORE,
    )


def node_killed(topology: Topology) -> Fault:
    """The clients of a node that dies go to the other one."""
    node = topology.service.nodes[0]
    return Fault(strike=node.kill, is_over=node.is_ready)


QUICK = (redis_master_killed, rabbitmq_leader_killed, database_paused)
SLOW = (
    redis_master_paused,
    sentinel_killed,
    all_redis_killed,
    rabbitmq_follower_killed,
    rabbitmq_leader_paused,
    rabbitmq_leader_paused_for_long,
    all_rabbitmq_killed,
    database_killed,
    worker_killed,
    node_killed,
)


@pytest.mark.parametrize("fault", [*QUICK, *(pytest.param(fault, marks=pytest.mark.slow) for fault in SLOW)])
async def test_guarantees_hold_when(
    fault: Callable[[Topology], Fault], harmed: Topology, seed: int, verdicts: list[Verdict]
) -> None:
    """What does not need the dead part is served, everything is served afterwards, and no guarantee is broken."""
    verdict = await endure(harmed, fault, seed=seed)
    verdicts.append(verdict)
    assert verdict.violations == []
    if fault is not node_killed:  # its clients lose a connection each
        assert verdict.failed(Service.CACHED) == 0


def _kill(processes: Sequence[ServerProcess]) -> None:
    for process in processes:
        process.kill()


def _pause(processes: Sequence[ServerProcess]) -> None:
    for process in processes:
        process.pause()
