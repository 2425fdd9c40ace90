"""Each queue gets three replicas, even if one RabbitMQ node is ready long before the others."""

import asyncio
import json
import re
from pathlib import Path
from typing import Final

import httpx
import pytest
import yaml

from deploy.local.topology import Topology
from deploy.servers import RabbitCluster
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.system.secret import Secret
from kvcore_queue_rabbitmq import RabbitSettings
from tests.deploy.monitoring.expressions import parse_names
from tests.deploy.monitoring.monitoring import alerts, read
from tests.plugins.queue_rabbitmq.queue_operations import connected_queue
from tests.support.fixtures import required

DEPLOY: Final = Path(__file__).parents[2] / "deploy"
RECONCILIATION: Final = "".join(re.findall(r"(?m)^quorum_queue\..*\n", (DEPLOY / "compose/rabbitmq.conf").read_text()))
QUEUES: Final = RabbitSettings().queues().keys()


def count_replicas(cluster: RabbitCluster) -> dict[str, int]:
    """Return the number of replicas of each of kvcore's queues."""
    queues = json.loads(cluster.ctl("list_queues", "--quiet", "--formatter=json", "name", "members"))
    return {queue["name"]: len(queue["members"]) for queue in queues if queue["name"] in QUEUES}


def list_reported_queues(port: int) -> set[str]:
    """Return the queues for which the alert counts a replica on the node with this port for metrics."""
    (job,) = [job for job in read("prometheus.yml")["scrape_configs"] if job["job_name"] == "rabbitmq-queues"]
    names = parse_names(alerts()["KvcoreQueueReplicasMissing"]["expr"]).metrics
    lines = httpx.get(f"http://{HOST}:{port}{job['metrics_path']}", timeout=30).text.splitlines()
    text = "\n".join(line for line in lines if line.partition("{")[0] in names)
    return set(re.findall(r'queue="([^"]+)"', text))


async def declare_queues(cluster: RabbitCluster) -> None:
    """Connect to the first node, as kvcore does at its start."""
    settings = RabbitSettings(hosts=(cluster.hosts[0],), username=cluster.username, password=Secret(cluster.password))
    async with connected_queue(settings):
        pass


def test_kubernetes_and_the_guide_have_the_settings_of_compose() -> None:
    """So the test with real servers covers them too."""
    cluster, _ = yaml.safe_load_all((DEPLOY / "kubernetes/servers/rabbitmq.yaml").read_text())
    log_limit = "raft.wal_max_size_bytes = 32000000\n"
    assert cluster["spec"]["rabbitmq"]["additionalConfig"] == RECONCILIATION + log_limit + "net_ticktime = 10\n"
    assert RECONCILIATION in (DEPLOY.parent / "plugins/queue_rabbitmq/README.md").read_text()


@pytest.mark.slow
@pytest.mark.servers
def test_rabbitmq_adds_missing_replicas_and_reports_them(request: pytest.FixtureRequest) -> None:
    """With the settings of Compose, queues grow from one replica to three. The metrics for the alert show that."""
    cluster = required(RabbitCluster)
    request.addfinalizer(cluster.stop)
    (cluster.folder / "enabled_plugins").write_text("[rabbitmq_prometheus].")
    config = cluster.folder / "rabbitmq.conf"
    original, ports = config.read_text(), [free_port() for _ in cluster.nodes]
    # RabbitMQ 4 would otherwise wait for the other nodes for half a minute before it starts alone.
    original += "cluster_formation.discovery_retry_limit = 1\n"

    def start(number: int, settings: str) -> None:
        config.write_text(f"{original}{settings}prometheus.tcp.ip = {HOST}\nprometheus.tcp.port = {ports[number]}\n")
        cluster.nodes[number].start()

    cluster.processes[0].start()  # the port mapper
    start(0, "")
    asyncio.run(declare_queues(cluster))
    start(1, "")
    assert count_replicas(cluster) == dict.fromkeys(QUEUES, 1)
    wait_until(lambda: list_reported_queues(ports[0]) == QUEUES, timeout_s=30, what="the replicas are reported")
    assert list_reported_queues(ports[1]) == set()

    if cluster.version.startswith("RabbitMQ 3."):  # 3.10 lacks the settings, so do what the page about alerts says
        start(2, "")
        for name in cluster.names[1:]:
            cluster.ctl("eval", f"""rabbit_quorum_queue:grow('{name}', <<".*">>, <<"^kvcore[.]">>, all).""")
    else:
        cluster.nodes[0].stop()
        start(0, RECONCILIATION)
        start(2, RECONCILIATION)

    wait_until(
        lambda: all(list_reported_queues(port) == QUEUES for port in ports),
        timeout_s=120,
        what="each node reports a replica of each queue",
        max_delay_s=1,
    )
    wait_until(lambda: set(count_replicas(cluster).values()) == {3}, timeout_s=30, what="each queue has three members")


@pytest.mark.slow
@pytest.mark.servers
def test_the_local_stack_starts_kvcore_after_the_brokers(monkeypatch: pytest.MonkeyPatch) -> None:
    """This order also works with RabbitMQ 3.10, which cannot add replicas by itself."""
    topology = required(lambda: Topology(nodes=1, workers=1))
    wait_for_brokers = topology.rabbit.wait_until_healthy

    def wait_and_check() -> None:
        wait_for_brokers()
        assert not any(process.is_running for process in topology.service.processes)

    monkeypatch.setattr(topology.rabbit, "wait_until_healthy", wait_and_check)
    with topology:
        assert count_replicas(topology.rabbit) == dict.fromkeys(QUEUES, 3)
