"""A process that cleans up after its parent exits.

A test run can end without a chance to clean up: by kill -9, by a timeout that ends the process, by a second Ctrl-C. Its
servers would then keep running.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

__all__ = ("Reaper",)


class Reaper:
    """Cleans up a folder when `close` is called or the parent process exits for any reason.

    Kills every process whose working directory is in the folder, then removes the folder. The descriptors in `keep_fds`
    stay open until then, so their locks are released only after cleanup.
    """

    def __init__(self, folder: Path, *, keep_fds: Collection[int] = ()) -> None:
        # Run as an isolated script for a fast start: it needs only the standard library. It exits when stdin closes.
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__, str(folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            pass_fds=tuple(keep_fds),
            start_new_session=True,
        )

    def close(self) -> None:
        """Run the cleanup and wait for it. Safe to call twice."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()


def _find_processes(folder: Path) -> list[int]:
    """List the live processes whose working directory is in the folder."""
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                cwd = (entry / "cwd").readlink()
            except OSError:  # the process exited, or belongs to another user
                continue
            if cwd.is_relative_to(folder):
                pids.append(int(entry.name))
    return pids


def _reap(folder: Path) -> None:
    while pids := _find_processes(folder):
        for pid in pids:
            with suppress(ProcessLookupError):  # already exited
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)  # poll, because wait() works only for direct children
    shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    sys.stdin.read()
    _reap(Path(sys.argv[1]))
