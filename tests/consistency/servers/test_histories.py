"""Histories of real nodes pass the consistency checker. `python -m tests.consistency.servers` records many more."""

from collections import Counter
from functools import partial
from random import Random

import pytest

from tests.cluster.test_faults import redis_master_killed
from tests.consistency.checker import Write, check
from tests.consistency.feed.faults import inject, node_paused
from tests.consistency.servers.faults import MakeFault, cache_cleared_during_backlog, partition
from tests.consistency.servers.rounds import MAX_STALENESS_S, Round
from tests.support.links import Direction, LinkedTopology
from tests.support.topology import Topology

pytestmark = pytest.mark.slow


async def test_without_faults(topology: Topology, seed: int) -> None:
    """Every write gets a definite result, and no read or condition misses what it must see."""
    load = Round(topology.urls, topology.proxy.url, Random(seed))
    history = await load.record(None, operations=600)
    assert check(history, faults=False).violations + load.violations == []
    # The 412 of a transaction makes its other writes "not-applied", so its own result counts instead.
    results = {write.result for write in history if isinstance(write, Write) and write.note != "transaction"}
    assert results == {"ok", "condition-failed"}
    assert [name for name in load.transactions.counts if name.endswith(("unknown", "not-applied"))] == []


@pytest.mark.parametrize(
    "make",
    [
        partition("node-1 cache", "node-1 queue", ending="killed"),
        partition("node-1 cache", "worker-1 cache", "worker-2 cache", direction=Direction.REQUESTS),
        partition("node-1 store", direction=Direction.RESPONSES, ending="dropped"),
        redis_master_killed,
        cache_cleared_during_backlog,
        node_paused,
    ],
)
async def test_with_a_fault(linked: LinkedTopology, make: MakeFault, seed: int) -> None:
    """No guarantee is broken by a fault that lasts longer than the cache may be stale."""
    fault = partial(inject, linked, make, Counter[str](), duration_s=2 * MAX_STALENESS_S)
    load = Round(linked.urls, linked.proxy.url, Random(seed))
    history = await load.record(fault)
    assert check(history, faults=True, max_staleness_s=MAX_STALENESS_S).violations + load.violations == []
