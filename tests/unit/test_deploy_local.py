"""`deploy.local`: it uses no folder of anybody else, and commands reach its supervisor."""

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

from deploy.local.control import NotRunningError, RefusedError, Request, ask, serving
from deploy.local.place import PID_FILE, PlaceError, claimed, opened
from deploy.local.progress import Say
from deploy.servers import ports


@pytest.fixture
def folder() -> Iterator[Path]:
    """Give a folder that does not exist yet; its path is too long for the address of a socket."""
    with tempfile.TemporaryDirectory(prefix="kvcore-place-") as above:
        Path(above).chmod(0o711)
        yield Path(above).resolve() / ("topology-" * 12)


def crash(folder: Path) -> None:
    """Leave in a folder what a killed supervisor leaves there."""
    (folder / PID_FILE).parent.mkdir(parents=True)
    (folder / PID_FILE).write_text("4194305\n")  # no process has this id


def test_the_remains_of_a_crash_are_removed(folder: Path) -> None:
    """Processes that still run in the folder are killed."""
    crash(folder)
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], cwd=folder) as process:
        try:
            with claimed(folder):
                assert list(folder.iterdir()) == []
                assert process.wait(60) == -9
        finally:
            process.kill()


def test_a_supervisor_waits_until_another_has_removed_the_remains(folder: Path) -> None:
    """A lock without a living supervisor means that the folder is being cleared."""
    crash(folder)
    moved_in = threading.Event()

    def move_in() -> None:
        with claimed(folder):
            moved_in.set()

    with opened(folder) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        thread = threading.Thread(target=move_in)
        thread.start()
        assert not moved_in.wait(0.5)
    thread.join(60)
    assert moved_in.is_set()


def test_a_folder_with_other_files_is_not_touched(folder: Path) -> None:
    """Nobody loses files by a wrong --folder."""
    folder.mkdir()
    (folder / "thesis.txt").write_text("important")
    with pytest.raises(PlaceError), claimed(folder):
        pass
    assert (folder / "thesis.txt").read_text() == "important"


def test_a_folder_that_is_not_safe_is_refused(folder: Path, tmp_path: Path) -> None:
    """It may be a link, belong to another user, or have a path that some server cannot use."""
    folder.symlink_to(tmp_path)
    theirs = Path("/usr")
    if os.geteuid() == 0:
        theirs = folder.with_name("theirs")
        theirs.mkdir()
        os.chown(theirs, 65534, -1)
    for place in (folder, theirs, folder.with_name("a name"), folder.with_name("not") / "there"):
        with pytest.raises(PlaceError), claimed(place):
            pass
    if os.geteuid() == 0:  # PostgreSQL then runs as another user
        folder.parent.chmod(0o700)
        with pytest.raises(PlaceError), claimed(folder.with_name("closed")):
            pass


def test_commands_reach_the_supervisor(folder: Path) -> None:
    """They get its progress and a result or an error; no other user can connect."""

    def answer(request: Request, say: Say) -> Any:
        if request.do == "pause":
            raise ValueError("there is no x")
        say(request.do)
        return list(request.names)

    said: list[str] = []
    with claimed(folder), serving(folder, answer):
        with pytest.raises(PlaceError, match=str(os.getpid())), claimed(folder):
            pass  # it belongs to one supervisor at a time
        with pytest.raises(RefusedError, match="there is no x"):
            ask(folder, Request("pause", ("x",)))
        assert ask(folder, Request("kill", ("a", "b")), said.append) == ["a", "b"]
        assert (folder / "control").stat().st_mode & 0o777 == 0o700
    assert said == ["kill"]
    assert not folder.exists()
    with pytest.raises(NotRunningError):
        ask(folder, Request("status"))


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
