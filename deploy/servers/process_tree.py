"""Finds and signals a process and its descendants through /proc.

PostgreSQL starts a process for each connection, each in its own session, and Erlang starts processes for name lookups. Signals must
reach all of them, or a paused database would keep responding.
"""

from __future__ import annotations

import os
import signal
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

__all__ = ("ProcessId", "freeze", "is_alive", "kill_frozen", "list_process_tree", "thaw")

_SUSPEND_TIMEOUT_S = 2.0


class ProcessId(NamedTuple):
    """A process. Its start time distinguishes it from a later process with the same id."""

    pid: int
    start_time: str


class _Stat(NamedTuple):
    process: ProcessId
    parent: int
    state: str


def list_process_tree(pid: int) -> list[ProcessId]:
    """List a process and its descendants, parents first. The list is empty if the process does not exist."""
    root = _stat(pid)
    if root is None:
        return []
    children: dict[int, list[ProcessId]] = defaultdict(list)
    for stat in _all_stats():
        children[stat.parent].append(stat.process)
    tree = [root.process]
    for process in tree:  # grows during iteration
        tree += children[process.pid]
    return tree


def is_alive(process: ProcessId) -> bool:
    """Whether the process is alive. Zombies count as dead."""
    stat = _stat(process.pid)
    return stat is not None and stat.process == process and stat.state not in "ZX"


def freeze(pid: int) -> list[ProcessId]:
    """Suspend a process and its descendants, and list them, parents first.

    Each parent is suspended before its children are listed. It then cannot fork or reap a child, so no process is missed and no id is
    reused.
    """
    frozen = list_process_tree(pid)[:1]
    for process in frozen:  # grows during iteration
        _signal(process, signal.SIGSTOP)
        _wait_until_suspended(process)
        frozen += [stat.process for stat in _all_stats() if stat.parent == process.pid]
    return frozen


def thaw(frozen: Iterable[ProcessId]) -> None:
    """Resume the processes that `freeze` suspended."""
    for process in frozen:
        _signal(process, signal.SIGCONT)


def kill_frozen(frozen: Iterable[ProcessId]) -> None:
    """Kill frozen processes, children first. Their ids cannot be reused while the parent is suspended."""
    for process in reversed(list(frozen)):
        _signal(process, signal.SIGKILL)


def _signal(process: ProcessId, number: signal.Signals) -> None:
    if is_alive(process):
        os.kill(process.pid, number)


def _wait_until_suspended(process: ProcessId) -> None:
    deadline_at = time.monotonic() + _SUSPEND_TIMEOUT_S
    while time.monotonic() < deadline_at:
        stat = _stat(process.pid)
        if stat is None or stat.state in "TtZX":
            return
        time.sleep(0.001)  # signal delivery is asynchronous


def _all_stats() -> Iterator[_Stat]:
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit() and (stat := _stat(int(folder.name))) is not None:
            yield stat


def _stat(pid: int) -> _Stat | None:
    try:
        line = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    # The name comes second, in parentheses, and may itself have spaces and parentheses.
    fields = line.rpartition(")")[2].split()
    return _Stat(process=ProcessId(pid, start_time=fields[19]), parent=int(fields[1]), state=fields[0])
