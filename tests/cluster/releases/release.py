"""Installs the previous release from Git, and runs the programs of either release."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from deploy.servers.nodes import NodeProcess
from deploy.servers.process import run_tool, wait_until
from kvcore import __version__
from tests.support.installation import EDITOR, ROOT, install, run
from tests.support.tokens import new_token

PREVIOUS_VERSION: Final = "0.8.0"
PREVIOUS_COMMIT: Final = "20ea2d237f936858deef9ebe3fba47c369cf41cb"

FILE_TOKEN: Final = new_token()
_APPLICATION: Final = str(Path(__file__).with_name("application.py"))


@dataclass(frozen=True)
class Release:
    """An installation of kvcore. Until the version is raised for a release, both releases have the same version."""

    name: str
    version: str
    python: str
    sources: Path

    def assign(self, process: NodeProcess) -> None:
        """Let a node or a worker run this release from its next start on."""
        process._command[0] = self.python

    def kvctl(self, *arguments: str, url: str = "") -> str:
        """Run a command that must succeed, and return what it prints."""
        return self._run("-m", "kvcore.cli", *arguments, url=url)

    def place_order(self, url: str, prefix: str) -> None:
        """Place one order with the client of this release."""
        self._run(_APPLICATION, "write", prefix, url=url)

    def check_orders(self, url: str, prefix: str, orders: int) -> None:
        """Read orders back with the client of this release."""
        self._run(_APPLICATION, "check", prefix, str(orders), url=url)

    def _run(self, *arguments: str, url: str) -> str:
        return run_tool([self.python, "-I", *arguments], environment=_client_variables(url), folder=Path.cwd())


CURRENT: Final = Release("current", __version__, sys.executable, ROOT)


def install_previous(folder: Path) -> Release:
    """Install the previous release with the libraries that it was tested with, or skip the test without its commit."""
    if not _has_previous_commit():
        pytest.skip(f"Git has no history with release {PREVIOUS_VERSION} (git clone, or git fetch --unshallow)")

    sources = folder / "sources"
    run("git", "archive", f"--output={folder / 'sources.zip'}", PREVIOUS_COMMIT, cwd=ROOT)
    shutil.unpack_archive(folder / "sources.zip", sources)
    if (ROOT / EDITOR).exists():  # saves a build with npm, unless the editor has changed
        shutil.copytree(ROOT / EDITOR, sources / EDITOR)

    run("uv", "build", "--wheel", f"--python={sys.executable}", cwd=sources)
    (wheel,) = sources.glob("dist/*.whl")
    programs = install(folder, f"--constraint={sources / 'constraints.txt'}", f"{wheel}[embedded,production]")
    return Release("previous", PREVIOUS_VERSION, str(programs / "python"), sources)


def _has_previous_commit() -> bool:
    if shutil.which("git") is None:
        return False

    command = ["git", "cat-file", "-e", PREVIOUS_COMMIT]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def _client_variables(url: str) -> dict[str, str]:
    return {"KVCORE_URL": url, "KVCORE_TOKEN": FILE_TOKEN} if url else {}


@dataclass(frozen=True)
class Application:
    """A process that places orders below `prefix`."""

    prefix: str
    process: subprocess.Popen[bytes]
    output: Path

    def count_orders(self) -> int:
        """Return how many orders were acknowledged so far."""
        assert self.process.poll() in {None, 0}, f"the application of {self.prefix} has failed: see the captured stderr"
        return self.output.read_text().count("\n")

    def wait_for_orders(self, orders: int) -> None:
        """Wait until this many more orders are acknowledged."""
        goal = self.count_orders() + orders
        wait_until(lambda: self.count_orders() >= goal, timeout_s=90, what=f"{self.prefix} has {goal} orders")


@contextmanager
def running_application(release: Release, url: str, folder: Path) -> Iterator[Application]:
    """Place orders with the client of a release while the block runs, and fail if any request fails."""
    prefix = f"{release.name}/"
    command = [release.python, "-I", _APPLICATION, "write", prefix]
    output = folder / f"{release.name}.txt"

    with (
        output.open("wb") as file,
        subprocess.Popen(command, env=_client_variables(url), stdin=subprocess.PIPE, stdout=file) as process,
    ):
        try:
            yield Application(prefix, process, output)
            process.communicate(timeout=90)
            assert process.returncode == 0
        finally:
            process.kill()
