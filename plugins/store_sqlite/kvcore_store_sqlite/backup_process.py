"""Copies and checks a database in a child process, which runs this module.

A copy holds a snapshot, and no checkpoint can finish meanwhile. So if the disk for backups hangs, the write-ahead log
grows until the copy is stopped, and only a process can be stopped. In a node, a thread would also compete with requests
for the GIL, and would release the node's lock when it closes the database file: see `locking`.

The child prints an empty line whenever it has made progress, and finally a line for each damage, or its error.
"""

import os
import secrets
import selectors
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, Self, cast

from kvcore.plugin import KvcoreError, SettingsError
from kvcore_store_sqlite.copies import check_database, connect, copy_database, read_database, sync_folder

STALL_S: Final = 30.0
"""A backup that makes no progress for this long is abandoned."""
_HEARTBEAT_S: Final = 0.25
_STEPS_PER_CALL: Final = 50
"""SQLite reports progress after so many steps of a statement. They copy about ten rows, which may be large."""
_STOP_S: Final = 0.3
_DAMAGED_EXIT_CODE: Final = 3


class BackupProcess:
    """A running backup. Leaving its `with` block stops it.

    The copy gets its name only after the check: `target` if it is intact, and `damaged_target` otherwise.
    """

    def __init__(self, database: Path, target: Path, *, damaged_target: Path) -> None:
        # With -P, Python imports nothing from the working folder.
        command = [sys.executable, "-P", "-m", __name__, str(database), str(target), str(damaged_target)]
        self._child = subprocess.Popen(  # noqa: S603 - it runs this module
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for stop in (self._child.terminate, self._child.kill):  # after SIGTERM, the child removes its partial file
            stop()
            with suppress(subprocess.TimeoutExpired):
                self._child.wait(_STOP_S)

    def wait(self) -> list[str]:
        """Block until the copy has its name, and return a line for each damage in it.

        Raises:
            KvcoreError: the backup has failed, or has made no progress for `STALL_S`.
        """
        output = bytearray()
        with cast("IO[bytes]", self._child.stdout) as pipe, selectors.DefaultSelector() as selector:
            selector.register(pipe, selectors.EVENT_READ)
            while True:
                if not selector.select(STALL_S):
                    self._child.kill()
                    raise KvcoreError(
                        f"the backup made no progress for {STALL_S:g} s, and was abandoned: check its disk"
                    )

                data = pipe.read(1 << 16)
                if not data:
                    break
                output += data

        text = output.decode(errors="replace").strip()
        exit_code = self._child.wait()
        if exit_code == _DAMAGED_EXIT_CODE:
            return text.splitlines()
        if exit_code:
            raise KvcoreError(text or f"the process of the backup ended with {exit_code}")
        return []


class _Heartbeat:
    """Tells the parent that the work goes on.

    It first flushes the copy. Otherwise gigabytes could pile up in memory, and the final flush to a slow disk would
    look like a hang.
    """

    def __init__(self, copy: Path) -> None:
        self._copy = copy
        self._due_at = 0.0

    def __call__(self) -> bool:
        if time.monotonic() >= self._due_at:
            with self._copy.open("rb") as file:
                os.fsync(file.fileno())
            os.write(sys.stdout.fileno(), b"\n")  # if the parent was killed, this fails and ends the backup
            self._due_at = time.monotonic() + _HEARTBEAT_S
        return False  # True would interrupt the statement


def _back_up(database: Path, target: Path, damaged_target: Path) -> list[str]:
    """Copy and check a database, and return a line for each damage. A damaged copy is named `damaged_target`."""
    if os.path.lexists(target):
        raise SettingsError(f"{target} already exists; choose another name")
    if not os.access(target.parent, os.W_OK):
        raise SettingsError(f"cannot write {target}; its folder must exist and be writable")

    # The name is random because an abandoned process may still have its own file open.
    partial = Path(f"{target}.{secrets.token_hex(4)}.partial")
    heartbeat = _Heartbeat(partial)
    try:
        with connect(database) as connection:
            connection.set_progress_handler(heartbeat, _STEPS_PER_CALL)
            copy_database(connection, partial, heartbeat)

        os.nice(10)  # only the check yields to requests, because the copy holds a snapshot
        with read_database(partial) as connection:
            connection.set_progress_handler(heartbeat, _STEPS_PER_CALL)
            damage = check_database(connection).damage

        partial.replace(damaged_target if damage else target)
        sync_folder(target.parent)
    finally:
        partial.unlink(missing_ok=True)
    return damage


def _main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the backup was stopped"))
    try:
        damage = _back_up(*map(Path, sys.argv[1:]))
    except (KvcoreError, OSError) as error:
        sys.exit(str(error))

    if damage:
        sys.stdout.buffer.write("\n".join(damage).encode())
        sys.exit(_DAMAGED_EXIT_CODE)


if __name__ == "__main__":
    _main()
