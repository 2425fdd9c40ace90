"""PgBouncer in front of a PostgreSQL server."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Mapping
from pathlib import Path

from deploy.servers.database import Database
from deploy.servers.group import find_executable
from deploy.servers.ports import HOST, free_port
from deploy.servers.postgresql import server_user
from deploy.servers.process import ServerProcess, clean_environment, run_tool

__all__ = ("PgBouncer",)


class PgBouncer(Database):
    """PgBouncer in transaction mode, for all databases of a running server. It can be used in place of that server.

    Args:
        server: The PostgreSQL server.
        folder: See `ServerGroup`.
        settings: More lines for pgbouncer.ini, such as {"default_pool_size": 1}.
    """

    kind = "postgresql"

    def __init__(
        self, server: Database, folder: Path | None = None, *, settings: Mapping[str, object] | None = None
    ) -> None:
        super().__init__(folder)
        self._server = server
        self.user, self.password = server.user, server.password
        port, owner = free_port(), server_user()
        users, config = self.folder / "users.txt", self.folder / "pgbouncer.ini"
        users.touch(mode=0o600)
        users.write_text(f'"{self.user}" "{self.password}"\n')
        options = {
            "listen_addr": HOST,
            "listen_port": port,
            "unix_socket_dir": "",
            "auth_type": "scram-sha-256",
            "auth_file": users,
            "pool_mode": "transaction",
            "server_round_robin": 1,  # reveals a client that depends on its session
            "server_login_retry": 1,
            **(settings or {}),
        }
        lines = ["[databases]", f"* = host={HOST} port={server.nodes[0].port}", "[pgbouncer]"]
        config.write_text("\n".join([*lines, *(f"{name} = {value}" for name, value in options.items()), ""]))
        if owner is not None:
            for path in (users, config):
                shutil.chown(path, owner)
        command = [self._pgbouncer, str(config)]
        self.processes = self.nodes = (
            ServerProcess("pgbouncer", command, folder=self.folder, port=port, is_ready=self._is_listening, user=owner),
        )

    @property
    def version(self) -> str:
        """`PgBouncer` and its version."""
        output = run_tool([self._pgbouncer, "-V"], environment=clean_environment(self.folder), folder=self.folder)
        return output.splitlines()[0]

    def create_database(self) -> str:  # noqa: D102 - documented in the base class
        return self._server.create_database()

    def drop_database(self, name: str) -> None:
        """Drop a database, and end the connections that PgBouncer keeps to it."""
        self.execute(f"DROP DATABASE {name} WITH (FORCE)")

    def execute(self, statement: str) -> str:
        """Run a statement directly on the server."""
        return self._server.execute(statement)

    def wait_until_healthy(self) -> None:
        """Do nothing: there is only one process."""

    def _is_listening(self) -> bool:
        with socket.create_connection((HOST, self.nodes[0].port), timeout=2):
            return True

    def _find_executables(self) -> None:
        self._pgbouncer = find_executable("pgbouncer", package="pgbouncer", last="/usr/sbin")
