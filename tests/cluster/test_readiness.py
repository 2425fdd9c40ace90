"""A process is ready only after it has reached its store once."""

import secrets

import pytest

from deploy.servers import Database, PostgresServer
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from tests.support.fixtures import required
from tests.support.kvctl import kvctl

pytestmark = [pytest.mark.slow, pytest.mark.servers]


def store_settings(database: Database, name: str, **changes: str) -> dict[str, str]:
    """Return the settings of a node that has only a store, and does not migrate it."""
    login = {"hosts": f'["{database.hosts[0]}"]', "database": name, "username": database.user}
    login |= {"password": database.password or ""} | changes
    store = {f"store.postgres.{key}": value for key, value in login.items()}
    return {"store.backend": "postgres", "store.auto_migrate": "false", **store}


def wait_for_reason(node: NodeProcess, reason: str) -> None:
    """Wait until the response and the log give this reason why a node is not ready."""
    wait_until(lambda: reason in node.get("/health/ready")[1], timeout_s=30, what=f"the response says: {reason}")
    wait_until(lambda: any("not ready" in line and reason in line for line in node.lines), timeout_s=30, what="a log")
    assert node.get("/health/ready")[0] == 503
    assert node.get("/health/live")[0] == 200
    assert "is ready" not in "".join(node.lines)


def test_a_node_waits_until_it_can_use_its_store_and_then_stays_ready() -> None:
    """The node names each obstacle in turn, and needs no restart when the last is gone."""
    password = secrets.token_hex()
    with required(PostgresServer) as server:
        server.execute("CREATE USER late PASSWORD 'another'")
        with running_node(store_settings(server, "late", username="late", password=password)) as node:
            wait_for_reason(node, "password")
            server.execute(f"ALTER USER late PASSWORD '{password}'")
            wait_for_reason(node, "does not exist")
            server.execute("CREATE DATABASE late")
            wait_for_reason(node, "kvctl store migrate")
            server.execute_on(
                server.nodes[0], "ALTER DEFAULT PRIVILEGES GRANT SELECT, UPDATE ON TABLES TO late", database="late"
            )
            assert kvctl("store", "migrate", f"--store={server.url('late')}").exit_code == 0
            wait_for_reason(node, "INSERT on kvcore_entries")
            server.execute_on(
                server.nodes[0], "GRANT INSERT, DELETE ON ALL TABLES IN SCHEMA public TO late", database="late"
            )
            wait_until(lambda: "is ready" in "".join(node.lines), timeout_s=30, what="the node is ready")
            server.nodes[0].kill()
            assert node.get("/health")[0] == 503
            assert node.get("/health/ready")[0] == 200
