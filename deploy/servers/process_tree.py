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

__all__ = ("Member", "freeze", "is_alive", "kill_frozen", "members", "thaw")

_STOPS_WITHIN_S = 2.0


class Member(NamedTuple):
    """A process. Its start time distinguishes it from a later process with the same id."""

    pid: int
    started: str


class _Stat(NamedTuple):
    member: Member
    parent: int
    state: str


def members(pid: int) -> list[Member]:
    """List a process and its descendants, parents first. The list is empty if the process does not exist."""
    top = _stat(pid)
    if top is None:
        return []
    below: dict[int, list[Member]] = defaultdict(list)
    for stat in _all_stats():
        below[stat.parent].append(stat.member)
    found = [top.member]
    for member in found:  # grows during iteration
        found += below[member.pid]
    return found


def is_alive(member: Member) -> bool:
    """Whether the process is alive. Zombies count as dead."""
    stat = _stat(member.pid)
    return stat is not None and stat.member == member and stat.state not in "ZX"


def freeze(pid: int) -> list[Member]:
    """Suspend a process and its descendants, and list them, parents first.

    Each parent is suspended before its children are listed. It then cannot fork or reap a child, so no process is missed and no id is
    reused.
    """
    frozen = members(pid)[:1]
    for member in frozen:  # grows during iteration
        _signal(member, signal.SIGSTOP)
        _await_standstill(member)
        frozen += [stat.member for stat in _all_stats() if stat.parent == member.pid]
    return frozen


def thaw(frozen: Iterable[Member]) -> None:
    """Resume the processes that `freeze` suspended."""
    for member in frozen:
        _signal(member, signal.SIGCONT)


def kill_frozen(frozen: Iterable[Member]) -> None:
    """Kill frozen processes, children first. Their ids cannot be reused while the parent is suspended."""
    for member in reversed(list(frozen)):
        _signal(member, signal.SIGKILL)


def _signal(member: Member, number: signal.Signals) -> None:
    if is_alive(member):
        os.kill(member.pid, number)


def _await_standstill(member: Member) -> None:
    ends_s = time.monotonic() + _STOPS_WITHIN_S
    while time.monotonic() < ends_s:
        stat = _stat(member.pid)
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
    return _Stat(member=Member(pid, started=fields[19]), parent=int(fields[1]), state=fields[0])
