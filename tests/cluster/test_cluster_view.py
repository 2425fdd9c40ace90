"""The cluster view of the production topology, through NGINX."""

import time
from collections import Counter
from collections.abc import Callable, Iterator

import httpx
import pytest

from deploy.servers.process import wait_until
from kvcore.client import Client, Cluster
from tests.support.kvctl import kvctl
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

Wait = Callable[[Callable[[Cluster], bool]], Cluster]


@pytest.fixture
def wait_for(fault_topology: Topology) -> Iterator[Wait]:
    """Provide a function that returns the first view with a property. The cluster is healthy at the start."""
    with Client(fault_topology.proxy.url) as client:

        def wait_for(condition: Callable[[Cluster], bool]) -> Cluster:
            views: list[Cluster] = []

            def is_met() -> bool:
                views[:] = [client.admin.cluster()]
                return condition(views[0])

            try:
                wait_until(is_met, timeout_s=30, what="the view shows it")
            finally:
                print(views)  # shown if the test fails
            return views[0]

        wait_for(lambda view: view.status == "healthy" and (view.metrics.nodes, view.metrics.workers) == (2, 2))
        yield wait_for


def get_statuses(view: Cluster) -> dict[str, str]:
    """Return the status of each process and server by its address."""
    statuses = {server.address: server.status for tier in view.tiers.values() for server in tier.servers}
    return statuses | {process.address: process.status for process in view.processes}


def test_it_shows_every_process_and_server_and_no_password(topology: Topology, wait_for: Wait) -> None:
    """Each has a role and a version."""
    view = wait_for(lambda _: True)
    servers = [server for tier in view.tiers.values() for server in tier.servers]
    roles = Counter(server.role for server in servers)
    assert roles["master"] == 1
    assert roles["replica"] == 2
    assert roles["sentinel"] == 3
    assert roles["broker"] == 3
    assert roles["primary"] == 1 or roles["node"] == 3
    assert all(server.version for server in servers)
    assert {process.address for process in view.processes} == {part.address for part in topology.service.processes}
    assert topology.redis.password not in repr(view)


def test_the_traffic_is_that_of_all_nodes(topology: Topology, wait_for: Wait) -> None:
    """The first node gets only reads and the second only deletes. Each shows both, and the lag of the workers."""
    with httpx.Client(timeout=30) as http:

        def shows_both(url: str) -> bool:
            http.get(f"{topology.urls[0]}/kv/cluster-view")
            http.delete(f"{topology.urls[1]}/kv/cluster-view")
            metrics = http.get(f"{url}/metrics/cluster").json()
            return all(
                (metrics["requests_per_s"]["reads"], metrics["requests_per_s"]["deletes"], metrics["queue_lag_s"])
            )

        wait_until(lambda: all(map(shows_both, topology.urls)), timeout_s=30, what="both nodes show all traffic")


def test_metrics_through_nginx_show_the_workers_and_the_servers(topology: Topology, wait_for: Wait) -> None:
    """NGINX asks only nodes. They still respond while the store hangs, and name no address."""

    def read(name: str) -> float:
        text = httpx.get(f"{topology.proxy.url}/metrics", timeout=10).text  # the default timeout of Prometheus
        assert "127.0.0.1" not in text
        return float(text.partition(f"\nkvcore_cluster_{name} ")[2].split()[0])

    assert httpx.put(f"{topology.proxy.url}/kv/cluster-view", json=1, timeout=30).status_code == 202
    wait_until(lambda: read("worker_writes_per_second") > 0, timeout_s=30, what="the workers' rate rises")
    assert read('processes{role="worker",status="healthy"}') == 2
    assert read('servers{status="up",tier="queue"}') == 3

    for process in topology.database.processes:
        process.pause()
    wait_until(lambda: read('tier_up{tier="store"}') == 0, timeout_s=30, what="the store is shown as down")


def test_a_redis_failover_appears_within_seconds(topology: Topology, wait_for: Wait) -> None:
    """No node or worker is missing meanwhile."""
    master = topology.redis.current_master()

    def has_new_master(view: Cluster) -> bool:
        assert view.metrics.nodes == 2
        assert view.metrics.workers == 2
        servers = view.tiers["cache"].servers
        return any(
            server.role == "master" and server.status == "up" and server.address != master.address for server in servers
        )

    master.kill()
    killed_at = time.monotonic()
    wait_for(lambda view: get_statuses(view)[master.address] == "down")
    down_s = time.monotonic() - killed_at
    view = wait_for(has_new_master)
    print(f"shown as down after {down_s:.1f} s, the new master after {time.monotonic() - killed_at:.1f} s")
    assert down_s < 5
    assert view.status == "degraded"
    assert all(server.version for server in view.tiers["cache"].servers)


def test_a_crash_is_shown_while_the_store_hangs(topology: Topology, wait_for: Wait) -> None:
    """The reports go through the cache then. After its restart, the worker is listed once."""
    crashed, running = topology.service.workers
    for process in topology.database.processes:
        process.pause()
    crashed.kill()
    view = wait_for(lambda view: get_statuses(view)[crashed.address] == "gone" and view.tiers["store"].status == "down")
    assert view.metrics.nodes == 2
    assert view.metrics.workers == 1
    wait_for(
        lambda view: {get_statuses(view).get(server.address) for server in topology.database.processes} == {"down"}
    )
    wait_for(lambda view: get_statuses(view)[running.address] == "unhealthy")
    topology.restore()
    assert len(wait_for(lambda view: view.status == "healthy").processes) == 4


def test_a_broker_that_is_down_is_shown(topology: Topology, wait_for: Wait) -> None:
    """The queue still works."""
    broker = topology.rabbit.nodes[0]
    broker.pause()
    wait_for(lambda view: get_statuses(view)[broker.address] == "down" and view.tiers["queue"].status == "degraded")


def test_the_lag_is_not_blank_while_no_worker_runs(topology: Topology, wait_for: Wait) -> None:
    """Only workers measure it, so `kvctl status` says that they are missing."""
    for worker in topology.service.workers:
        worker.stop()
    with Client(topology.proxy.url) as client:
        client.put("cluster-view", 1, ack="accepted")

    def says_so() -> bool:
        lines = kvctl("status", "--url", topology.proxy.url).stdout.splitlines()
        return ["queue", "lag", "no", "worker"] in map(str.split, lines)

    wait_until(says_so, timeout_s=30, what="kvctl status shows that no worker runs")
