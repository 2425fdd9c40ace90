"""Writes that are accepted while the database is down are all applied afterwards."""

import asyncio
from random import Random

import pytest

from kvcore.testing.waiting import eventually
from tests.cluster.history import History, WriteStatus, check
from tests.cluster.load import Client
from tests.cluster.read_back import read_back
from tests.support.topology import Topology

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WRITES = 24_000
"""They go to more keys than the cache holds."""
CLIENTS = 64


async def test_accepted_writes_are_applied_when_the_database_is_back(fault_topology: Topology, seed: int) -> None:
    """Every write is accepted, and each key ends with its newest value."""
    history, random = History(), Random(seed)
    applied = fault_topology.mutation_count()
    for node in fault_topology.database.nodes:
        await asyncio.to_thread(node.kill)
    # Half of the writes have a key of their own, the others share a few keys.
    keys = iter([f"backlog/{number if number % 2 else random.randrange(100)}" for number in range(WRITES)])

    async def write_keys(client: Client) -> None:
        for key in keys:
            await client.put(key)
        client.close()

    async with asyncio.TaskGroup() as group:
        for number in range(CLIENTS):
            urls = fault_topology.urls[number % 2 :]
            group.create_task(write_keys(Client(f"backlog{number}", urls, history, random)))
    await asyncio.to_thread(fault_topology.database.restore)

    async def all_applied() -> bool:
        return await asyncio.to_thread(fault_topology.mutation_count) >= applied + WRITES

    await eventually(all_applied, timeout_s=300, what="all writes are applied")
    await read_back(fault_topology.urls, history)
    assert {write.status for write in history.writes} == {WriteStatus.ACKNOWLEDGED}
    assert check(history) == []
