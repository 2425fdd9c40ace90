"""Two PostgreSQL servers under Patroni in synchronous mode, and one etcd server, from Debian's packages."""

import json
import secrets
import shutil
from pathlib import Path
from typing import Any, Final

import httpx

from deploy.servers import Database, ServerError, ServerProcess
from deploy.servers.group import find_executable
from deploy.servers.ports import HOST, free_port
from deploy.servers.postgresql import find_postgres_executable, server_user
from deploy.servers.process import clean_environment, run_tool, wait_until
from deploy.servers.process_tree import freeze, kill_frozen

_SETTINGS: Final = {"synchronous_mode": True, "ttl": 20, "loop_wait": 2, "retry_timeout": 5}
"""Those of docs/deploy/production.md."""
_TIMEOUT_S: Final = 90.0


class PatroniCluster(Database):
    """`nodes` are the Patroni processes. Each has the port of its PostgreSQL server."""

    kind = "postgresql"
    user = "kvcore"
    _root_switches_user = True

    def __init__(self) -> None:
        super().__init__()
        self.password: str = secrets.token_hex(16)
        self._api_ports = {f"patroni-{number}": free_port() for number in (1, 2)}
        self._etcd = self._create_etcd()
        self.nodes = tuple(map(self._create_node, self._api_ports))
        self.processes = (self._etcd, *self.nodes)

    @property
    def version(self) -> str:
        """The versions of Patroni and PostgreSQL."""
        patroni = self._request(self.leader(), "GET", "/patroni").json()["patroni"]["version"]
        return f"Patroni {patroni}, PostgreSQL {self.execute('SHOW server_version').split()[0]}"

    def leader(self) -> ServerProcess:
        """Return the node that has the leader's lock and takes writes.

        Raises:
            ServerError: there is none.
        """
        for node in self.nodes:
            if node.is_running and self._request(node, "GET", "/primary").is_success:
                return node
        raise ServerError("Patroni has no leader")

    def switch_over(self) -> None:
        """Ask Patroni to make the standby the leader."""
        leader = self.leader()
        (standby,) = (node for node in self.nodes if node is not leader)
        self._request(
            leader, "POST", "/switchover", {"leader": leader.name, "candidate": standby.name}
        ).raise_for_status()

    def kill_leader(self) -> None:
        """Kill the leader's Patroni and its PostgreSQL, as a power failure does."""
        _kill_with_postgres(self.leader())

    def stop(self) -> None:
        """Kill all servers, including the PostgreSQL servers that Patroni has started."""
        for node in self.nodes:
            _kill_with_postgres(node)
        super().stop()

    def execute(self, statement: str) -> str:
        """Run a statement on the leader."""
        url = f"postgresql://{self.user}@{self.leader().address}/postgres"
        command = [
            self._psql,
            "--no-psqlrc",
            "--no-password",
            "--tuples-only",
            "--no-align",
            f"--command={statement}",
            url,
        ]
        environment = clean_environment(self.folder) | {"PGPASSWORD": self.password}
        return run_tool(command, environment=environment, folder=self.folder)

    def launch(self) -> None:
        """Start etcd first, or Patroni would wait some seconds before it tries again."""
        self._etcd.start()
        super().launch()

    def wait_until_healthy(self) -> None:
        """Wait until Patroni would promote the standby."""

        def has_synchronous_standby() -> bool:
            leader = self.leader()
            return all(self._request(node, "GET", "/sync").is_success for node in self.nodes if node is not leader)

        wait_until(has_synchronous_standby, timeout_s=_TIMEOUT_S, what="Patroni has a synchronous standby")

    def _request(self, node: ServerProcess, method: str, path: str, body: object = None) -> httpx.Response:
        return _request(method, f"http://{HOST}:{self._api_ports[node.name]}{path}", body)

    def _create_etcd(self) -> ServerProcess:
        port = free_port()
        url, peer_url = f"http://{HOST}:{port}", f"http://{HOST}:{free_port()}"
        command = [self._etcd_executable, f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        command += [f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"]
        command += [f"--initial-cluster=default={peer_url}"]
        return ServerProcess(
            "etcd",
            command,
            folder=self.folder / "etcd",
            port=port,
            is_ready=lambda: _request("GET", f"{url}/health").is_success,
        )

    def _create_node(self, name: str) -> ServerProcess:
        folder, port, owner = self.folder / name, free_port(), server_user()
        api, address = f"{HOST}:{self._api_ports[name]}", f"{HOST}:{port}"
        settings: dict[str, Any] = {
            "scope": "kvcore",
            "name": name,
            "etcd3": {"host": self._etcd.address},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},  # it would reset this machine when the leader is killed
            "bootstrap": {
                "dcs": _SETTINGS | {"postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, "data-checksums"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": str(Path(self._psql).parent),
                "data_dir": str(folder / "data"),
                "authentication": {
                    "superuser": {"username": self.user, "password": self.password},
                    "replication": {"username": "replicator", "password": self.password},
                },
                "pg_hba": [f"host {database} all {HOST}/32 scram-sha-256" for database in ("all", "replication")],
                "parameters": {"unix_socket_directories": str(folder), "shared_buffers": "64MB"},
                "basebackup": {"checkpoint": "fast"},
            },
        }
        folder.mkdir(mode=0o700)
        config = folder / "patroni.yml"
        config.write_text(json.dumps(settings))  # JSON is YAML too
        if owner is not None:
            shutil.chown(folder, owner)
        return ServerProcess(
            name,
            [self._patroni, str(config)],
            folder=folder,
            port=port,
            is_ready=lambda: _request("GET", f"http://{api}/health").is_success,
            user=owner,
        )

    def _find_executables(self) -> None:
        self._patroni = find_executable("patroni", package="patroni")
        self._etcd_executable = find_executable("etcd", package="etcd-server")
        self._psql = find_postgres_executable("psql")


def _kill_with_postgres(node: ServerProcess) -> None:
    """Patroni detaches PostgreSQL, so it is not among the descendants of the node."""
    node.pause()
    pid_file = node.folder / "data" / "postmaster.pid"
    postgres = freeze(int(pid_file.read_text().split()[0])) if pid_file.exists() else []
    node.kill()
    kill_frozen(postgres)
    pid_file.unlink(missing_ok=True)  # the id may be reused


def _request(method: str, url: str, body: object = None) -> httpx.Response:
    try:
        return httpx.request(method, url, json=body, timeout=_TIMEOUT_S, trust_env=False)
    except httpx.TransportError as error:
        raise ServerError(f"{url}: {error!r}") from error
