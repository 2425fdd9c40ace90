"""Fixtures for the production topology."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from deploy.servers import Database, RabbitCluster, RedisServers
from tests.support.fixtures import required
from tests.support.topology import Topology


@pytest.fixture(scope="session")
def topology(redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database) -> Iterator[Topology]:
    """Two nodes behind NGINX and two workers, on the servers of the session."""
    with required(lambda: Topology(redis_servers, rabbitmq_cluster, database)) as topology:
        yield topology


@pytest.fixture
def fault_topology(topology: Topology) -> Iterator[Topology]:
    """The topology, for a test that kills or pauses parts of it; they are restored afterwards."""
    yield topology
    topology.restore()
