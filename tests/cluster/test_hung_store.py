"""The table "When a server is down" holds on real servers, for requests of every kind and size."""

import asyncio
import json
import secrets

import httpx
import pytest

from deploy.servers import PostgresServer, RabbitCluster, RedisServers
from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from kvcore.testing import eventually
from tests.support.fixtures import required
from tests.support.request_kinds import KINDS, SETTINGS, write_keys

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MAX_WAIT_S = 1.5
"""A request that waits for the store takes at least 2 seconds if it is heavy, or if the node has no queue."""


async def read_until_unconfirmed(client: httpx.AsyncClient) -> None:
    """Read a cached key until the node's trust in the cache has ended. No read may wait for the store."""

    async def is_unconfirmed() -> bool:
        response = (await client.get("/kv/cached/0")).raise_for_status()
        assert response.elapsed.total_seconds() < MAX_WAIT_S
        return "unconfirmed" in response.headers["cache-status"]

    await eventually(is_unconfirmed, timeout_s=30, what="the node serves the cache without the store")


async def send_during_hang(url: str, postgres: PostgresServer) -> dict[str, tuple[set[int], float]]:
    """Freeze the database, and return the statuses and the seconds of each kind of request."""
    async with httpx.AsyncClient(base_url=url, timeout=30) as client:
        await write_keys(client)
        postgres.primary.pause()
        try:
            await read_until_unconfirmed(client)
            return {name: await kind.send(client) for name, kind in KINDS.items()}
        finally:
            postgres.primary.resume()


@pytest.mark.parametrize("has_queue", [True, False])
def test_no_request_that_works_waits_for_a_hung_store(
    has_queue: bool, redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster
) -> None:
    """The other requests get 503."""
    with required(PostgresServer) as postgres:
        settings = production_settings(redis_servers, rabbitmq_cluster, postgres, name=f"hung_{secrets.token_hex(4)}")
        if not has_queue:
            settings = {path: value for path, value in settings.items() if not path.startswith("queue.")}
            settings["queue.backend"] = "none"

        with running_node(settings | SETTINGS | {"worker.in_node": json.dumps(has_queue)}) as node:
            wait_until(
                lambda: json.loads(node.get("/health")[1])["status"] == "healthy", timeout_s=60, what="it is healthy"
            )

            results = asyncio.run(send_during_hang(node.url, postgres))

    for name, (statuses, elapsed_s) in results.items():
        expected = KINDS[name].expected_status("store", has_queue=has_queue)
        assert statuses == {expected}, name
        assert expected == 503 or elapsed_s < MAX_WAIT_S, name
