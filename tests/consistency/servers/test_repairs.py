"""On real Redis and PostgreSQL, one node repairs the cache for all, and the staleness bound survives its faults."""

import secrets
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import pytest
from anyio.from_thread import start_blocking_portal

from deploy.servers import PostgresServer, RedisServers, Service
from deploy.servers.nodes import NodeProcess
from deploy.servers.process import wait_until
from deploy.servers.production import migrate
from deploy.servers.service import SettingValue
from tests.api.calls import get, make_client, metric, put
from tests.support.fixtures import required
from tests.support.links import Link

pytestmark = pytest.mark.slow

MAX_STALENESS_S = 5.0


class Cluster:
    """Three nodes that share a cache, and a writer without a cache. Only a repair makes its writes visible."""

    def __init__(self, stack: ExitStack, redis: RedisServers) -> None:
        self.postgres = postgres = stack.enter_context(required(PostgresServer))
        self.store_link = Link(postgres.nodes)
        portal = stack.enter_context(start_blocking_portal())
        stack.enter_context(portal.wrap_async_context_manager(self.store_link.serve()))

        settings: dict[str, SettingValue] = {
            "profile": "production",
            "queue.backend": "none",
            "cache.deadline_s": 1.0,  # for a busy machine
            "cache.redis.sentinels": [sentinel.address for sentinel in redis.sentinels],
            "cache.redis.master_name": redis.master_name,
            "cache.redis.password": redis.password,
            "store.backend": "postgres",
            "store.postgres.hosts": postgres.hosts,
            "store.postgres.username": postgres.user,
            "store.postgres.password": postgres.password,
        }
        writer_flags = ["--set=cache.backend=none"]
        reader_flags = [f"--set=store.postgres.hosts={self.store_link.addresses(postgres.nodes)}"]
        self.service = Service(settings, nodes=4, flags=lambda name: writer_flags if name == "node-1" else reader_flags)
        migrate(self.service.config)
        stack.enter_context(self.service)

        self.clients = {node: stack.enter_context(make_client(node)) for node in self.service.nodes}
        self.writer = self.clients.pop(self.service.nodes[0])

    def write_and_cache(self, key: str, value: object) -> None:
        """Write a key, and wait until it is cached."""
        wait_until(lambda: put(self.writer, key, value).is_success, timeout_s=30, what="the write")
        self.wait_for_hits(key, value)

    def wait_for_hits(self, key: str, value: object) -> None:
        """Wait until each node serves a value from the cache."""
        wait_until(
            lambda: all(read(client, key) == (value, "hit") for client in self.clients.values()),
            timeout_s=30,
            what="all nodes have a hit",
        )

    def find_repairer(self) -> NodeProcess:
        """Return the node that reads the log. Fail unless it is the only node that does so for three writes."""
        for _ in range(5):
            before = {node: count_steps(client) for node, client in self.clients.items()}
            for _ in range(3):
                self.write_and_cache("probe", secrets.token_hex(4))

            repairers = [node for node, client in self.clients.items() if count_steps(client) > before[node]]
            if len(repairers) == 1:
                return repairers[0]
        pytest.fail("several nodes keep reading the log")

    def others(self, node: NodeProcess) -> list[httpx.Client]:
        """Return the clients of the other nodes."""
        return [client for other, client in self.clients.items() if other is not node]


def read(client: httpx.Client, key: str) -> tuple[object, str]:
    """Return the value of a key or None, and how the node has used the cache."""
    response = get(client, key)
    value = response.json()["data"]["value"] if response.is_success else None
    return value, response.headers.get("Cache-Status", "").removeprefix("kvcore; ")


def count_steps(client: httpx.Client) -> float:
    """Return how often a node has fetched records from the log."""
    lines = client.get("/metrics").text.splitlines()
    counts = [line for line in lines if line.startswith("kvcore_backend_call_duration_seconds_count")]
    return sum(float(line.split()[-1]) for line in counts if '"log_records"' in line)


def count_clears(clients: list[httpx.Client]) -> float:
    """Return how often these nodes have cleared the cache."""
    return sum(metric(client, "kvcore_cache_clears_total") for client in clients)


def assert_quiet_key_hits(clients: list[httpx.Client], duration_s: float) -> None:
    """Keep reading the key that nobody writes."""
    end_at = time.monotonic() + duration_s
    while time.monotonic() < end_at:
        assert {read(client, "quiet") for client in clients} == {(1, "hit")}
        time.sleep(0.1)  # sets the pace of the loop


@pytest.fixture(scope="module")
def shared_cluster(redis_servers: RedisServers) -> Iterator[Cluster]:
    """The cluster of this file."""
    with ExitStack() as stack:
        cluster = Cluster(stack, redis_servers)
        cluster.write_and_cache("quiet", 1)
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """The cluster without faults, and with the key "quiet" in its cache."""
    shared_cluster.store_link.delay_s = 0
    shared_cluster.service.restore()
    shared_cluster.wait_for_hits("quiet", 1)
    return shared_cluster


@pytest.mark.parametrize("fault", [NodeProcess.kill, NodeProcess.pause])
def test_another_node_takes_over(cluster: Cluster, fault: Callable[[NodeProcess], None]) -> None:
    """The others repair a missed write within the bound, and never stop trusting the cache."""
    cluster.write_and_cache("key", "old")
    repairer = cluster.find_repairer()
    others = cluster.others(repairer)
    clears = count_clears(others)

    fault(repairer)
    put(cluster.writer, "key", "new").raise_for_status()
    assert_quiet_key_hits(others, MAX_STALENESS_S)
    assert [read(client, "key")[0] for client in others] == ["new", "new"]

    cluster.service.restore()
    assert_quiet_key_hits(others, 1)
    assert read(cluster.clients[repairer], "key")[0] == "new"
    assert count_clears(others) == clears


def test_waiting_nodes_notice_a_restore(cluster: Cluster) -> None:
    """A snapshot of the disk keeps the epoch, and the repairer is paused. The checkpoint then covers the whole log."""
    server = cluster.postgres.primary
    data, snapshot = server.folder / "data", server.folder / "snapshot"
    cluster.write_and_cache("key", "in the snapshot")
    server.stop()
    subprocess.run(["cp", "-a", data, snapshot], check=True)
    server.start()
    cluster.write_and_cache("key", "lost")

    repairer = cluster.find_repairer()
    others = cluster.others(repairer)
    repairer.pause()
    server.stop()
    data.rename(server.folder / "lost")
    snapshot.rename(data)
    server.start()

    def is_restored(clients: list[httpx.Client]) -> bool:
        return all(read(client, "key") == ("in the snapshot", "hit") for client in clients)

    wait_until(lambda: is_restored(others), timeout_s=MAX_STALENESS_S, what="the lost value leaves the cache")
    repairer.resume()
    assert read(cluster.clients[repairer], "key")[0] != "lost"
    wait_until(lambda: is_restored([*cluster.clients.values()]), timeout_s=30, what="all nodes trust the cache")


def test_the_cache_survives_an_import_at_a_distance(cluster: Cluster) -> None:
    """The database is 20 ms away, and gets 10 MB of keys."""
    cluster.store_link.delay_s = 0.02
    clients = list(cluster.clients.values())

    def import_keys() -> None:
        for batch in range(300):
            operations = [{"op": "put", "key": f"import/{batch}/{number:01000}", "value": 1} for number in range(33)]
            cluster.writer.post("/batch", json={"operations": operations}).raise_for_status()

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(import_keys)
        while not writing.done():
            assert_quiet_key_hits(clients, 0.5)
        writing.result()
    assert_quiet_key_hits(clients, MAX_STALENESS_S)
