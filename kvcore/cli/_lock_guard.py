"""A process that kills the command of `kvctl lock` if kvctl dies or is paused.

It runs as a script, without site-packages.

Each line of stdin has the command's process group and a deadline (`time.monotonic`). The last deadline counts.
"""

import os
import select
import signal
import sys
import time
from contextlib import suppress


def main() -> None:
    """Kill the process group at the deadline, or when stdin closes."""
    stdin = sys.stdin.fileno()
    group = 0
    timeout_s = None

    with os.fdopen(stdin, "rb", buffering=0) as lines:  # select would not see what a buffer holds
        while True:
            # kvctl sends a line "GROUP DEADLINE" when the command starts, and after each renewal of the lock.
            readable, _, _ = select.select([stdin], [], [], timeout_s)
            fields = lines.readline().split() if readable else []
            if not fields:  # the deadline has passed, or kvctl has died
                break

            group = int(fields[0])
            kill_at = float(fields[1])
            timeout_s = max(kill_at - time.monotonic(), 0)

        if group:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, signal.SIGKILL)
        lines.read()  # keep the pipe open, because a paused kvctl may wake up and write to it


if __name__ == "__main__":
    main()
