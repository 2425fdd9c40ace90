"""Fixtures of the fault tests, and a table of how long each fault interrupted each service."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from random import SystemRandom

import pytest

from deploy.servers import Database, RabbitCluster, RedisServers
from tests.fixtures import required
from tests.servers.availability import Service
from tests.servers.endurance import Verdict
from tests.servers.links import LinkedTopology

_VERDICTS = pytest.StashKey[list[Verdict]]()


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


@pytest.fixture
def verdicts(pytestconfig: pytest.Config) -> list[Verdict]:
    """The rows of the table."""
    return pytestconfig.stash.setdefault(_VERDICTS, [])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print the table."""
    if verdicts := config.stash.get(_VERDICTS, []):
        terminalreporter.write_sep("=", "longest time without service, in s (failed requests)")
        terminalreporter.write_line(f"{'fault':36}{'server':>8}" + "".join(f"{service:>14}" for service in Service))
        for verdict in verdicts:
            figures = "".join(f"{f'{one.gap_s:.2f} ({one.failed})':>14}" for one in verdict.services)
            terminalreporter.write_line(f"{verdict.fault:36}{verdict.server_s:8.2f}{figures}")
