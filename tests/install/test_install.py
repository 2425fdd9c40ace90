"""The commands with which people install kvcore: README, CONTRIBUTING and the wheels."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

ROOT = Path(__file__).parents[2]
# Without settings of kvcore, and without the environment of these tests.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("KVCORE_", "VIRTUAL_ENV"))}

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A clean copy of the repository, in a folder with a space in its name."""
    folder = tmp_path / "a checkout"
    generated_files = (
        ".git",
        ".venv*",
        ".tox",
        ".test",
        ".*_cache",
        ".hypothesis",
        "__pycache__",
        "*.egg-info",
        "build",
        "data",
    )
    shutil.copytree(ROOT, folder, ignore=shutil.ignore_patterns(*generated_files))
    return folder


def run(*command: str, cwd: Path, **variables: str) -> str:
    """Run a command that must succeed, and return what it prints."""
    result = subprocess.run(
        command, cwd=cwd, env=ENVIRONMENT | variables, capture_output=True, text=True, check=False, timeout=800
    )
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout


def test_the_wheels_work_without_the_source(tmp_path: Path) -> None:
    """Built and installed in an empty environment, they serve a node, and their conformance suite runs."""
    wheels, environment = tmp_path / "wheels", tmp_path / "environment"
    for project in (ROOT, *sorted((ROOT / "plugins").iterdir())):
        run("uv", "build", "--quiet", "--wheel", "--no-build-isolation", f"--python={sys.executable}",
            f"--out-dir={wheels}", str(project), cwd=ROOT)  # fmt: skip
    run("uv", "venv", "--quiet", f"--python={sys.executable}", str(environment), cwd=tmp_path)
    wheel_paths = [str(wheel) for wheel in wheels.glob("*.whl")]
    python = str(environment / "bin" / "python")
    run("uv", "pip", "install", "--quiet", f"--python={python}", f"--constraint={ROOT / 'constraints.txt'}",
        "pytest", "hypothesis", *wheel_paths, cwd=tmp_path)  # fmt: skip
    kvctl = str(environment / "bin" / "kvctl")
    with running_node(kvctl, "serve", "--set", f"store.sqlite.path={tmp_path / 'kvcore.db'}") as url:
        run(kvctl, "put", "greeting", "hello", "--url", url, cwd=tmp_path)
        assert run(kvctl, "get", "greeting", "--url", url, cwd=tmp_path) == "hello\n"
    shutil.copy(ROOT / "tests" / "plugins" / "store_memory" / "test_store.py", tmp_path)
    run(python, "-m", "pytest", "--override-ini=anyio_mode=auto", "test_store.py", cwd=tmp_path)


@contextmanager
def running_node(*command: str) -> Iterator[str]:
    """Run a node until it is ready, yield its URL, and stop it with Ctrl-C."""
    environment = ENVIRONMENT | {"KVCORE_HTTP__PORT": "0"}
    with subprocess.Popen(command, cwd="/", env=environment, stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        lines: list[str] = []
        try:
            for line in node.stderr:
                lines.append(line)
                if line.startswith("kvcore is ready"):
                    break
            url = re.search(r"^health +(http\S+)/health$", "".join(lines), re.MULTILINE)
            assert url, "".join(lines)
            yield url[1]
        finally:
            node.send_signal(signal.SIGINT)
        assert node.wait(60) == 0


@pytest.mark.slow
def test_start_sh_installs_serves_and_keeps_the_data(checkout: Path) -> None:
    """It works in a clean checkout, started from any folder, and the data is there the next time."""
    with running_node(str(checkout / "start.sh")) as url:
        assert httpx.put(f"{url}/kv/greeting", json="hello", timeout=60).is_success
    assert (checkout / "data" / "kvcore.db").exists()
    with running_node(str(checkout / "start.sh")) as url:
        assert httpx.get(f"{url}/kv/greeting", timeout=60).json() == "hello"


@pytest.mark.slow
def test_the_commands_of_contributing_work(checkout: Path) -> None:
    """The set-up is two commands, after which the tests run."""
    text = (ROOT / "CONTRIBUTING.md").read_text()
    (commands,) = re.findall(r"## Set up.*?```console\n(.*?)```", text, re.DOTALL)
    assert len(commands.splitlines()) == 2
    run("sh", "-ec", commands, cwd=checkout)
    run("sh", "-ec", ".venv/bin/python -m pytest tests/unit/node/test_clock.py", cwd=checkout)


def test_an_old_python_is_refused(checkout: Path, tmp_path: Path) -> None:
    """If there is only an old Python, start.sh names the version that it needs, and creates nothing."""
    old = tmp_path / "python3"
    old.write_text("#!/bin/sh\nexit 1\n")
    old.chmod(0o755)
    for tool in ("sh", "dirname", "cat", "cksum", "rm", "mkdir"):
        (tmp_path / tool).symlink_to(str(shutil.which(tool)))
    result = subprocess.run(
        [checkout / "start.sh"], env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False, timeout=60
    )
    assert result.returncode != 0
    assert "3.11" in result.stderr
    assert not (checkout / ".venv").exists()
