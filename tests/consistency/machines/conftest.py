"""Three machines on the servers of the session."""

import secrets

import pytest

from tests.consistency.machines.cluster import Machines


@pytest.fixture
def machines(redis_servers, rabbitmq_cluster, database):
    machines = Machines(redis_servers, rabbitmq_cluster, database, name=f"machines{secrets.token_hex(4)}")
    try:
        with machines.running():
            machines.wait_until_ready_for_failover()
            yield machines
    finally:
        redis_servers.restore()
        rabbitmq_cluster.restore()
