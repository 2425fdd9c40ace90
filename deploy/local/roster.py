"""Inspects and controls a topology's processes by name."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from deploy.local.naming import chosen
from deploy.local.progress import Say
from deploy.local.topology import Topology
from deploy.servers import ServerError, ServerProcess

__all__ = ("Entry", "Roster", "state_of")


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """A process. `role` is "master" or "replica" for Redis, according to Sentinel, and otherwise "". `log` is its log file."""

    name: str
    kind: str
    address: str
    pid: int | None
    state: str
    role: str
    log: str


def state_of(process: ServerProcess) -> str:
    """Return "running", "paused", "dead" (ended by SIGKILL), "exited <code>", or "not started"."""
    if process.is_running:
        return "paused" if process.is_paused else "running"
    if process.exit_code is None:
        return "not started"
    return "dead" if process.exit_code == -signal.SIGKILL else f"exited {process.exit_code}"


class Roster:
    """The processes of a topology. Safe for concurrent use.

    Each command takes process names or kinds, such as `nodes`, and reports each step through `say`. An unknown name raises
    UnknownNameError.
    """

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._starting = threading.Lock()
        self._is_closed = False

    def close(self) -> None:
        """Prevent further starts, including those of commands in progress."""
        with self._starting:
            self._is_closed = True

    def states(self) -> dict[str, str]:
        """Return the state of each process by its name."""
        return {name: state_of(process) for name, process in self._topology.processes.items()}

    def entries(self) -> list[Entry]:
        """Return all processes, in startup order. Takes a second for each sentinel that does not answer."""
        master = self._master()
        return [
            Entry(
                name=process.name,
                kind=kind,
                address=process.address,
                pid=process.pid if process.is_running else None,
                state=state_of(process),
                role=_role(process, master) if kind == "redis" else "",
                log=str(self._log(process)),
            )
            for kind, processes in self._topology.kinds.items()
            for process in processes
        ]

    def kill(self, names: Sequence[str], say: Say) -> None:
        """Kill the processes. They stay down until restarted."""
        self._each(ServerProcess.kill, names, say)

    def pause(self, names: Sequence[str], say: Say) -> None:
        """Suspend the processes. Their connections stay open.

        Raises:
            ServerError: a process is not running. In that case, none is paused.
        """
        for process in self._named(names):
            if not process.is_running:
                raise ServerError(f"{process.name} is {state_of(process)}: restart it first")
        self._each(ServerProcess.pause, names, say)

    def resume(self, names: Sequence[str], say: Say) -> None:
        """Resume the processes."""
        self._each(ServerProcess.resume, names, say)

    def restart(self, names: Sequence[str], say: Say) -> None:
        """Start dead processes together. Then restart the others one at a time, waiting for each to be ready.

        Raises:
            ServerError: a process did not become ready. The remaining ones are not restarted.
        """
        processes = self._named(names)
        dead = [process for process in processes if not process.is_running]
        for process in dead:
            say(f"{process.name} starts")
            self._start(process)
        for process in dead:
            self._await(process, say)
        for process in processes:
            if process not in dead:
                say(f"{process.name} stops")
                process.stop()
                self._start(process)
                self._await(process, say)

    def _named(self, names: Sequence[str]) -> list[ServerProcess]:
        kinds = {kind: [process.name for process in processes] for kind, processes in self._topology.kinds.items()}
        return [self._topology.processes[name] for name in chosen(kinds, names)]

    def _each(self, act: Callable[[ServerProcess], None], names: Sequence[str], say: Say) -> None:
        for process in self._named(names):
            act(process)
            say(f"{process.name} is {state_of(process)}")

    def _start(self, process: ServerProcess) -> None:
        with self._starting:
            if self._is_closed:
                raise ServerError("shutdown is in progress")
            process.start(wait=False)

    def _await(self, process: ServerProcess, say: Say) -> None:
        """Wait until the process is ready. If its whole group is running, also wait until the group is healthy."""
        process.wait_until_ready()
        topology = self._topology
        for group in (topology.redis, topology.rabbit, topology.database):
            if process in group.processes and all(one.is_running and not one.is_paused for one in group.processes):
                group.wait_until_whole()
        say(f"{process.name} is ready, process {process.pid}")

    def _log(self, process: ServerProcess) -> Path:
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
