"""A node with default settings, one of whose servers is 150 ms away."""

import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import httpx
import pytest
from anyio.from_thread import start_blocking_portal

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from tests.api.calls import make_client
from tests.support.links import Link

pytestmark = pytest.mark.slow

DELAY_S = 0.15
HICCUP_S = 2.0
RECOVERY_S = 5.0
CLIENTS = 4


def find_failures(client: httpx.Client) -> list[str]:
    """Send one request of each kind, and return the responses that are errors."""
    key = secrets.token_hex(4)
    operations = [{"op": "get", "key": key}, {"op": "put", "key": f"{key}/other", "value": 1}]
    responses = [
        client.put(f"/kv/{key}", json=1),
        client.patch("/kv", json={"data": {"key": key, "increment": 1}}, headers={"Idempotency-Key": key}),
        client.get(f"/kv/{key}"),
        client.put(f"/kv/{key}/new", json=1, headers={"If-None-Match": "*"}),
        client.post("/batch", json={"operations": operations, "atomic": True}),
        client.delete(f"/keys?prefix={key}"),
    ]
    return [response.text for response in responses if response.is_error]


@pytest.mark.parametrize(
    ("tier", "deadline"), [("store", {}), ("queue", {}), ("cache", {}), ("cache", {"cache.deadline_s": "0.45"})]
)
def test_everything_works_and_recovers_from_a_hiccup(
    tier: str,
    deadline: dict[str, str],
    redis_servers: RedisServers,
    rabbitmq_cluster: RabbitCluster,
    database: Database,
) -> None:
    """The node connects at that distance. It names the deadline of a cache that is too far for it."""
    settings = production_settings(redis_servers, rabbitmq_cluster, database, name=f"far_{secrets.token_hex(4)}")
    sentinels = redis_servers.sentinels
    path, named, link = {
        "store": (f"store.{database.backend}.hosts", database.nodes, Link(database.nodes)),
        "queue": ("queue.rabbitmq.hosts", rabbitmq_cluster.nodes, Link(rabbitmq_cluster.nodes)),
        "cache": ("cache.redis.sentinels", sentinels, Link(redis_servers.processes, sentinels=sentinels)),
    }[tier]
    link.delay_s = DELAY_S
    settings |= deadline | {path: link.addresses(named), "worker.in_node": "true"}
    with ExitStack() as stack:
        stack.enter_context(stack.enter_context(start_blocking_portal()).wrap_async_context_manager(link.serve()))
        node = stack.enter_context(running_node(settings))
        client = stack.enter_context(make_client(node))

        def is_in_order() -> bool:
            health = client.get("/health").json()
            if tier == "cache" and not deadline:
                return "raise cache.deadline_s" in health["components"]["cache"]["detail"]
            return bool(health["status"] == "healthy")

        wait_until(is_in_order, timeout_s=30, what="the node is healthy, or names the deadline")
        wait_until(
            lambda: client.get("/admin/queue").json()["data"]["channels"]["writes"]["unacked"] is not None,
            timeout_s=30,
            what="workers tell what they hold",
        )
        wait_until(lambda: not find_failures(client), timeout_s=15, what="all operations work")
        stopped = Event()

        def work() -> list[tuple[float, list[str]]]:
            rounds = []
            with make_client(node) as own:
                while not stopped.wait(0.05):
                    rounds.append((time.monotonic(), find_failures(own)))
            return rounds

        pool = stack.enter_context(ThreadPoolExecutor(CLIENTS))
        stack.callback(stopped.set)
        clients = [pool.submit(work) for _ in range(CLIENTS)]
        link.cut()
        time.sleep(HICCUP_S)  # the length of the fault
        link.heal()
        recovered_at = time.monotonic() + RECOVERY_S
        time.sleep(RECOVERY_S + 6)  # the time in which nothing may fail any more
        stopped.set()
        later = [failures for result in clients for at, failures in result.result() if at > recovered_at]
        assert later
        assert [failure for failures in later for failure in failures] == []
        assert is_in_order()
