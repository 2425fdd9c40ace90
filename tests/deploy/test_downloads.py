"""Where servers are downloaded to, and what follows a failure. The real download is a part of each ./test.sh."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy import downloads
from deploy.downloads import download, find_downloaded
from deploy.servers.group import find_executable

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def clone(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Provide a clone that all users can reach. A download installs one empty program."""

    async def install(group: str, folder: Path) -> None:
        (folder / "bin").mkdir()
        (folder / "bin/nginx").touch(mode=0o755)

    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        parent = Path(name).resolve()
        (parent / "clone/.test").mkdir(parents=True)
        for folder in (parent, *parent.rglob("*")):
            folder.chmod(0o755)
        monkeypatch.setattr(downloads, "_ROOT", parent / "clone")
        monkeypatch.setattr(downloads, "_OUTSIDE_CLONE", parent)
        monkeypatch.setattr(downloads, "_install", install)
        monkeypatch.delenv("SERVERS_PATH", raising=False)
        yield parent / "clone"


def test_servers_path_wins_over_the_download(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the variable, the download wins over installed servers."""
    download("servers")
    (clone / "nginx").touch(mode=0o755)
    assert find_executable("nginx", package="", first=str(clone)) == str(clone / ".test/servers/bin/nginx")

    monkeypatch.setenv("SERVERS_PATH", str(clone))
    assert find_executable("nginx", package="") == str(clone / "nginx")


@pytest.mark.parametrize("name", ["moved", "with a space"])
def test_a_moved_clone_downloads_again(clone: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """The programs contain their own path, which must have no space."""
    download("servers")
    moved = clone.rename(clone.with_name(name))
    monkeypatch.setattr(downloads, "_ROOT", moved)
    assert find_downloaded("servers") is None

    download("servers")
    assert find_downloaded("servers") == (moved / ".test/servers/bin").resolve()
    assert " " not in str(find_downloaded("servers"))


@pytest.mark.parametrize("missing", ["installed-*", "bin/nginx"], ids=["interrupted", "file deleted"])
def test_an_incomplete_download_is_repeated(clone: Path, missing: str) -> None:
    """A complete download is left alone."""
    folder = clone / ".test/servers"
    download("servers")
    (folder / "leftover").touch()
    download("servers")
    assert (folder / "leftover").exists()

    next(folder.glob(missing)).unlink()
    download("servers")
    assert shutil.which("nginx", path=find_downloaded("servers") or "")
    assert not (folder / "leftover").exists()


@pytest.mark.parametrize("name", ["moved", "with a space"])
@pytest.mark.parametrize("has_download", [True, False])
def test_a_download_keeps_the_files_of_the_user(
    clone: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str, has_download: bool
) -> None:
    """Only the earlier download is deleted, and the message says where the other files are."""
    if has_download:
        download("servers")
    (clone / ".test/servers/bin").mkdir(parents=True, exist_ok=True)
    (clone / ".test/servers/bin/cockroach").touch()
    moved = clone.rename(clone.with_name(name))
    monkeypatch.setattr(downloads, "_ROOT", moved)

    download("servers")

    (kept,) = moved.glob(".test/servers-kept-*")
    assert sorted(kept.rglob("*")) == [kept / "bin", kept / "bin/cockroach"]
    assert str(kept) in capsys.readouterr().err
    assert find_downloaded("servers")


def test_an_interrupted_download_leaves_nothing_behind(clone: Path) -> None:
    """The files of an interrupted download are in no manifest, but they are not the user's."""
    for name in ("unfinished-download", "lib"):
        (clone / ".test/servers" / name).mkdir(parents=True)

    download("servers")

    assert list(clone.rglob("lib")) == []


def test_a_failed_download_falls_back(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """The message has the reason."""

    async def fail(group: str, folder: Path) -> None:
        raise OSError("no route to host")

    monkeypatch.setattr(downloads, "_install", fail)
    download("servers")

    assert find_downloaded("servers") is None
    assert "no route to host" in capsys.readouterr().err


def run_download_script(clone: Path, rattler: str) -> subprocess.CompletedProcess[str]:
    """Download as start.sh and test.sh do. `rattler` is the code of a stand-in for that library."""
    (clone / "deploy").mkdir()
    (clone / "deploy/__init__.py").touch()
    for file in ROOT.glob("deploy/downloads.*"):
        shutil.copy(file, clone / "deploy")
    (clone / "rattler.py").write_text(f"import atexit, os, signal\n{rattler}")

    script = '. "$0"; download_group "$1" servers; echo going on'
    command = ["sh", "-euc", script, str(ROOT / "scripts/venv.sh"), sys.executable]
    environment = os.environ | {"PYTHONPATH": str(clone)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize(
    "rattler",
    ["atexit.register(signal.raise_signal, signal.SIGKILL); raise OSError", "signal.raise_signal(signal.SIGKILL)"],
    ids=["at the exit", "during the download"],
)
def test_the_scripts_fall_back_after_a_crash(clone: Path, rattler: str) -> None:
    """The user is told once."""
    result = run_download_script(clone, rattler)

    assert result.stdout == "going on\n"
    assert result.stderr.count("Using what is installed") == 1


def test_ctrl_c_during_a_download_stops_the_scripts(clone: Path) -> None:
    """A terminal signals only the script, because the downloader has a process group of its own."""
    result = run_download_script(clone, "os.kill(os.getppid(), signal.SIGINT); signal.pause()")

    assert (result.returncode, result.stdout) == (-signal.SIGINT, "")


def test_no_program_is_found_through_a_link(clone: Path) -> None:
    """A link stays when the system deletes its target, and any user can then create the target."""
    download("servers")
    folder = clone / ".test/servers"
    folder.symlink_to(folder.rename(clone.with_name("foreign")))

    assert find_downloaded("servers") is None
    for script in (*ROOT.glob("*.sh"), *ROOT.glob("scripts/*.sh")):
        assert "/.test/" not in script.read_text(), script


def test_the_scripts_import_nothing_from_the_current_folder(tmp_path: Path) -> None:
    """A user may call start.sh from /tmp."""
    (tmp_path / "ensurepip.py").write_text("print('planted')")
    script = '. "$0"; can_install_packages() { false; }; fail() { :; }; require_venv_module "$1"'

    output = subprocess.check_output(["sh", "-c", script, ROOT / "scripts/venv.sh", sys.executable], cwd=tmp_path)
    assert output == b""
