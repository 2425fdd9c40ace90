"""Services that share Redis and RabbitMQ, copies of a database, and failovers that only another process has seen."""

import secrets
from collections.abc import Mapping
from pathlib import Path

import httpx
import pytest

from deploy.servers import Database, RabbitCluster, RedisServers, ReplicatedPostgres
from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from tests.api.calls import get, make_client, metric
from tests.support.fixtures import required
from tests.support.kvctl import kvctl

pytestmark = pytest.mark.slow

FROM_STORE = {"Cache-Control": "no-cache"}
WORKER = {"worker.in_node": "true"}


def read(client: httpx.Client, key: str, headers: Mapping[str, str] | None = None) -> object:
    """Return the value of a key, or None."""
    response = get(client, key, headers)
    return response.json()["data"]["value"] if response.status_code == 200 else None


def wait_for_tier(client: httpx.Client, kind: str) -> None:
    """Wait until a node uses a tier."""

    def is_up() -> bool:
        return bool(client.get("/health").json()["components"].get(kind, {}).get("status") == "up")

    wait_until(is_up, timeout_s=30, what=f"the {kind} is up")


def accept(settings: Mapping[str, str]) -> str:
    """Run `kvctl store accept`, and return its output."""
    return kvctl("store", "accept", "--yes", *(f"--set={path}={value}" for path, value in settings.items())).output


def doctor(settings: Mapping[str, str]) -> str:
    """Run `kvctl doctor` with the settings of a node, and return its output."""
    return kvctl("doctor", *(f"--set={path}={value}" for path, value in settings.items())).output


@pytest.mark.parametrize("other", ["database", "copy", "sqlite"])
def test_services_that_share_the_servers_keep_apart(
    other: str, redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database, tmp_path: Path
) -> None:
    """Both use the cache. The second is not ready and avoids the queue, until it is accepted in place of the first."""
    name = f"shared_{secrets.token_hex(4)}"
    settings = production_settings(redis_servers, rabbitmq_cluster, database, name=name) | WORKER
    if other == "database":
        others = production_settings(redis_servers, rabbitmq_cluster, database, name=name) | WORKER
    elif other == "sqlite":
        others = settings | {"store.backend": "sqlite", "store.sqlite.path": str(tmp_path / "kv.db")}
    elif database.kind == "postgresql":
        database.execute(f"CREATE DATABASE {name} TEMPLATE {settings['store.postgres.database']}")
        others = settings | {"store.postgres.database": name}
    else:
        pytest.skip("CockroachDB has no templates")
    with running_node(settings) as node, make_client(node) as first:
        wait_for_tier(first, "queue")
        with running_node(others) as other_node, make_client(other_node) as second:
            for client in (first, second):
                wait_for_tier(client, "cache")
            for number in range(20):
                assert first.put(f"/kv/key/{number}", json="first").status_code == 202
                assert second.put(f"/kv/key/{number}", json="second").status_code == 200
                assert read(first, f"key/{number}") == "first"
                assert read(second, f"key/{number}") == "second"
            assert "queue.rabbitmq.prefix" in second.get("/health").json()["components"]["queue"]["detail"]
            assert "belong to another database" in second.get("/health/ready").json()["detail"]
            assert "belong to another database" in doctor(others)
            assert "belong to another database" not in doctor(settings)
            wait_until(
                lambda: all(read(first, f"key/{number}", FROM_STORE) == "first" for number in range(20)),
                timeout_s=30,
                what="the accepted writes are in their own store",
            )
            assert len(first.get("/admin/cluster").json()["data"]["processes"]) == 1
            if other == "database":
                assert "processes of another one still use the queues" in accept(others)
            node.kill()
            assert "belong to this database" in accept(others)
            wait_for_tier(second, "queue")
            wait_until(lambda: second.get("/health/ready").is_success, timeout_s=30, what="the second node is ready")


def test_a_new_process_learns_of_a_failover_from_the_cache(
    redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster
) -> None:
    """No process reaches both servers. What the former primary has committed alone stays out of the promoted one."""
    with required(ReplicatedPostgres) as pair:
        settings = production_settings(redis_servers, rabbitmq_cluster, pair, name=f"failover_{secrets.token_hex(4)}")
        old, new = (settings | {"store.postgres.hosts": f'["{node.address}"]'} for node in (pair.primary, pair.standby))
        with running_node(old) as old_node, make_client(old_node) as behind:
            wait_for_tier(behind, "cache")
            assert behind.put("/kv/counter?ack=stored", json=1).status_code == 200
            pair.promote()
            pair.start_former_primary()
            assert behind.put("/kv/counter?ack=stored", json=100).status_code == 200
            wait_until(lambda: "hit" in get(behind, "counter").headers["cache-status"], timeout_s=30, what="a hit")
            with running_node(new) as new_node, make_client(new_node) as current:
                wait_for_tier(current, "cache")
                assert (
                    current.patch("/kv", json={"data": {"key": "counter", "increment": 1}}).json()["data"]["value"] == 2
                )
                assert behind.put("/kv/counter?ack=stored", json=200).status_code == 503
        name = settings["store.postgres.database"]
        pair.execute_on(pair.standby, "UPDATE kvcore_store SET replaced_by = ''", database=name)
        assert "former primary" in doctor(old)
        with running_node(old) as started_node, make_client(started_node) as started:
            response = started.put("/kv/counter?ack=stored", json=300)
            assert response.status_code == 503, response.text
            assert response.json()["outcome"] == "not-applied"
            assert "former primary" in started.get("/health").json()["components"]["store"]["detail"]
            assert "former primary" in started.get("/health/ready").json()["detail"]
        with running_node(settings) as node, make_client(node) as client:
            assert read(client, "counter") == 2
            assert client.get("/health").json()["status"] == "degraded"
            assert metric(client, 'kvcore_backend_warnings{tier="store"}') == 1
            assert any(
                "second primary" in problem for problem in client.get("/admin/cluster").json()["data"]["problems"]
            )
            accept(old)
            wait_until(lambda: read(client, "counter") == 100, timeout_s=30, what="the accepted database is used")
