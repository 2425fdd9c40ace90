"""Fixtures for the production topology and its faults."""

import os
import secrets
from collections.abc import Iterator
from random import SystemRandom

import pytest

from deploy.servers import Database, RabbitCluster, RedisServers
from tests.support.fixtures import required
from tests.support.links import LinkedTopology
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


@pytest.fixture
def seed() -> int:
    """A new seed for each test; set FAULTS_SEED to repeat one."""
    seed = int(os.environ.get("FAULTS_SEED") or SystemRandom().randrange(1_000_000))
    print(f"FAULTS_SEED={seed}")
    return seed


@pytest.fixture(scope="module")
def linked_topology(
    redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database
) -> Iterator[LinkedTopology]:
    """Other nodes and workers on the servers of the session, with links that can be cut."""
    name = f"linked-{secrets.token_hex(4)}"
    with required(lambda: LinkedTopology(redis_servers, rabbitmq_cluster, database, name=name)) as topology:
        yield topology


@pytest.fixture
def linked(linked_topology: LinkedTopology) -> Iterator[LinkedTopology]:
    """That topology for one test. Its links and processes are restored afterwards."""
    yield linked_topology
    linked_topology.restore()
