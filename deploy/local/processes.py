"""Inspects and controls a topology's processes by name."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from deploy.local.topology import Topology
from deploy.servers import ReplicatedPostgres, ServerError, ServerProcess

__all__ = ("ProcessInfo", "ProcessManager", "ProgressCallback", "UnknownNameError", "get_state", "resolve_names")

ProgressCallback = Callable[[str], None]
"""Shows progress to the user."""


class UnknownNameError(Exception):
    """No process or kind has this name. The message lists the valid names."""


def resolve_names(kinds: Mapping[str, Sequence[str]], names: Sequence[str]) -> list[str]:
    """Return the selected processes without duplicates. `kinds` maps each kind to its process names.

    Raises:
        UnknownNameError: a name matches no process or kind.
    """
    processes = [name for kind in kinds.values() for name in kind]
    if unknown := [name for name in names if name not in kinds and name not in processes]:
        raise UnknownNameError(
            f"unknown name: {', '.join(unknown)}. Processes: {', '.join(processes)}. Kinds: {', '.join(kinds)}"
        )
    matches = (process for name in names for process in kinds.get(name, (name,)))
    return list(dict.fromkeys(matches))


class ProcessInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A process.

    `role` is "master" or "replica" for Redis, according to Sentinel. It is "primary", "standby" or "former primary" for
    PostgreSQL with a standby, and otherwise "". `log` is its log file.
    """

    name: str
    kind: str
    address: str
    pid: int | None
    state: str
    role: str
    log: str


def get_state(process: ServerProcess) -> str:
    """Return "running", "paused", "dead" (ended by SIGKILL), "exited <code>", or "not started"."""
    if process.is_running:
        return "paused" if process.is_paused else "running"
    if process.exit_code is None:
        return "not started"
    return "dead" if process.exit_code == -signal.SIGKILL else f"exited {process.exit_code}"


class ProcessManager:
    """The processes of a topology. Safe for concurrent use.

    Each command takes process names or kinds, such as `nodes`, and passes each step to `on_progress`. An unknown name
    raises UnknownNameError.
    """

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._start_lock = threading.Lock()
        self._is_closed = False

    def close(self) -> None:
        """Prevent further starts, including those of commands in progress."""
        with self._start_lock:
            self._is_closed = True

    def states(self) -> dict[str, str]:
        """Return the state of each process by its name."""
        return {name: get_state(process) for name, process in self._topology.processes.items()}

    def entries(self) -> list[ProcessInfo]:
        """Return all processes, in startup order. Takes a second for each sentinel that does not reply."""
        master = self._master()
        return [
            ProcessInfo(
                name=process.name,
                kind=kind,
                address=process.address,
                pid=process.pid if process.is_running else None,
                state=get_state(process),
                role=_role(process, master) if kind == "redis" else self._database_role(process),
                log=str(self._log_path(process)),
            )
            for kind, processes in self._topology.kinds.items()
            for process in processes
        ]

    def kill(self, names: Sequence[str], on_progress: ProgressCallback) -> None:
        """Kill the processes. They stay down until restarted."""
        self._for_each(ServerProcess.kill, names, on_progress)

    def pause(self, names: Sequence[str], on_progress: ProgressCallback) -> None:
        """Suspend the processes. Their connections stay open.

        Raises:
            ServerError: a process is not running. In that case, none is paused.
        """
        for process in self._select(names):
            if not process.is_running:
                raise ServerError(f"{process.name} is {get_state(process)}: restart it first")
        self._for_each(ServerProcess.pause, names, on_progress)

    def resume(self, names: Sequence[str], on_progress: ProgressCallback) -> None:
        """Resume the processes."""
        self._for_each(ServerProcess.resume, names, on_progress)

    def restart(self, names: Sequence[str], on_progress: ProgressCallback) -> None:
        """Start dead processes together. Then restart the others one at a time, waiting for each to be ready.

        Raises:
            ServerError: a process did not become ready. The remaining ones are not restarted.
        """
        processes = self._select(names)
        dead = [process for process in processes if not process.is_running]
        for process in dead:
            on_progress(f"{process.name} starts")
            self._start(process)
        for process in dead:
            self._wait_until_ready(process, on_progress)
        for process in processes:
            if process not in dead:
                on_progress(f"{process.name} stops")
                process.stop()
                self._start(process)
                self._wait_until_ready(process, on_progress)

    def promote(self, on_progress: ProgressCallback) -> None:
        """Kill the primary of the database, and promote its standby.

        Raises:
            ServerError: there is no running standby. In that case, the primary is not killed.
        """
        postgres = self._replicated_database()
        with self._delaying_shutdown():
            if not postgres.has_standby:
                raise ServerError(f"{postgres.standby.name} is a former primary: run `rejoin` first")
            if (state := get_state(postgres.standby)) != "running":
                raise ServerError(f"{postgres.standby.name} is {state}: restart it first")
            postgres.primary.kill()  # otherwise it would serve old values to nodes that are still connected
            postgres.promote()
        on_progress(f"{postgres.standby.name} is {get_state(postgres.standby)}")
        on_progress(f"{postgres.primary.name} is the primary")

    def rejoin(self, on_progress: ProgressCallback) -> None:
        """Make the former primary of the database the synchronous standby.

        Raises:
            ServerError: there is no former primary, or the primary does not respond.
        """
        postgres = self._replicated_database()
        with self._delaying_shutdown():
            if postgres.has_standby:
                raise ServerError(f"{postgres.standby.name} is already the standby")
            postgres.rejoin()
        on_progress(f"{postgres.standby.name} is the standby")

    def _replicated_database(self) -> ReplicatedPostgres:
        if not isinstance(database := self._topology.database, ReplicatedPostgres):
            raise ServerError("the database has no standby: start with `up --standby`")
        return database

    def _database_role(self, process: ServerProcess) -> str:
        database = self._topology.database
        if not isinstance(database, ReplicatedPostgres) or process not in database.nodes:
            return ""
        return "primary" if process is database.primary else "standby" if database.has_standby else "former primary"

    def _select(self, names: Sequence[str]) -> list[ServerProcess]:
        kinds = {kind: [process.name for process in processes] for kind, processes in self._topology.kinds.items()}
        return [self._topology.processes[name] for name in resolve_names(kinds, names)]

    def _for_each(
        self, action: Callable[[ServerProcess], None], names: Sequence[str], on_progress: ProgressCallback
    ) -> None:
        for process in self._select(names):
            action(process)
            on_progress(f"{process.name} is {get_state(process)}")

    @contextmanager
    def _delaying_shutdown(self) -> Iterator[None]:
        with self._start_lock:
            if self._is_closed:
                raise ServerError("shutdown is in progress")
            yield

    def _start(self, process: ServerProcess) -> None:
        with self._delaying_shutdown():
            process.start(wait=False)

    def _wait_until_ready(self, process: ServerProcess, on_progress: ProgressCallback) -> None:
        """Wait until the process is ready. If its whole group is running, also wait until the group is healthy."""
        process.wait_until_ready()
        topology = self._topology
        for group in (topology.redis, topology.rabbit, topology.database):
            if process in group.processes and all(
                member.is_running and not member.is_paused for member in group.processes
            ):
                group.wait_until_healthy()
        on_progress(f"{process.name} is ready, process {process.pid}")

    def _log_path(self, process: ServerProcess) -> Path:
        proxy = self._topology.proxy
        return proxy.error_log if process is proxy.process else process.log

    def _master(self) -> ServerProcess | None:
        with suppress(ServerError):
            return self._topology.redis.current_master()
        return None


def _role(redis: ServerProcess, master: ServerProcess | None) -> str:
    if master is None or not redis.is_running:
        return ""
    return "master" if redis is master else "replica"
