"""Moves a process to the background after startup."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

__all__ = ("go_to_background",)


def go_to_background() -> Callable[[Path], None]:
    """Continue in a child process that does not receive the terminal's Ctrl-C. Call this before starting threads.

    The parent forwards termination signals. It exits when the child exits or calls the returned function. That call also redirects the
    child's output from the terminal to the given file.
    """
    reading, writing = os.pipe()
    child = os.fork()
    if child:
        os.close(writing)
        sys.exit(_outcome(child, reading))
    os.close(reading)
    os.setsid()

    def let_go(log: Path) -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        with log.open("ab") as written, Path(os.devnull).open("rb") as nothing:
            for number, file in enumerate((nothing, written, written)):
                os.dup2(file.fileno(), number)
        os.write(writing, b"\n")
        os.close(writing)

    return let_go


def _outcome(child: int, reading: int) -> int:
    """Return 0 if the child has detached, otherwise its exit code."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: os.kill(child, signal.SIGTERM))
    with os.fdopen(reading, "rb") as told:
        if told.read(1):
            return 0
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return code if code >= 0 else 128 - code
