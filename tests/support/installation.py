"""Installs and runs kvcore as a user does, apart from the environment of the tests."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from packaging.utils import canonicalize_name

from tests.support.fixtures import skip_or_fail

ROOT = Path(__file__).parents[2]
(TESTED_PYTHON,) = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
PINNED = f"--constraint={ROOT / 'constraints.txt'}"
EDITOR = "kvcore/http/static/codemirror"


def require_editor() -> None:
    """If this clone has no bundle of the console's editor, skip the test, or fail it if `CI` is set."""
    if not (ROOT / EDITOR / "codemirror.js").exists():
        skip_or_fail("the console's editor is not built (install npm, then: npm --prefix scripts/codemirror run build)")


def copy_repository(folder: Path) -> Path:
    """Copy the repository without environments, caches and the user's data, and return `folder`."""
    generated = shutil.ignore_patterns(".git", ".venv*", ".tox", ".test", ".*_cache", ".hypothesis", "__pycache__")
    users_files = {".env", "build", "data", "kvcore.toml", "tokens.toml", "uv.lock"}

    def ignore(parent: str, names: list[str]) -> set[str]:
        if "kvcore-local" in names:  # a folder of `./start.sh local --data`
            return set(names)
        return generated(parent, names) | (users_files if Path(parent) == ROOT else {"secrets"})

    shutil.copytree(ROOT, folder, ignore=ignore)
    return folder


def run(*command: str, cwd: Path, **variables: str) -> str:
    """Run a command that must succeed, and return what it prints."""
    result = subprocess.run(
        command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False, timeout=800
    )
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout


def install(folder: Path, *arguments: str) -> Path:
    """Install packages in a new environment, and return the folder of its programs."""
    run("uv", "venv", f"--python={sys.executable}", "environment", cwd=folder)
    programs = folder / "environment" / "bin"
    run("uv", "pip", "install", f"--python={programs / 'python'}", "--only-binary=:all:", *arguments, cwd=folder)
    return programs


@contextmanager
def running_node(*command: str) -> Iterator[str]:
    """Run a node until it is ready, yield its URL, and stop it with Ctrl-C."""
    # The fixtures of earlier tests put this repository on PYTHONPATH, where it would hide the installed kvcore.
    environment = os.environ | {"KVCORE_HTTP__PORT": "0", "PYTHONPATH": ""}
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


def read_versions(text: str) -> set[tuple[str, str]]:
    """Return the names and versions in the lines of a requirements file. pip has no tested version."""
    pairs = re.findall(r"^(\S+)==(\S+)", text, re.MULTILINE)
    return {(canonicalize_name(name), version) for name, version in pairs if name != "pip"}
