"""The faults of the long runs: those of the fault tests, and three more."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final

from deploy.servers.process import wait_until
from tests.cluster.fault_runner import Fault
from tests.cluster.test_faults import QUICK_FAULTS, SLOW_FAULTS
from tests.support.topology import Topology


def node_paused(topology: Topology) -> Fault:
    """A node hangs, and is behind the other one when it continues."""
    node = topology.service.nodes[1]
    return Fault(inject=node.pause, has_recovered=node.is_ready)


def node_stopped(topology: Topology) -> Fault:
    """A node shuts down and sends its watchers away."""
    node = topology.service.nodes[1]
    return Fault(inject=node.stop, has_recovered=node.is_ready)


def worker_paused(topology: Topology) -> Fault:
    """A worker hangs, and applies old writes when it continues."""
    worker = topology.service.workers[1]
    return Fault(inject=worker.pause, has_recovered=worker.is_ready)


FAULTS: Final = (*QUICK_FAULTS, *SLOW_FAULTS, node_paused, node_stopped, worker_paused)


async def inject[T: Topology](
    topology: T, make_fault: Callable[[T], Fault], counts: Counter[str], *, duration_s: float
) -> None:
    """Cause a fault, and repair it after `duration_s` and any failover."""
    fault = await asyncio.to_thread(make_fault, topology)
    try:
        await asyncio.to_thread(fault.inject)
        counts[make_fault.__name__] += 1
        await asyncio.sleep(duration_s)  # the duration of the fault
        if fault.fails_over:
            await asyncio.to_thread(
                wait_until, fault.has_recovered, timeout_s=120, what=f"failover: {make_fault.__name__}"
            )
        await asyncio.to_thread(fault.repair)
    finally:
        await asyncio.to_thread(topology.restore)
