"""A single PostgreSQL server, and a primary with a standby for failovers."""

import os
import pwd
import shutil
import signal
from pathlib import Path
from typing import ClassVar

from deploy.servers.database import Database
from deploy.servers.group import find_executable, read_or_create_secret, start_together
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerError, ServerProcess, clean_environment, get_group_id, run_tool, wait_until

_SETTINGS = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "max_connections": "200",
    "shared_buffers": "64MB",
    "log_min_messages": "warning",
}
_REPLICATION_SETTINGS = {
    "wal_keep_size": "256MB",  # lets a standby catch up after it was down
    "wal_retrieve_retry_interval": "500ms",  # commits wait until the standby has connected again
}
_REPLICATION_TIMEOUT_S = 60.0


class PostgresServer(Database):
    """A PostgreSQL server whose commits survive a crash.

    If PostgreSQL was built with ICU, the databases sort text by language, so tests notice a statement that lacks
    `COLLATE "C"`. PostgreSQL refuses to run as root, so root starts it as the user "postgres" or "nobody".
    """

    kind = "postgresql"
    user = "kvcore"
    _root_switches_user = True
    _names: ClassVar[tuple[str, ...]] = ("postgresql",)
    _settings: ClassVar[dict[str, str]] = _SETTINGS

    def __init__(self, folder: Path | None = None) -> None:
        super().__init__(folder)
        self.password: str = read_or_create_secret(self.folder / "password")

        self._owner = server_user()
        kept_data = self.folder / self._names[0] / "data"
        if self._owner is not None and kept_data.exists():
            self._owner = kept_data.owner()  # the user "postgres" may not have existed at the first start

        self.processes = self.nodes = tuple(map(self._node, self._names))
        self.primary = self.nodes[0]

    @property
    def version(self) -> str:
        """`PostgreSQL` and the server version."""
        return "PostgreSQL " + self.execute("SHOW server_version").split()[0]

    def execute(self, statement: str) -> str:  # noqa: D102 - documented in the base class
        return self.execute_on(self.primary, statement)

    def execute_on(self, node: ServerProcess, statement: str, *, database: str = "postgres") -> str:
        """Run one SQL statement on the given server, and return the rows that it prints.

        Raises:
            ServerError: the server does not respond, or the statement has failed.
        """
        command = [
            self._psql,
            f"--dbname={database}",
            "--no-psqlrc",
            "--no-password",
            "--tuples-only",
            "--no-align",
            "--quiet",
        ]
        command += ["--set=ON_ERROR_STOP=1", f"--command={statement}"]
        return run_tool(command, environment=self._environment(node), folder=self.folder)

    def _environment(self, node: ServerProcess) -> dict[str, str]:
        access = {"PGHOST": node.host, "PGPORT": str(node.port), "PGUSER": self.user, "PGPASSWORD": self.password}
        return clean_environment(self.folder) | access | {"PGCONNECT_TIMEOUT": "2"}

    def _node(self, name: str) -> ServerProcess:
        folder, port = self.folder / name, free_port()
        command = [self._postgres, "-D", str(folder / "data"), "-p", str(port)]
        for setting, value in self._settings.items():
            command += ["-c", f"{setting}={value}"]
        node: ServerProcess = ServerProcess(
            name,
            command,
            folder=folder,
            port=port,
            is_ready=lambda: self.execute_on(node, "SELECT 1") == "1",
            user=self._owner,
            stop_signal=signal.SIGINT,  # unlike SIGTERM, does not wait for clients to disconnect
        )
        return node

    def launch(self) -> None:  # noqa: D102 - documented in the base class
        if not (self.primary.folder / "data").exists():
            self._initialise(self.primary.folder)
        self.primary.start(wait=False)

    def wait_until_healthy(self) -> None:  # noqa: D102 - documented in the base class
        if not self.execute(f"SELECT 1 FROM pg_database WHERE datname = '{self.database}'"):  # noqa: S608 - a constant
            self.execute(f"CREATE DATABASE {self.database}")

    def _initialise(self, folder: Path) -> None:
        # The data gets its final name at the end, so that the next start repeats an interrupted initialisation.
        new_data = folder / "data.new"
        shutil.rmtree(new_data, ignore_errors=True)
        folder.mkdir(mode=0o700, exist_ok=True)

        password = folder / "password"
        password.touch(mode=0o600)
        password.write_text(self.password)
        if self._owner is not None:
            for path in (folder, password):
                shutil.chown(path, self._owner, get_group_id(self._owner))
        command = [self._initdb, f"--pgdata={new_data}", f"--username={self.user}", f"--pwfile={password}"]
        command += ["--auth=scram-sha-256", "--encoding=UTF8", "--locale=C.UTF-8"]
        with_icu = [*command, "--locale-provider=icu", "--icu-locale=und"]
        environment = clean_environment(folder)
        try:
            run_tool(with_icu, environment=environment, folder=folder, user=self._owner)
        except ServerError as error:
            if "ICU is not supported" not in str(error):
                raise
            run_tool(command, environment=environment, folder=folder, user=self._owner)

        password.unlink()
        new_data.rename(folder / "data")

    def _find_executables(self) -> None:
        self._postgres, self._initdb, self._psql = map(find_postgres_executable, ("postgres", "initdb", "psql"))


class ReplicatedPostgres(PostgresServer):
    """A PostgreSQL primary with a synchronous standby. Nothing fails over by itself.

    A failover looks like this::

        with ReplicatedPostgres() as postgres:
            postgres.primary.kill()
            postgres.promote()
            postgres.start_former_primary()  # two primaries
            postgres.rejoin()  # ready for the next failover

    `nodes` and `hosts` keep their order. `execute` uses the current primary. `restore` includes `rejoin`.

    Attributes:
        primary: The server with the newest timeline.
        standby: The other server. Between `promote` and `rejoin`, this is the former primary.
        has_standby: False between `promote` and `rejoin`, and before the first start.
    """

    _names = ("postgresql-1", "postgresql-2")
    _settings = _SETTINGS | _REPLICATION_SETTINGS

    def __init__(self) -> None:
        super().__init__()
        self.standby = self.nodes[1]
        self.has_standby = False

    def promote(self) -> None:
        """Make the standby the primary. It commits without a standby until `rejoin`.

        This does not stop the former primary. If it still runs, it serves reads, but its commits wait for a standby.

        Raises:
            ServerError: there is no standby, or it does not respond.
        """
        if self.execute_on(self.standby, "SELECT pg_promote()") != "t":
            raise ServerError(f"{self.standby.name} was not promoted\n{self.standby.log_tail()}")
        self.primary, self.standby, self.has_standby = self.standby, self.primary, False

    def start_former_primary(self) -> None:
        """Run the former primary on its old timeline, and let it commit without a standby.

        Raises:
            ServerError: there was no promotion, or the server did not start.
        """
        if self.has_standby:
            raise ServerError("there is no former primary: promote the standby first")
        self.standby.resume()
        self.standby.start()
        self._set_standby_names(self.standby, "")

    def rejoin(self) -> None:
        """Replace the other server's data with a copy of the primary, and make it the synchronous standby.

        Raises:
            ServerError: the primary does not respond, or the standby did not catch up in time.
        """
        folder = self.standby.folder
        # The copy inherits this setting, so after a promotion it can commit without a standby.
        self._set_standby_names(self.primary, "")
        self.standby.kill()
        folder.mkdir(mode=0o700, exist_ok=True)
        if self._owner is not None:
            shutil.chown(folder, self._owner, get_group_id(self._owner))
        shutil.rmtree(folder / "data", ignore_errors=True)
        command = [self._basebackup, f"--pgdata={folder / 'data'}", "--write-recovery-conf", "--checkpoint=fast"]
        command += ["--no-password", "--no-sync", "--no-manifest"]
        run_tool(command, environment=self._environment(self.primary), folder=folder, user=self._owner)
        self.standby.start()
        self._set_standby_names(self.primary, "*")
        self.has_standby = True
        self._wait_for_standby()

    def wait_until_healthy(self) -> None:
        """Wait until the standby has every commit. After `promote`, there is no standby to wait for."""
        if self.has_standby:
            self._wait_for_standby()
        super().wait_until_healthy()

    def _start_processes(self) -> None:
        self.launch()
        start_together(self.nodes if self.has_standby else [self.primary])
        if not self.has_standby:
            self.rejoin()

    def _set_standby_names(self, node: ServerProcess, names: str) -> None:
        self.execute_on(node, f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        self.execute_on(node, "SELECT pg_reload_conf()")

    def _wait_for_standby(self) -> None:
        def wait_for(condition: str, what: str) -> None:
            query = f"SELECT 1 FROM pg_stat_replication WHERE {condition}"  # noqa: S608 - no input of a user
            wait_until(lambda: bool(self.execute(query)), timeout_s=_REPLICATION_TIMEOUT_S, what=what)

        wait_for("sync_state = 'sync' AND state = 'streaming'", "the standby is synchronous")
        # Commits from before that moment did not wait for the standby, so it may still lack them.
        position = self.execute("SELECT pg_current_wal_flush_lsn()")
        wait_for(f"flush_lsn >= '{position}'", "the standby has every commit")

    def _find_executables(self) -> None:
        super()._find_executables()
        self._basebackup = find_postgres_executable("pg_basebackup")


def find_postgres_executable(name: str) -> str:
    """Return the path of a PostgreSQL program, from the newest installed version.

    Raises:
        MissingServerError: it is not installed.
    """
    # Debian has a folder for each version, which is not on PATH.
    versions = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: float(path.parent.name), reverse=True)
    return find_executable(name, package="postgresql", first=os.pathsep.join(map(str, versions)))


def server_user() -> str | None:
    """Return the user for a server that refuses to run as root, or None if the current user is not root."""
    if os.geteuid() != 0:
        return None
    names = {user.pw_name for user in pwd.getpwall()}
    return "postgres" if "postgres" in names else "nobody"
