"""The supervisor starts all processes, handles commands, and stops the processes when it exits."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, Final

import typer

from deploy.local.control import Request, serve_commands
from deploy.local.output import POLL_INTERVAL_S, LogFollower, Status, note, prefix_line, timed_step
from deploy.local.processes import ProcessManager, ProgressCallback
from deploy.local.topology import Topology
from deploy.local.workdir import claim_workdir
from deploy.servers.service import SettingValue

__all__ = ("DEFAULT_LOG_KINDS", "daemonize", "supervise", "supports_colour")

DEFAULT_LOG_KINDS: Final = ("nodes", "workers", "nginx")
"""The kinds whose logs are shown by default: kvcore and its proxy."""
_EXIT_INTERRUPTED: Final = 130

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def supervise(
    folder: Path,
    *,
    nodes: int,
    workers: int,
    standby: bool,
    port: int | None,
    settings: Mapping[str, SettingValue],
    on_ready: Callable[[Status], bool],
) -> int:
    """Run a topology in a folder until a signal or `down` ends it, and return the exit code.

    `on_ready` is called after startup. It returns whether to follow the logs.

    Raises:
        MissingServerError: executables are not installed.
        WorkdirError: the folder cannot be used.
        ServerError: a process did not start, or the port is in use.
    """
    with _interruptible() as interruptible, claim_workdir(folder) as lock:
        topology = Topology(
            nodes=nodes, workers=workers, standby=standby, folder=folder, port=port, settings=settings, keep_fds=(lock,)
        )
        supervisor = _Supervisor(topology)
        try:
            with interruptible(), serve_commands(folder, supervisor.handle_command):
                supervisor.start()
                supervisor.watch(show_logs=on_ready(supervisor.status()))
        except KeyboardInterrupt:
            pass  # normal shutdown
        finally:
            supervisor.stop()
        return 0 if supervisor.is_started else _EXIT_INTERRUPTED


class _Supervisor:
    """Manages a topology. `is_started` is True once startup has completed."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._manager = ProcessManager(topology)
        self.is_started = False

    def status(self) -> Status:
        topology = self._topology
        return Status(
            folder=str(topology.folder),
            url=topology.proxy.url,
            supervisor=os.getpid(),
            config=str(topology.service.config),
            processes=self._manager.entries(),
        )

    def handle_command(self, request: Request, on_progress: ProgressCallback) -> Any:
        manager = self._manager
        match request.command:
            case "status":
                return self.status()
            case "down":
                os.kill(os.getpid(), signal.SIGTERM)
                return os.getpid()
            case "kill":
                manager.kill(request.names, on_progress)
            case "pause":
                manager.pause(request.names, on_progress)
            case "resume":
                manager.resume(request.names, on_progress)
            case "restart":
                manager.restart(request.names, on_progress)
            case "promote":
                manager.promote(on_progress)
            case "rejoin":
                manager.rejoin(on_progress)
        return None

    def start(self) -> None:
        note(f"starting {len(self._topology.processes)} processes in {self._topology.folder}")
        for step in self._topology.steps():
            with timed_step(step.label):
                step.run()
        self.is_started = True

    def watch(self, *, show_logs: bool) -> None:
        """Show logs and process state changes until a signal arrives."""
        entries = [entry for entry in self._manager.entries() if show_logs and entry.kind in DEFAULT_LOG_KINDS]
        follower = LogFollower({entry.name: Path(entry.log) for entry in entries}, use_colour=supports_colour())
        follower.skip()
        before = self._manager.states()
        while True:
            states = self._manager.states()
            state_changes = [
                prefix_line("local", f"{name}: {states[name]}", width=8)
                for name in states
                if states[name] != before[name]
            ]
            for line in (*follower.lines(), *state_changes):
                typer.echo(line)
            before = states
            time.sleep(POLL_INTERVAL_S)  # logs and processes do not announce changes

    def stop(self) -> None:
        self._manager.close()
        with timed_step(f"stopping {len(self._topology.processes)} processes and deleting their data"):
            self._topology.stop()


def supports_colour() -> bool:
    """Return True if the output may use colours."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR")


@contextmanager
def _interruptible() -> Iterator[Callable[[], Any]]:
    """Block signals except inside the yielded context. The first raises KeyboardInterrupt; later ones are ignored."""

    def interrupt(number: int, frame: FrameType | None) -> None:
        for signum in _SIGNALS:
            signal.signal(signum, signal.SIG_IGN)  # do not interrupt the shutdown
        raise KeyboardInterrupt

    for number in _SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # respect nohup
            signal.signal(number, interrupt)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    @contextmanager
    def unblock_signals() -> Iterator[None]:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    yield unblock_signals


def daemonize() -> Callable[[Path], None]:
    """Continue in a child process that does not receive the terminal's Ctrl-C. Call this before starting threads.

    The parent forwards termination signals. It exits when the child exits or calls the returned function. That call
    also redirects the child's output from the terminal to the given file.
    """
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child:
        os.close(write_fd)
        sys.exit(_wait_for_child(child, read_fd))
    os.close(read_fd)
    os.setsid()

    def finish_detach(log: Path) -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        with log.open("ab") as log_file, Path(os.devnull).open("rb") as devnull:
            for number, file in enumerate((devnull, log_file, log_file)):
                os.dup2(file.fileno(), number)
        os.write(write_fd, b"\n")
        os.close(write_fd)

    return finish_detach


def _wait_for_child(child: int, read_fd: int) -> int:
    """Return 0 if the child has detached, otherwise its exit code."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: os.kill(child, signal.SIGTERM))
    with os.fdopen(read_fd, "rb") as pipe:
        if pipe.read(1):
            return 0
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return code if code >= 0 else 128 - code
