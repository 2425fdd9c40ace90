"""Runs a node or a worker as a subprocess."""

import json
import os
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from http import HTTPStatus
from pathlib import Path
from signal import Signals
from typing import Final

from deploy.servers.ports import HOST
from deploy.servers.process import ServerProcess, http_get
from kvcore.system.secret import has_password

_HEALTH_URL: Final = re.compile(r"\bhealth +http\S+:(\d+)/health\b")
"""Matches the startup message in both text and JSON logs."""

_COVERAGE = "COVERAGE_PROCESS_CONFIG"
"""The variable that makes a subprocess measure its coverage. `coverage run` sets it."""

_PRIVATE_ARGUMENTS: Final = "PRIVATE_ARGUMENTS"
_RUN_WITH_PRIVATE_ARGUMENTS: Final = (
    "import json, os, sys; from kvcore.cli import main;"
    f" sys.argv += json.loads(os.environ.pop('{_PRIVATE_ARGUMENTS}')); main()"
)
"""`kvctl` with more arguments from a variable. Every user can see the arguments of a process, but not its variables.

KVCORE_ variables could not replace `--set`, because they lose empty values, quotation marks and the case of a name.
"""


class NodeProcess(ServerProcess):
    """`kvctl serve` or `kvctl worker`. On SIGTERM, it drains and exits.

    Args:
        name: See `ServerProcess`.
        arguments: The arguments of `kvctl`, starting with the command.
        folder: See `ServerProcess`.
        port: The port to listen on. `start` then waits for /health/live, so that a process can be started while its
            store is down. By default, the settings choose the port, and `start` reads it from the log. No request then
            appears in the metrics.
        environment: See `ServerProcess`.
        working_folder: See `ServerProcess`.
        private_arguments: More arguments of `kvctl`, which other users cannot see.
    """

    _max_poll_delay_s = 0.02  # the readiness checks are cheap

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        *,
        folder: Path,
        port: int = 0,
        environment: Mapping[str, str] | None = None,
        working_folder: Path | None = None,
        private_arguments: Sequence[str] = (),
    ) -> None:
        program = ["-m", "kvcore.cli"]
        if private_arguments:
            program = ["-c", _RUN_WITH_PRIVATE_ARGUMENTS]
            environment = {_PRIVATE_ARGUMENTS: json.dumps(private_arguments), **(environment or {})}

        # -P keeps the working folder out of the module search path.
        command = [sys.executable, "-P", *program, *arguments]
        if port:
            command.append(f"--port={port}")
        is_ready = self._check_readiness if port else self._read_startup_message
        if coverage := os.environ.get(_COVERAGE):
            environment = {_COVERAGE: coverage, **(environment or {})}
        super().__init__(
            name,
            command,
            folder=folder,
            port=port,
            is_ready=is_ready,
            environment=environment,
            working_folder=working_folder,
        )

    @property
    def url(self) -> str:
        """The base URL, such as http://127.0.0.1:8000."""
        return f"http://{self.address}"

    @property
    def lines(self) -> list[str]:
        """The lines of the log so far. Read them before the folder is removed."""
        with self.log.open(encoding="utf-8", errors="replace") as log:
            return log.readlines()

    def signal(self, number: Signals) -> None:
        """Send a signal if the process is running."""
        if self._process is not None:
            self._process.send_signal(number)

    def wait(self, timeout_s: float = 30.0) -> int:
        """Wait for the started process to exit, and return its exit code (negative for a signal).

        Raises:
            subprocess.TimeoutExpired: it is still running.
        """
        assert self._process is not None
        return self._process.wait(timeout_s)

    def get(self, path: str) -> tuple[int, str]:
        """Send a GET request, and return the status and body of the response. See `http_get` for the errors."""
        return http_get(self.port, path)

    def _check_readiness(self) -> bool:
        status, _ = self.get("/health/live")
        return status == HTTPStatus.OK

    def _read_startup_message(self) -> bool:
        """Return True if the process has logged the end of its start, and set `port`."""
        log = "".join(self.lines)
        if not re.search(rf" is (ready|waiting for its store), process {self.pid}\b", log):
            return False
        self.port = int(_HEALTH_URL.findall(log)[-1])
        return True


def running_node(settings: Mapping[str, str]) -> AbstractContextManager[NodeProcess]:
    """Run a node in a temporary folder, on a free port. Leaving the context kills the node.

    `settings` has values by path, such as {"store.sqlite.path": …}.

    Raises:
        ServerError: the node did not become ready.
    """
    return _running("node", "serve", {"http.host": HOST, "http.port": "0", **settings})


def running_worker(settings: Mapping[str, str]) -> AbstractContextManager[NodeProcess]:
    """Run a worker, which serves health checks and metrics at `url`. See `running_node`."""
    return _running("worker", "worker", {"worker.host": HOST, "worker.port": "0", **settings})


def split_settings(settings: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return settings as arguments of `kvctl`, but passwords as variables, because every user can see arguments."""
    flags, variables = [], {}
    for path, value in settings.items():
        if path.endswith("password") or has_password(value):
            variables["KVCORE_" + path.upper().replace(".", "__")] = value
        else:
            flags.append(f"--set={path}={value}")
    return flags, variables


@contextmanager
def _running(name: str, command: str, settings: Mapping[str, str]) -> Iterator[NodeProcess]:
    flags, passwords = split_settings(settings)
    environment = {variable: value for variable, value in os.environ.items() if not variable.startswith("KVCORE_")}
    with tempfile.TemporaryDirectory(prefix=f"kvcore-{name}-") as folder:
        process = NodeProcess(
            name, [command, *flags], folder=Path(folder).resolve(), environment=environment | passwords
        )
        try:
            process.start()
            yield process
        finally:
            if _COVERAGE in os.environ:
                process.stop()  # a killed process does not save its measurements
            process.kill()
