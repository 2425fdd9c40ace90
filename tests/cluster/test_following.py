"""The example plugin follows the change feed in a worker and a node, on real servers."""

import os
import signal
import time
from pathlib import Path

import pytest

from deploy.servers.database import Database
from deploy.servers.nodes import running_node, running_worker
from deploy.servers.production import production_settings
from deploy.servers.rabbitmq import RabbitCluster
from deploy.servers.redis import RedisServers
from kvcore.client import Client

pytestmark = pytest.mark.slow


def wait_for_records(client: Client, count: int) -> None:
    """Wait until the plugin has written exactly this many records."""
    deadline_at = time.monotonic() + 40
    while (found := len(list(client.keys("audit/")))) < count and time.monotonic() < deadline_at:
        time.sleep(0.1)  # the plugin works in the background
    assert found == count


def test_a_node_takes_over_from_a_killed_worker(
    redis_servers: RedisServers,
    rabbitmq_cluster: RabbitCluster,
    database: Database,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only one of them handles changes at a time, and none is missed."""
    (info := tmp_path / "audit-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: audit\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[kvcore.plugins]\naudit = kvcore_audit\n")
    for folder in (tmp_path, Path(__file__).parents[2] / "examples/audit"):
        monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    settings = production_settings(redis_servers, rabbitmq_cluster, database, name="following")
    settings["plugins.audit.prefix"] = "orders/"
    with running_worker(settings) as worker, running_node(settings) as node, Client(node.url) as client:
        for number in range(20):
            client.put(f"orders/{number}", number)
        wait_for_records(client, 20)
        assert "audit_records_total 0.0" in node.get("/metrics")[1]
        worker.signal(signal.SIGKILL)
        for number in range(20, 40):
            client.put(f"orders/{number}", number, ack="stored")
        wait_for_records(client, 40)
        node.signal(signal.SIGTERM)
        assert node.wait() == 0
