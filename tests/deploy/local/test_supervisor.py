"""`deploy.local`: it never uses another user's folder, and commands reach its supervisor."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from deploy.local.control import CommandError, NotRunningError, Request, send_command, serve_commands
from deploy.local.processes import ProgressCallback
from deploy.local.workdir import PID_FILE, WorkdirError, claim_workdir, open_workdir
from deploy.servers import ports


@pytest.fixture
def folder() -> Iterator[Path]:
    """Provide a folder that does not exist yet; its path is too long for the address of a socket."""
    with tempfile.TemporaryDirectory(prefix="kvcore-place-") as parent:
        Path(parent).chmod(0o711)
        yield Path(parent).resolve() / ("topology-" * 12)


def crash(folder: Path) -> None:
    """Leave in a folder what a killed supervisor leaves there."""
    (folder / PID_FILE).parent.mkdir(parents=True)
    (folder / PID_FILE).write_text("4194305\n")  # no process has this id


def test_the_remains_of_a_crash_are_removed(folder: Path) -> None:
    """Processes that still run in the folder are killed."""
    crash(folder)
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], cwd=folder) as process:
        try:
            with claim_workdir(folder):
                assert list(folder.iterdir()) == []
                assert process.wait(60) == -9
        finally:
            process.kill()


def test_a_supervisor_waits_until_another_has_removed_the_remains(folder: Path) -> None:
    """A lock without a running supervisor means that the folder is being cleared."""
    crash(folder)
    acquired = threading.Event()

    def acquire() -> None:
        with claim_workdir(folder):
            acquired.set()

    with open_workdir(folder) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        thread = threading.Thread(target=acquire)
        thread.start()
        assert not acquired.wait(0.5)
    thread.join(60)
    assert acquired.is_set()


def test_a_folder_with_other_files_is_not_touched(folder: Path) -> None:
    """A wrong --folder does not delete files."""
    folder.mkdir()
    (folder / "thesis.txt").write_text("important")
    with pytest.raises(WorkdirError), claim_workdir(folder):
        pass
    assert (folder / "thesis.txt").read_text() == "important"


def test_a_folder_that_is_not_safe_is_refused(folder: Path, tmp_path: Path) -> None:
    """It may be a link, belong to another user, or have a path that some server cannot use."""
    folder.symlink_to(tmp_path)
    foreign_folder = Path("/usr")
    if os.geteuid() == 0:
        foreign_folder = folder.with_name("theirs")
        foreign_folder.mkdir()
        os.chown(foreign_folder, 65534, -1)
    for path in (folder, foreign_folder, folder.with_name("a name"), folder.with_name("not") / "there"):
        with pytest.raises(WorkdirError), claim_workdir(path):
            pass
    if os.geteuid() == 0:  # PostgreSQL then runs as another user
        folder.parent.chmod(0o700)
        with pytest.raises(WorkdirError), claim_workdir(folder.with_name("closed")):
            pass


def test_commands_reach_the_supervisor(folder: Path) -> None:
    """They get its progress and a result or an error; no other user can connect."""

    def handle_command(request: Request, report: ProgressCallback) -> Any:
        if request.command == "pause":
            raise ValueError("there is no x")
        report(request.command)
        return list(request.names)

    messages: list[str] = []
    with claim_workdir(folder), serve_commands(folder, handle_command):
        with pytest.raises(WorkdirError, match=str(os.getpid())), claim_workdir(folder):
            pass  # it belongs to one supervisor at a time
        with pytest.raises(CommandError, match="there is no x"):
            send_command(folder, Request("pause", ("x",)))
        assert send_command(folder, Request("kill", ("a", "b")), messages.append) == ["a", "b"]
        assert (folder / "control").stat().st_mode & 0o777 == 0o700
    assert messages == ["kill"]
    assert not folder.exists()
    with pytest.raises(NotRunningError):
        send_command(folder, Request("status"))


@pytest.mark.parametrize(
    ("first", "last", "expected"),
    [
        (32_768, 60_999, range(10_000, 32_768)),
        (1024, 60_999, range(61_000, 65_536)),
        (1024, 65_535, range(10_000, 65_536)),
    ],
)
def test_a_port_is_found_with_any_ephemeral_range(
    monkeypatch: pytest.MonkeyPatch, first: int, last: int, expected: range
) -> None:
    """It is outside the range if there is room."""
    monkeypatch.setattr(ports, "_ephemeral_range", lambda: (first, last))
    assert ports.free_port() in expected
