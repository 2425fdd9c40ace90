"""Kills the servers of a process that ends without stopping them, as pytest does after a timeout.

The watchdog is a child process that reads process ids from a pipe. The pipe closes however the parent ends.
"""

import atexit
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

from deploy.servers.process_tree import freeze, is_alive, kill_frozen, list_process_tree


def kill_at_exit(pid: int) -> None:
    """Kill a child of this process, with its descendants, if the child still runs when this process ends."""
    pipe = _start_watchdog().stdin
    assert pipe is not None
    pipe.write(b"%d\n" % pid)


@cache
def _start_watchdog() -> subprocess.Popen[bytes]:
    command = [sys.executable, "-c", f"from {__name__} import _watch; _watch()"]
    watchdog = subprocess.Popen(
        command, bufsize=0, stdin=subprocess.PIPE, cwd=Path(__file__).parents[2], start_new_session=True
    )

    @atexit.register
    def close_pipe() -> None:
        with suppress(subprocess.TimeoutExpired):  # a forked process can keep the pipe open
            watchdog.communicate(timeout=5)

    return watchdog


def _watch() -> None:
    # Look up each id as it arrives. psutil then knows the start time, and ignores a later process with the same id.
    children = [child for line in sys.stdin for child in list_process_tree(int(line))[:1]]
    for child in filter(is_alive, children):
        kill_frozen(freeze(child.pid))
