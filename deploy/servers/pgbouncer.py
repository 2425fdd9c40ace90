"""PgBouncer in front of a PostgreSQL server."""

import shutil
from collections.abc import Mapping

from deploy.servers.database import Database
from deploy.servers.group import find_executable
from deploy.servers.ports import HOST, free_port, is_listening
from deploy.servers.postgresql import PostgresServer, server_user
from deploy.servers.process import ServerProcess, clean_environment, run_tool


class PgBouncer(Database):
    """PgBouncer in transaction mode, for all databases of a running server. Tests can use it in place of the server.

    Args:
        server: The PostgreSQL server. With a primary and a standby, PgBouncer uses the first until `follow` is called.
        settings: More lines for pgbouncer.ini, such as {"default_pool_size": 1}.
    """

    kind = "postgresql"
    _root_switches_user = True

    def __init__(self, server: Database, *, settings: Mapping[str, object] | None = None) -> None:
        super().__init__()
        self._server = server
        self.user, self.password = server.user, server.password
        port, owner = free_port(), server_user()
        users, self._config = self.folder / "users.txt", self.folder / "pgbouncer.ini"
        users.touch(mode=0o600)
        users.write_text(f'"{self.user}" "{self.password}"\n')
        self._options = {
            "listen_addr": HOST,
            "listen_port": port,
            "unix_socket_dir": "",
            "auth_type": "scram-sha-256",
            "auth_file": users,
            "admin_users": self.user,
            "pool_mode": "transaction",
            "server_round_robin": 1,  # changes the connection often, so code that relies on session state fails
            "server_login_retry": 1,
            **(settings or {}),
        }
        self._write_config(server.nodes[0])
        if owner is not None:
            for path in (users, self._config):
                shutil.chown(path, owner)
        command = [self._pgbouncer, str(self._config)]
        self.processes = self.nodes = (
            ServerProcess(
                "pgbouncer", command, folder=self.folder, port=port, is_ready=lambda: is_listening(port), user=owner
            ),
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

    def follow(self, target: ServerProcess) -> None:
        """Send new transactions to another server, as an operator does after a failover. Clients stay connected.

        Raises:
            ServerError: PgBouncer does not respond.
        """
        assert isinstance(self._server, PostgresServer)
        self._write_config(target)
        self._server.execute_on(self.nodes[0], "RELOAD", database="pgbouncer")

    def wait_until_healthy(self) -> None:
        """Do nothing: there is only one process."""

    def _write_config(self, target: ServerProcess) -> None:
        lines = ["[databases]", f"* = host={target.host} port={target.port}", "[pgbouncer]"]
        lines += [f"{name} = {value}" for name, value in self._options.items()]
        self._config.write_text("\n".join([*lines, ""]))

    def _find_executables(self) -> None:
        self._pgbouncer = find_executable("pgbouncer", package="pgbouncer", last="/usr/sbin")
