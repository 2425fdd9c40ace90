"""Runs a load while something fails, and checks the history."""

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial

import msgspec

from deploy.servers.process import wait_until
from tests.cluster.availability import Availability, Service, availability
from tests.cluster.history import Violation, check
from tests.cluster.load import running_load
from tests.cluster.read_back import read_back
from tests.support.topology import Topology

_RECOVERY_TIMEOUT_S = 120.0
_OPERATIONS = 500
"""How many operations clients do before, during and after a fault."""


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """Something that fails.

    Attributes:
        inject: Makes it fail.
        has_recovered: Asks the server itself, not kvcore, whether it serves.
        repair: What to do before the topology is restored.
        fails_over: Whether the server recovers without repair.
        required_services: What kvcore must serve before the repair.
    """

    inject: Callable[[], object]
    has_recovered: Callable[[], bool]
    repair: Callable[[], None] = lambda: None
    fails_over: bool = False
    required_services: Collection[Service] = tuple(Service)


class FaultReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a run with one fault. `server_downtime_s`: how long the server itself did not serve."""

    fault: str
    server_downtime_s: float
    services: list[Availability]
    violations: list[Violation]

    def failed(self, service: Service) -> int:
        """Return how many operations of a service failed."""
        return next(stats.failed for stats in self.services if stats.service is service)


async def run_with_fault(topology: Topology, make_fault: Callable[[Topology], Fault], *, seed: int) -> FaultReport:
    """Run a load through a fault and its repair, and return the report.

    Raises:
        AssertionError: a service that must be available was not, within 90 s.
    """
    fault = await asyncio.to_thread(make_fault, topology)
    name = make_fault.__name__
    async with running_load(topology.urls, prefix=name, seed=seed) as load:
        await load.wait_for_operations(_OPERATIONS)
        await load.wait_until_served(Service, since_s=time.monotonic())
        injected_at = time.monotonic()
        await asyncio.to_thread(fault.inject)
        async with asyncio.TaskGroup() as group:
            recovery = group.create_task(_wait_for_recovery(fault.has_recovered, f"the server is back: {name}"))
            await load.wait_for_operations(_OPERATIONS)
            await load.wait_until_served(fault.required_services, since_s=time.monotonic())
            if fault.fails_over:
                await recovery
            await asyncio.to_thread(fault.repair)
            await asyncio.to_thread(topology.restore)
        await load.wait_until_served(Service, since_s=time.monotonic())
        await load.wait_for_operations(_OPERATIONS)
    await read_back(topology.urls, load.history)
    return FaultReport(
        fault=name,
        server_downtime_s=recovery.result() - injected_at,
        services=availability(load.history, since_s=injected_at),
        violations=check(load.history),
    )


async def _wait_for_recovery(has_recovered: Callable[[], bool], what: str) -> float:
    await asyncio.to_thread(partial(wait_until, has_recovered, timeout_s=_RECOVERY_TIMEOUT_S, what=what))
    return time.monotonic()
