"""A Docker engine: the one that runs on this machine, or a private one with stand-in images."""

from __future__ import annotations

import ctypes
import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.servers.group import find_executable
from tests.support.fixtures import required, skip_or_fail

__all__ = ("REPOSITORY", "Engine", "open_engine")

REPOSITORY: Final = Path(__file__).parents[3]
_SCRIPTS: Final = Path(__file__).parent / "private_engine"
_USER: Final = 4321
"""The ordinary user who runs all commands on a private engine."""


class Engine:
    """A Docker engine.

    Attributes:
        folder: An empty folder that the engine can see.
        is_private: True if it was started for these tests. It has no image of CockroachDB, and all its ports are free.
    """

    def __init__(self, folder: Path, *, prefix: tuple[str, ...] = ()) -> None:
        self.folder = folder
        self.is_private = bool(prefix)
        self._prefix = prefix

    def run(self, script: str, folder: Path, variables: Mapping[str, str] = {}) -> subprocess.CompletedProcess[str]:
        """Run a shell script with umask 077, in a folder below `self.folder`."""
        if self.is_private:
            subprocess.run(["chown", "-R", str(_USER), self.folder], check=True)
        assignments = [f"{name}={value}" for name, value in variables.items()]
        command = [*self._prefix, "env", *assignments, "sh", "-ec", f"umask 077\n{script}"]
        environment = os.environ | {"PWD": str(folder)}
        return subprocess.run(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )


@contextmanager
def open_engine(folder: Path) -> Iterator[Engine]:
    """Provide the machine's engine with `folder`, or else a private one.

    A private engine is built once, in COMPOSE_TEST_ENGINE or .test/engine. It has Compose 2.26, or the newest version
    with COMPOSE_TEST_VERSION=newest.
    """
    if (
        shutil.which("docker")
        and not subprocess.run(["docker", "version"], capture_output=True, check=False).returncode
    ):
        yield Engine(folder)
        return
    if os.geteuid() != 0:
        skip_or_fail("no Docker engine responds, and only root can start one")
    work = Path(os.environ.get("COMPOSE_TEST_ENGINE") or REPOSITORY / ".test/engine")
    _build(work)
    host = ("sh", str(_SCRIPTS / "host.sh"), str(work))
    home = work / "home"
    shutil.rmtree(home, ignore_errors=True)
    (home / "clones").mkdir(parents=True)
    if os.environ.get("COMPOSE_TEST_VERSION") == "newest":
        shutil.copytree(work / "newest", home / ".docker", symlinks=True)
    subprocess.run(["chown", "-hR", str(_USER), home], check=True)
    as_user = ("setpriv", f"--reuid={_USER}", "--regid=docker", "--clear-groups", "env", f"HOME={home}")
    subprocess.run([*host, "boot"], check=True)
    try:
        with _join_network(int((work / "host.pid").read_text())):
            yield Engine(home / "clones", prefix=(*host, "run", *as_user))
    finally:
        subprocess.run([*host, "shutdown"], check=True)


def _build(work: Path) -> None:
    """Build the engine and its images, unless they are up to date. This takes a few minutes."""
    compose = "".join(file.read_text() for file in sorted(REPOSITORY.glob("deploy/compose/*.yml")))
    sources = [REPOSITORY / "constraints.txt", REPOSITORY / "deploy/compose/Dockerfile", *sorted(_SCRIPTS.iterdir())]
    text = "".join([*re.findall(r"image: \S+", compose), *(file.read_text() for file in sources)])
    stamp = work / f"built-{hashlib.sha256(text.encode()).hexdigest()[:16]}"
    if not stamp.exists():
        required(lambda: find_executable("micromamba", package="micromamba"))
        work.mkdir(parents=True, exist_ok=True)
        subprocess.run(["sh", _SCRIPTS / "build.sh", work, REPOSITORY, *_find_mirrors()[:1]], check=True)
        stamp.touch()


def _find_mirrors() -> list[str]:
    """Return the package mirrors of this machine. Without any, debootstrap uses its default."""
    files = (Path("/etc/apt/sources.list"), Path("/etc/apt/sources.list.d/debian.sources"))
    text = "\n".join(file.read_text() for file in files if file.exists())
    return re.findall(r"^(?:URIs:|deb(?: \[[^]]*\])?) *(\S+)", text, re.MULTILINE)


@contextmanager
def _join_network(pid: int) -> Iterator[None]:
    """Move this thread, and those that it starts, into the network namespace of a process."""

    def join(descriptor: int) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):  # os.setns needs Python 3.12
            raise OSError(ctypes.get_errno(), "setns failed")

    with Path("/proc/thread-self/ns/net").open("rb") as ours, Path(f"/proc/{pid}/ns/net").open("rb") as theirs:
        join(theirs.fileno())
        try:
            yield
        finally:
            join(ours.fileno())
