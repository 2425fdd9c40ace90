"""Finds and signals a process and its descendants.

PostgreSQL starts a process for each connection, each in its own session, and Erlang starts processes for name lookups.
Signals must reach all of them, or a paused database would keep responding.
"""

import signal
import time
from collections.abc import Iterable
from contextlib import suppress

import psutil

_SUSPEND_TIMEOUT_S = 2.0
_EXITED = (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
_SUSPENDED = (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)


def list_process_tree(pid: int) -> list[psutil.Process]:
    """List a process and its descendants, parents first. The list is empty if the process does not exist."""
    try:
        root = psutil.Process(pid)
        return [root, *root.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def is_alive(process: psutil.Process) -> bool:
    """Whether the process is alive. Zombies count as dead."""
    try:
        return process.is_running() and process.status() not in _EXITED
    except psutil.NoSuchProcess:
        return False


def freeze(pid: int) -> list[psutil.Process]:
    """Suspend a process and its descendants, and list them, parents first.

    Each parent is suspended before its children are listed. A suspended parent cannot start or collect a child, so no
    process is missed and no id is reused.
    """
    frozen = list_process_tree(pid)[:1]
    for process in frozen:  # grows during iteration
        with suppress(psutil.NoSuchProcess):
            _suspend(process)
            frozen += process.children()
    return frozen


def thaw(frozen: Iterable[psutil.Process]) -> None:
    """Resume the processes that `freeze` suspended."""
    for process in frozen:
        _signal(process, signal.SIGCONT)


def kill_frozen(frozen: Iterable[psutil.Process]) -> None:
    """Kill frozen processes, children first. Their ids cannot be reused while the parent is suspended."""
    for process in reversed(list(frozen)):
        _signal(process, signal.SIGKILL)


def _signal(process: psutil.Process, number: signal.Signals) -> None:
    with suppress(psutil.NoSuchProcess):  # also raised if another process has reused the id
        process.send_signal(number)


def _suspend(process: psutil.Process) -> None:
    process.suspend()
    deadline_at = time.monotonic() + _SUSPEND_TIMEOUT_S
    while process.status() not in (*_SUSPENDED, *_EXITED) and time.monotonic() < deadline_at:
        time.sleep(0.001)  # signal delivery is asynchronous
