"""Replace every certificate, authority and password of a node and its three servers, under load."""

import json
import os
import re
import secrets
import shutil
import signal
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from threading import Event

import httpx
import pytest
import trustme

from deploy.servers import PostgresServer, ServerProcess
from deploy.servers.group import find_executable
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from deploy.servers.redis import redis_command
from tests.plugins.queue_rabbitmq.test_doctor import TlsNode
from tests.support.certificates import replace_file
from tests.support.fixtures import required

pytestmark = [pytest.mark.slow, pytest.mark.servers]

ROUNDS = 30
"""How many rounds of requests follow each step."""


class Servers:
    """Redis, RabbitMQ and PostgreSQL, which need a password and a client certificate. All files are in `folder`."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._tls_port, port = folder, free_port(), free_port()
        options = f"--bind {HOST} --port {port} --tls-port {self._tls_port} --tls-ca-cert-file ca.crt"
        options += " --tls-cert-file server.crt --tls-key-file server.key"
        command = [required(lambda: find_executable("redis-server", package="redis-server")), *options.split()]
        self._redis = partial(redis_command, port)
        redis = ServerProcess("redis", command, folder=folder, port=port, is_ready=lambda: bool(self._redis("PING")))
        stack.callback(redis.kill)
        redis.start()
        self._rabbit = stack.enter_context(required(partial(TlsNode, folder)))
        self._postgres = stack.enter_context(required(PostgresServer))
        self._data = self._postgres.nodes[0].folder / "data"
        rules = "hostssl all shop all scram-sha-256 clientcert=verify-ca\nhost all kvcore all scram-sha-256\n"
        (self._data / "pg_hba.conf").write_text(rules)
        for statement in (
            "CREATE USER shop IN ROLE kvcore",
            "ALTER SYSTEM SET ssl = on",
            "ALTER SYSTEM SET ssl_ca_file = 'ca.crt'",
        ):
            self._postgres.execute(statement)

    def settings(self) -> dict[str, str]:
        """Return the settings of a node."""
        settings = {
            "cache": f"rediss://{HOST}:{self._tls_port}",
            "cache.redis.username": "shop",
            "queue": f"amqps://{self._rabbit.username}@{self._rabbit.host}",
            "queue.rabbitmq.replicas": "1",
            "store": f"postgres://shop@{self._postgres.hosts[0]}/kvcore?sslmode=verify-full",
            "http.tls_cert_file": str(self.folder / "node.pem"),
            "http.tls_client_ca_file": str(self.folder / "ca.crt"),
        }
        names = {"password": "password", "tls_ca": "ca.crt", "tls_cert": "node.pem", "tls_key": "node.pem"}
        for table in ("cache.redis", "queue.rabbitmq", "store.postgres"):
            settings |= {f"{table}.{setting}_file": str(self.folder / name) for setting, name in names.items()}
        return settings

    def reload_certificates(self) -> None:
        """Make the servers read the files again."""
        self._redis("CONFIG", "SET", "tls-session-cache-timeout", str(100 + secrets.randbelow(10**6)))
        self._rabbit.ctl("eval", "ssl:clear_pem_cache().")
        owner = self._data.stat()
        for name in ("ca.crt", "server.crt", "server.key"):
            os.chown(shutil.copy(self.folder / name, self._data), owner.st_uid, owner.st_gid)
        self._postgres.execute("SELECT pg_reload_conf()")

    def set_password(self, password: str) -> None:
        """Change the password on all servers, and then in its file."""
        self._rabbit.ctl("change_password", self._rabbit.username, password)
        self._redis("ACL", "SETUSER", "shop", "on", "resetpass", f">{password}", "~*", "+@all")
        self._postgres.execute(f"ALTER USER shop PASSWORD '{password}'")
        replace_file(self.folder / "password", password.encode())

    def disconnect(self) -> None:
        """Close all connections of the node."""
        self._redis("CLIENT", "KILL", "USER", "shop")
        self._postgres.execute("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'shop'")
        self._rabbit.ctl("close_all_connections", "rotation")


def issue(folder: Path, authority: trustme.CA) -> None:
    """Write the certificates of the servers and of the node."""
    server, node = (authority.issue_cert(HOST, f"{name}.test", common_name=name) for name in ("server", "node"))
    replace_file(folder / "server.crt", server.cert_chain_pems[0].bytes())
    replace_file(folder / "server.key", server.private_key_pem.bytes())
    replace_file(folder / "node.pem", node.private_key_and_cert_chain_pem.bytes())


def send_requests(node: NodeProcess, folder: Path) -> list[httpx.Response]:
    """Use all tiers on a new connection, as a client with the present files."""
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    context.load_cert_chain(folder / "node.pem")
    key = secrets.token_hex(4)
    with httpx.Client(base_url=f"https://{node.address}", verify=context, trust_env=False) as client:
        return [
            client.put(f"/kv/{key}", json=1),
            client.get(f"/kv/{key}"),
            client.patch("/kv", json={"data": {"key": key, "increment": 1}}),
            client.get("/health"),
        ]


def test_no_request_fails_while_all_secrets_are_replaced(tmp_path: Path) -> None:
    """Afterwards the servers close all connections, and take only the new password and certificates."""
    old, new = trustme.CA(), trustme.CA()
    replace_file(tmp_path / "ca.crt", old.cert_pem.bytes())
    issue(tmp_path, old)
    with ExitStack() as stack:
        servers = Servers(tmp_path, stack)
        servers.reload_certificates()
        servers.set_password("first-4711")
        node = stack.enter_context(running_node(servers.settings()))

        def works() -> bool:
            put, *_, health = send_requests(node, tmp_path)
            return put.status_code == 202 and json.loads(health.text)["status"] == "healthy"

        def run_load() -> None:
            while not stopped.wait(0.02):
                statuses.append([response.status_code for response in send_requests(node, tmp_path)[:3]])

        def reload_all() -> None:
            reloads, goal = "".join(node.lines).count("SIGHUP: reloaded"), len(statuses) + ROUNDS
            servers.reload_certificates()
            node.signal(signal.SIGHUP)
            wait_until(lambda: "".join(node.lines).count("SIGHUP: reloaded") > reloads, timeout_s=30, what="a reload")
            wait_until(lambda: load.done() or len(statuses) > goal, timeout_s=60, what="more requests")

        wait_until(works, timeout_s=30, what="the node works")
        stopped, statuses = Event(), list[list[int]]()
        load = stack.enter_context(ThreadPoolExecutor(1)).submit(run_load)
        stack.callback(stopped.set)
        replace_file(tmp_path / "ca.crt", old.cert_pem.bytes() + new.cert_pem.bytes())
        reload_all()
        issue(tmp_path, new)
        servers.set_password("second-4711")
        reload_all()
        replace_file(tmp_path / "ca.crt", new.cert_pem.bytes())
        reload_all()
        stopped.set()
        load.result()
        print(f"{3 * len(statuses)} requests")
        assert [codes for codes in statuses if max(codes) >= 300] == []
        servers.disconnect()
        wait_until(
            lambda: len(re.findall(r"connected to RabbitMQ \d", "".join(node.lines))) > 1,
            timeout_s=30,
            what="a new session",
        )
        wait_until(works, timeout_s=30, what="the node works again")
        assert not re.search("first-4711|second-4711|could not use", "".join(node.lines))
