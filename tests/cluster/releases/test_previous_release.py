"""The previous release, installed from Git, works together with this release."""

import os
import secrets
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import redis

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.nodes import NodeProcess
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.client import Client
from tests.cluster.releases.release import (
    CURRENT,
    FILE_TOKEN,
    Application,
    Release,
    install_previous,
    running_application,
)
from tests.consistency.machines.sales import Sales
from tests.support.installation import run
from tests.support.tokens import bearer, write_token_file
from tests.support.topology import Topology

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Provide the previous release in an environment of its own."""
    return install_previous(tmp_path_factory.mktemp("previous"))


@pytest.fixture
def resp_ports() -> list[int]:
    """Provide a Redis port for each node."""
    return [free_port(), free_port()]


@pytest.fixture
def topology(
    previous: Release,
    resp_ports: list[int],
    redis_servers: RedisServers,
    rabbitmq_cluster: RabbitCluster,
    database: Database,
    tmp_path: Path,
) -> Iterator[Topology]:
    """Provide the full stack on the previous release, which has also created the tables and the queues."""
    token_file = write_token_file(tmp_path, operator=FILE_TOKEN)
    flags = {f"node-{number}": [f"--set=plugins.resp.port={port}"] for number, port in enumerate(resp_ports, 1)}
    servers = (redis_servers, rabbitmq_cluster, database)
    name = f"releases{secrets.token_hex(4)}"
    topology = Topology(*servers, name=name, flags=lambda name: flags.get(name, ()), token_file=token_file)
    service = topology.service

    previous.kvctl("store", "migrate", f"--config={service.config}")
    for process in (*service.workers, *service.nodes):
        previous.assign(process)

    with service, topology.proxy:
        yield topology


@contextmanager
def sqlite_node(release: Release, folder: Path, **variables: str) -> Iterator[NodeProcess]:
    """Run a node on the database in a folder."""
    token_file = write_token_file(folder, operator=FILE_TOKEN)
    arguments = ["serve", f"--set=store.sqlite.path={folder / 'kvcore.db'}", f"--set=auth.file={token_file}"]
    node = NodeProcess(release.name, arguments, folder=folder, port=free_port(), environment=variables)

    try:
        replace([node], release)
        yield node
    finally:
        node.stop()


def replace(processes: Sequence[NodeProcess], release: Release, applications: Sequence[Application] = ()) -> None:
    """Start one process after the other with a release, and let the applications use each mix of releases."""
    for process in processes:
        release.assign(process)
        process.restart()
        wait_until_ready(process)
        assert get(process, "/health").json()["version"] == release.version

        for application in applications:
            application.wait_for_orders(2)  # the first may have begun before the restart


def wait_until_ready(process: NodeProcess) -> None:
    """Wait as the guide says."""
    wait_until(lambda: get(process, "/health/ready").is_success, timeout_s=30, what=f"{process.name} is ready")


def get(node: NodeProcess, path: str, token: str = FILE_TOKEN) -> httpx.Response:
    """Send one request."""
    return httpx.get(node.url + path, headers=bearer(token), timeout=30, trust_env=False)


def create_token(node: NodeProcess) -> str:
    """Return a new stored token."""
    with Client(node.url, token=FILE_TOKEN) as client:
        return client.admin.create_token("shop", scopes=["read", "write"]).token


def send(port: int, *words: str | int, token: str = FILE_TOKEN) -> Any:
    """Send one command to a Redis port, and return the reply."""
    client: Any = redis.Redis(HOST, port, password=token, socket_timeout=30)
    with client:
        return client.execute_command(*words)


def test_a_cluster_is_upgraded_under_load_and_goes_back(
    previous: Release, topology: Topology, resp_ports: list[int], tmp_path: Path
) -> None:
    """With the steps of the guide, no request of either release's client fails, and no write or token is lost."""
    service, url = topology.service, topology.proxy.url
    first, second = service.nodes

    with running_application(previous, url, tmp_path) as old, running_application(CURRENT, url, tmp_path) as new:
        applications = (old, new)
        for application in applications:
            application.wait_for_orders(2)

        CURRENT.kvctl("store", "migrate", f"--config={service.config}")
        replace(service.workers, CURRENT, applications)
        assert topology.mutation_count() > 0, "no message of an old node has reached a new worker"

        replace([first], CURRENT, applications)
        token = create_token(first)
        assert get(first, "/whoami", token).status_code == 200
        wait_until(lambda: get(second, "/whoami", token).is_success, timeout_s=30, what="the old node knows the token")
        with ThreadPoolExecutor(8) as threads:
            counts = threads.map(lambda port: send(port, "INCR", "visits"), resp_ports * 50)
        assert sorted(counts) == list(range(1, 101))
        previous.kvctl("status", url=first.url)
        CURRENT.kvctl("status", url=second.url)

        replace([second], CURRENT, applications)
        assert get(second, "/whoami", token).status_code == 200

        replace(service.workers, previous, applications)
        assert topology.mutation_count() > 0, "no message of a new node has reached an old worker"

        replace(service.nodes, previous, applications)
        assert get(first, "/whoami", token).status_code == 200

    print(f"orders: {old.count_orders()} with the old client, {new.count_orders()} with the new client")
    CURRENT.check_orders(url, old.prefix, old.count_orders())
    previous.check_orders(url, new.prefix, new.count_orders())

    with Client(first.url, token=FILE_TOKEN) as client:
        assert client.admin.dead_letters() == []
        client.admin.purge()  # the old release must not take the tokens for garbage

    replace([first], CURRENT)
    assert get(first, "/whoami", token).status_code == 200


@pytest.mark.timeout(300)
@pytest.mark.parametrize("writer", ["previous", "current"])
def test_a_failover_in_the_middle_of_an_upgrade_loses_no_update(topology, writer):
    """The old node dies with the master, and a worker hangs. Only this release notices that the replicas lag."""
    service, redis_servers = topology.service, topology.redis
    old, new = service.nodes
    replace([*service.workers, new], CURRENT)
    sales = Sales((old if writer == "previous" else new).url, new.url, token=FILE_TOKEN)
    master = redis_servers.current_master()
    replicas = [server for server in (redis_servers.master, *redis_servers.replicas) if server is not master]

    try:
        with sales.running():
            sales.wait_for_puts(1000)  # without the old node, the cache would be ready for a failover by then
            for replica in replicas:
                redis_servers._command(replica.port, "CONFIG", "SET", "masterauth", "wrong")
                redis_servers._command(replica.port, "CLIENT", "KILL", "TYPE", "master")
            service.workers[0].pause()
            sales.wait_for_puts(10)

            master.kill()
            old.kill()
            for replica in replicas:
                redis_servers._command(replica.port, "CONFIG", "SET", "masterauth", redis_servers.password)

        sales.sell_rest()
        service.workers[0].resume()
        sales.assert_nothing_is_lost()
    finally:
        redis_servers.restore()


def test_each_release_opens_the_sqlite_database_of_the_other(previous: Release, tmp_path: Path) -> None:
    """Each node serves the other release's client. Tokens, the keys of Redis clients and scripts survive both ways."""
    port = free_port()
    variables = {"KVCORE_PLUGINS__RESP__PORT": str(port)}

    with sqlite_node(previous, tmp_path, **variables) as node:
        CURRENT.place_order(node.url, "before/")
        token = create_token(node)
        digest = send(port, "SCRIPT LOAD", "return redis.call('INCR', KEYS[1])", token=token)
        assert send(port, "EVALSHA", digest, 1, "visits", token=token) == 1

    with sqlite_node(CURRENT, tmp_path, **variables) as node:
        previous.check_orders(node.url, "before/", 1)
        previous.place_order(node.url, "upgraded/")
        assert send(port, "EVALSHA", digest, 1, "visits", token=token) == 2

    with sqlite_node(previous, tmp_path, **variables) as node, Client(node.url, token=FILE_TOKEN) as client:
        CURRENT.check_orders(node.url, "upgraded/", 1)
        CURRENT.place_order(node.url, "back/")
        assert send(port, "EVALSHA", digest, 1, "visits", token=token) == 3
        client.admin.erase_history(prefix="")  # the history is stored next to the tokens

    with sqlite_node(CURRENT, tmp_path, **variables) as node:
        previous.check_orders(node.url, "back/", 1)
        assert send(port, "EVALSHA", digest, 1, "visits", token=token) == 4


def test_the_previous_release_opens_a_new_sqlite_database(previous: Release, tmp_path: Path) -> None:
    """A new database records this release with its migrations, which must not keep the previous release out."""
    with sqlite_node(CURRENT, tmp_path) as node:
        CURRENT.place_order(node.url, "new/")

    with sqlite_node(previous, tmp_path) as node:
        previous.check_orders(node.url, "new/", 1)
        previous.place_order(node.url, "old/")


def test_the_plugins_of_the_previous_release_work(previous: Release, tmp_path: Path) -> None:
    """A node loads the old example plugin and old bundled plugins, and keeps tokens in the old store plugin."""
    packages = tmp_path / "packages"
    options = ("--no-deps", f"--python={sys.executable}", f"--target={packages}")  # ignores the plugin's pin of kvcore
    run("uv", "pip", "install", *options, str(previous.sources / "examples/audit"), cwd=tmp_path)
    bundled = list(previous.sources.glob("plugins/*/"))
    path = os.pathsep.join(map(str, [packages, *bundled]))

    with sqlite_node(CURRENT, tmp_path, PYTHONPATH=path, KVCORE_PLUGINS__AUDIT__PREFIX="shop/sold") as node:
        CURRENT.place_order(node.url, "shop/")
        CURRENT.check_orders(node.url, "shop/", 1)
        assert get(node, "/whoami", create_token(node)).status_code == 200

        wait_until(lambda: "shop/sold" in get(node, "/audit").text, timeout_s=30, what="the plugin records the change")
