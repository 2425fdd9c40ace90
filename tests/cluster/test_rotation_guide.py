"""Run the commands of docs/operate/passwords.md on real servers."""

import asyncio
import json
import os
import re
import shlex
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import aio_pika
import psycopg
import pytest

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.group import find_executable
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import ServerError, ServerProcess, wait_until
from deploy.servers.redis import redis_command
from tests.support.fixtures import required

pytestmark = pytest.mark.slow

GUIDE = (Path(__file__).parents[2] / "docs/operate/passwords.md").read_text(encoding="utf-8")
NEW_PASSWORD = "second-4711"  # noqa: S105 - for private servers


@pytest.fixture
def redis() -> Iterator[RedisServers]:
    """Servers for this test alone, whose Sentinels have the password of the servers, as in all our deployments."""
    required(RedisServers.check_installed)
    with RedisServers(protect_sentinels=True) as servers:
        yield servers


def read_redis_blocks() -> list[list[str]]:
    """Return the lines of each block of commands in the section for Redis."""
    section = GUIDE.partition("## Rotate the password of Redis")[2].partition("\n## ")[0]
    return [block.strip().splitlines() for block in re.findall(r"```console\n(.*?)```", section, re.DOTALL)]


def run_everywhere(redis: RedisServers, lines: list[str], *, old_password: str) -> None:
    """Run each line with redis-cli, on all Sentinels if it names their port, and otherwise on all servers."""
    program = required(lambda: find_executable("redis-cli", package="redis-tools"))
    passwords = {"new": NEW_PASSWORD, ">new": f">{NEW_PASSWORD}", "<old": f"<{old_password}"}
    environment = os.environ | {"REDISCLI_AUTH": redis.password}

    for line in lines:
        words = [passwords.get(word, word) for word in shlex.split(line)[1:]]
        processes = (redis.master, *redis.replicas)
        if words[:2] == ["-p", "26379"]:
            words, processes = words[2:], redis.sentinels

        for process in processes:
            command = [program, "-e", "-p", str(process.port), *words]
            result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            assert (result.returncode, result.stderr) == (0, ""), line


def accepts(process: ServerProcess, password: str) -> bool:
    """Return whether a server or Sentinel lets a client in with that password."""
    try:
        return redis_command(process.port, "PING", password=password) == "PONG"
    except ServerError:
        return False


def wait_for_cache(node: NodeProcess) -> None:
    """Wait until the node reports that it can use Redis."""

    def has_cache() -> bool:
        components = json.loads(node.get("/health")[1])["components"]
        return bool(components["cache"]["status"] == "up")

    wait_until(has_cache, timeout_s=30, what="the node has its cache")


def test_the_new_password_of_redis_outlasts_restarts_and_a_failover(redis: RedisServers, tmp_path: Path) -> None:
    """After the guide's steps, the old password opens nothing, and nodes, servers and Sentinels use the new one."""
    old_password = redis.password
    password_file = tmp_path / "redis"
    password_file.write_text(old_password)
    settings = {
        "cache.backend": "redis",
        "cache.redis.sentinels": json.dumps([sentinel.address for sentinel in redis.sentinels]),
        "cache.redis.password_file": str(password_file),
        "cache.redis.sentinel_password_file": str(password_file),
    }
    add_new, remove_old = read_redis_blocks()

    with running_node(settings) as node, socket.create_connection((redis.master.host, redis.master.port), 10) as thief:
        wait_for_cache(node)
        thief.sendall(f"AUTH {old_password}\r\n".encode())
        assert thief.recv(100) == b"+OK\r\n"

        run_everywhere(redis, add_new, old_password=old_password)
        (tmp_path / "next").write_text(NEW_PASSWORD)
        (tmp_path / "next").replace(password_file)
        redis.password = redis.sentinel_password = NEW_PASSWORD
        run_everywhere(redis, remove_old, old_password=old_password)

        assert thief.recv(100) == b""
        assert [process for process in redis.processes if accepts(process, old_password)] == []
        redis.wait_until_healthy()
        wait_for_cache(node)

    for process in redis.processes:
        process.restart()
        assert not accepts(process, old_password), process
        redis.wait_until_healthy()

    with running_node(settings) as node:
        wait_for_cache(node)

        # A failover needs the votes of other Sentinels, and the other replica must log in to the new master.
        former_master = redis.current_master()
        former_master.kill()
        wait_until(lambda: redis.current_master() is not former_master, timeout_s=60, what="a replica takes over")
        former_master.start()
        redis.wait_until_healthy()
        wait_for_cache(node)


def test_the_sessions_of_a_user_of_postgresql_end(database: Database) -> None:
    """A session outlasts its password, but not the guide's statement."""
    if database.kind != "postgresql":
        pytest.skip("the statement is for PostgreSQL")
    (statement,) = re.findall(r'^psql -c "(SELECT pg_terminate_backend.*)"$', GUIDE, re.MULTILINE)
    database.execute("CREATE USER former PASSWORD 'leaked'")

    with psycopg.connect(f"postgres://former:leaked@{database.hosts[0]}/postgres", autocommit=True) as session:
        database.execute(f"ALTER USER former PASSWORD '{NEW_PASSWORD}'")
        session.execute("SELECT 1")

        database.execute(statement.replace("kvcore", "former"))
        with pytest.raises(psycopg.OperationalError):
            session.execute("SELECT pg_sleep(30)")


async def test_the_sessions_of_a_user_of_rabbitmq_end(rabbitmq_cluster: RabbitCluster) -> None:
    """Connections outlast their password, but one run of the guide's command closes them on all nodes."""
    (arguments,) = re.findall(r"^rabbitmqctl (close_all_user_connections .*)$", GUIDE, re.MULTILINE)
    await asyncio.to_thread(rabbitmq_cluster.ctl, "add_user", "former", "leaked")
    await asyncio.to_thread(rabbitmq_cluster.ctl, "set_permissions", "former", "", "", "")
    sessions = [await aio_pika.connect(f"amqp://former:leaked@{host}") for host in rabbitmq_cluster.hosts]

    await asyncio.to_thread(rabbitmq_cluster.ctl, "change_password", "former", NEW_PASSWORD)
    for session in sessions:
        await session.channel()

    await asyncio.to_thread(rabbitmq_cluster.ctl, *shlex.split(arguments.replace("kvcore", "former")))
    for session in sessions:
        assert session.transport is not None
        await asyncio.wait([session.transport.connection.closing], timeout=30)
        assert session.transport.connection.is_closed
        await session.close()
