"""Replace the passwords of all servers while a node runs."""

import re
from pathlib import Path

import pytest

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from deploy.servers.redis import redis_command
from tests.api.calls import make_client

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("setting", ["password", "url"])
def test_new_connections_use_the_new_passwords(
    setting: str, redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database, tmp_path: Path
) -> None:
    """The servers close all connections, and take only the new passwords."""
    if database.kind != "postgresql":
        pytest.skip("the private CockroachDB has no passwords")
    user, master = f"rotated_{setting}", redis_servers.current_master()
    settings = production_settings(redis_servers, rabbitmq_cluster, database, name=user)
    urls = {
        "cache.redis": f"redis://{user}:{{}}@{master.address}",
        "queue.rabbitmq": f"amqp://{user}:{{}}@{rabbitmq_cluster.hosts[0]}",
        "store.postgres": f"postgres://{user}:{{}}@{database.hosts[0]}/{settings['store.postgres.database']}",
    }
    for table in urls:
        del settings[f"{table}.password"]
        settings |= {f"{table}.username": user, f"{table}.{setting}_file": str(tmp_path / table)}
    del settings["cache.redis.sentinels"]
    if setting == "password":
        settings["cache.redis.url"] = f"redis://{master.address}"

    def redis(*command: str) -> None:
        redis_command(master.port, *command, password=redis_servers.password)

    def set_password(password: str) -> None:
        redis("ACL", "SETUSER", user, "on", "resetpass", f">{password}", "~*", "+@all")
        rabbitmq_cluster.ctl("change_password", user, password)
        database.execute(f"ALTER USER {user} PASSWORD '{password}'")
        for table, url in urls.items():
            (tmp_path / "new").write_text(url.format(password) if setting == "url" else password)
            (tmp_path / "new").rename(tmp_path / table)

    rabbitmq_cluster.ctl("add_user", user, "unused")
    rabbitmq_cluster.ctl("set_permissions", user, ".*", ".*", ".*")
    database.execute(f"CREATE USER {user} IN ROLE {database.user}")
    set_password("first-4711")
    with running_node(settings | {"worker.in_node": "true"}) as node, make_client(node) as client:

        def works() -> bool:
            components = client.get("/health").json()["components"].values()
            return (
                all(tier["status"] == "up" for tier in components) and client.put("/kv/key", json=1).status_code == 202
            )

        wait_until(works, timeout_s=60, what="the node works")
        set_password("second-4711")
        redis("CLIENT", "KILL", "USER", user)
        database.execute(f"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = '{user}'")  # noqa: S608 - a fixed name
        rabbitmq_cluster.ctl("close_all_user_connections", user, "rotation")
        wait_until(
            lambda: len(re.findall(r"connected to RabbitMQ \d", "".join(node.lines))) > 1,
            timeout_s=60,
            what="a new session",
        )
        wait_until(works, timeout_s=60, what="the node works again")
        assert not re.search("first-4711|second-4711", "".join(node.lines))
