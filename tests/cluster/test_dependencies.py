"""On PostgreSQL, a second process must have what the first has made the store depend on."""

import secrets
from pathlib import Path

import pytest
import redis

from deploy.servers import Database, PostgresServer, RabbitCluster, ServerError
from deploy.servers.nodes import running_node, running_worker
from deploy.servers.ports import HOST, free_port
from kvcore.client import Client
from tests.cluster.test_readiness import wait_for_reason
from tests.support.encrypted_nodes import new_key
from tests.support.fixtures import required
from tests.support.tokens import new_token, write_token_file

pytestmark = [pytest.mark.slow, pytest.mark.servers]

KEYS = "plugins.store_encryption.keys"


def test_a_second_process_needs_what_the_first_has(
    database: Database, rabbitmq_cluster: RabbitCluster, tmp_path: Path
) -> None:
    """A worker needs the encryption keys, but no tokens. The queue is then removed as the guide says."""
    token = new_token()
    store = {"store": database.url(database.create_database()), "cache": "none"}
    tokens = {"auth.file": str(write_token_file(tmp_path, operator=token))}
    keys = {KEYS: new_key()}
    queue = {
        "queue": f"amqp://{rabbitmq_cluster.username}:{rabbitmq_cluster.password}@{rabbitmq_cluster.hosts[0]}",
        "queue.rabbitmq.prefix": secrets.token_hex(4),
    }

    with running_node(store | tokens | keys | queue) as first, Client(first.url, token=token) as client:
        client.put("a", 1, ack="stored")
        with (
            pytest.raises(ServerError, match=r"no encryption keys.*protected by tokens.*used with a queue"),
            running_node(store),
        ):
            pass
        with pytest.raises(ServerError, match="no encryption keys"), running_worker(store | queue):
            pass
        with running_worker(store | keys | queue) as worker:
            assert worker.get("/health/ready")[0] == 200

    for removal in ({"queue": "none"}, {}):
        with running_node(store | tokens | keys | removal) as node, Client(node.url, token=token) as client:
            assert client.get_json("a") == 1


def test_no_port_serves_when_the_store_comes_back(tmp_path: Path) -> None:
    """A node without its token file has started while the database was down."""
    token, port = new_token(), free_port()
    with required(PostgresServer) as server:
        store = {"store": server.url()}
        tokens = {"auth.file": str(write_token_file(tmp_path, operator=token))}
        with running_node(store | tokens) as node, Client(node.url, token=token) as client:
            client.put("0/a", "secret")

        server.nodes[0].stop()
        with running_node(store | {"plugins.resp.port": str(port)}) as node:
            server.nodes[0].start()
            wait_for_reason(node, "protected by tokens")
            assert node.get("/kv/0/a")[0] == 503
            assert node.get("/admin/config")[0] == 503
            with redis.Redis(HOST, port, retry=None, socket_timeout=60) as commands:
                for command in (["GET", "a"], ["SET", "a", "1"], ["KEYS", "*"]):
                    with pytest.raises(redis.RedisError, match="protected by tokens"):
                        commands.execute_command(*command)
