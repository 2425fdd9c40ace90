"""Moves a process to the background after startup."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

__all__ = ("daemonize",)


def daemonize() -> Callable[[Path], None]:
    """Continue in a child process that does not receive the terminal's Ctrl-C. Call this before starting threads.

    The parent forwards termination signals. It exits when the child exits or calls the returned function. That call also redirects the
    child's output from the terminal to the given file.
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
