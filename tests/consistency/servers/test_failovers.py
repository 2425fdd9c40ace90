"""Histories with failovers of PostgreSQL pass the checker. `python -m tests.consistency.servers` records many more."""

import secrets
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from random import Random

import pytest

from deploy.servers import PgBouncer, RabbitCluster, RedisServers, ReplicatedPostgres
from tests.cluster.fault_runner import Fault
from tests.consistency.checker import check
from tests.consistency.feed.faults import inject
from tests.consistency.servers.failovers import (
    FailoverTopology,
    former_primary_returns_and_node_restarts,
    standby_stalled_and_primary_killed,
)
from tests.consistency.servers.rounds import MAX_STALENESS_S, Round
from tests.support.fixtures import required

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["direct", "pgbouncer"])
def replicated(
    request: pytest.FixtureRequest, redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster
) -> Iterator[FailoverTopology]:
    """Nodes and workers on their own pair of PostgreSQL servers."""
    name = f"failovers-{secrets.token_hex(4)}"
    with (
        required(ReplicatedPostgres) as postgres,
        required(lambda: PgBouncer(postgres)) if request.param == "pgbouncer" else nullcontext() as pooler,
        required(lambda: FailoverTopology(redis_servers, rabbitmq_cluster, postgres, pooler, name=name)) as topology,
    ):
        yield topology


@pytest.mark.parametrize("make", [standby_stalled_and_primary_killed, former_primary_returns_and_node_restarts])
async def test_with_a_failover(
    replicated: FailoverTopology, make: Callable[[FailoverTopology], Fault], seed: int
) -> None:
    """No guarantee is broken, and the service is healthy afterwards."""
    former = replicated.postgres.primary
    load = Round(replicated.urls, replicated.proxy.url, Random(seed))
    history = await load.record(partial(inject, replicated, make, Counter[str](), duration_s=MAX_STALENESS_S))
    assert replicated.postgres.primary is not former
    assert check(history, faults=True, max_staleness_s=MAX_STALENESS_S).violations + load.violations == []
