"""A CockroachDB cluster of three nodes."""

from http import HTTPStatus
from pathlib import Path

from deploy.servers.database import Database
from deploy.servers.group import find_executable, start_together
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerError, ServerProcess, clean_environment, http_get, run_tool, wait_until

_NODES = 3
_HEALTHY_TIMEOUT_S = 120.0
_CACHE = "256MiB"
"""Two memtables of 64 MiB count against the cache, so 128 MiB would leave nothing for cached blocks."""
_MAX_SQL_MEMORY = "512MiB"
"""The server's own work can need more than 128 MiB, and the tests read 32 MiB at once."""


class CockroachCluster(Database):
    """Three CockroachDB nodes without TLS or passwords. The cluster survives the loss of any one node."""

    kind = "cockroachdb"
    user = "root"
    password = None

    def __init__(self, folder: Path | None = None) -> None:
        super().__init__(folder)
        self._is_initialised = False
        self._http_ports = [free_port() for _ in range(_NODES)]
        ports = [free_port() for _ in range(_NODES)]
        self._join = ",".join(f"{HOST}:{port}" for port in ports)
        self.processes = self.nodes = tuple(self._node(index, port) for index, port in enumerate(ports))

    @property
    def version(self) -> str:
        """`CockroachDB` and the version of a running node."""
        # Example: CockroachDB CCL v23.1.11 (x86_64-pc-linux-gnu, built …
        return "CockroachDB " + next(word for word in self.execute("SELECT version()").split() if word.startswith("v"))

    def execute(self, statement: str) -> str:  # noqa: D102 - documented in the base class
        error = ServerError("no node responds")
        for node in self.nodes:
            if not node.is_running or node.is_paused:
                continue
            try:
                # The output is tab-separated, with one header line.
                output = self._tool("sql", f"--execute={statement}", "--format=tsv", node=node)
            except ServerError as failure:
                error = failure
            else:
                return output.partition("\n")[2]
        raise error

    def _node(self, index: int, port: int) -> ServerProcess:
        name = f"cockroach-{index + 1}"
        folder = self.folder / name
        http_port = self._http_ports[index]
        command = [self._cockroach, "start", "--insecure", f"--listen-addr={HOST}:{port}", f"--join={self._join}"]
        command += [
            f"--http-addr={HOST}:{http_port}",
            f"--store={folder / 'store'}",
            "--log=sinks: {stderr: {filter: WARNING}}",
        ]
        command += [f"--cache={_CACHE}", f"--max-sql-memory={_MAX_SQL_MEMORY}"]
        return ServerProcess(
            name,
            command,
            folder=folder,
            port=port,
            is_ready=lambda: http_get(http_port, "/health?ready=1")[0] == HTTPStatus.OK,
        )

    def _start_processes(self) -> None:
        if not self._is_initialised:
            self.launch()
            wait_until(self._initialise, timeout_s=_HEALTHY_TIMEOUT_S, what="CockroachDB accepts `init`")
            self._is_initialised = True
        start_together(self.nodes)

    def _initialise(self) -> bool:
        try:
            self._tool("init", node=self.nodes[0])
        except ServerError as error:
            if "already been initialized" not in str(error):
                raise
        return True

    def wait_until_healthy(self) -> None:  # noqa: D102 - documented in the base class
        self.execute(f"CREATE DATABASE IF NOT EXISTS {self.database}")
        self.execute(f"ALTER DATABASE {self.database} CONFIGURE ZONE USING gc.ttlseconds = 600")
        wait_until(
            self._is_replicated, timeout_s=_HEALTHY_TIMEOUT_S, what="each CockroachDB node has a copy of everything"
        )

    def _is_replicated(self) -> bool:
        """Whether each node has a replica of each range. Right after `init`, only the first node has replicas."""
        replicas = {_metric(port, "replicas") for port in self._http_ports}
        missing = sum(_metric(port, "ranges_underreplicated") for port in self._http_ports)
        return len(replicas) == 1 and replicas != {0.0} and not missing

    def _tool(self, command: str, *arguments: str, node: ServerProcess) -> str:
        argv = [self._cockroach, command, *arguments, "--insecure", f"--host={node.address}"]
        return run_tool(argv, environment=clean_environment(self.folder), folder=self.folder)

    def _find_executables(self) -> None:
        self._cockroach = find_executable("cockroach", package="no package; see cockroachlabs.com/docs")


def _metric(http_port: int, name: str) -> float:
    """Return one of a node's metrics, summed over its stores."""
    lines = http_get(http_port, "/_status/vars")[1].splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{name}{{", f"{name} ")))
