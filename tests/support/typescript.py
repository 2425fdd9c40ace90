"""Running npm and Node.js on a copy of the TypeScript client."""

import json
import os
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

from tests.support.fixtures import require_tool, skip_or_fail

_ROOT: Final = Path(__file__).parents[2]
ENVIRONMENT: Final = {
    "NO_COLOR": "1",
    "npm_config_audit": "false",
    "npm_config_prefer_offline": "true",
}


def run(script: str, folder: Path, **variables: str) -> str:
    """Run commands that must succeed, and return what they print.

    Without npm, or with a Node.js that the client does not declare, skip the test, or fail it if `CI` is set.
    """
    _require_node()
    environment = os.environ | ENVIRONMENT | variables
    result = subprocess.run(
        ["sh", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=500
    )
    assert result.returncode == 0, f"{script}: {result.stdout[-10_000:]}{result.stderr[-10_000:]}"
    return result.stdout


@cache
def _require_node() -> None:
    require_tool("npm")
    declared = json.loads((_ROOT / "clients/typescript/package.json").read_text())["engines"]["node"]
    version = subprocess.check_output(["node", "--print", "process.versions.node"], text=True).strip()
    if int(version.partition(".")[0]) < int(declared.removeprefix(">=")):
        skip_or_fail(f"the TypeScript client needs Node.js {declared}, but this is {version} (nvm install node)")


def copy_sources(path: str | Path, destination: Path) -> Path:
    """Copy a folder of the repository as a new clone would have it."""
    shutil.copytree(_ROOT / path, destination, ignore=shutil.ignore_patterns("node_modules", "dist"))
    return destination


def install_client(application: Path, sources: str | Path = "clients/typescript") -> Path:
    """Pack the client and install it in an application. Return the folder of its modules."""
    client = copy_sources(sources, application.with_name(f"{application.name}-client"))
    run("npm pack", client)
    run(f"npm install --no-save --ignore-scripts {client}/kvcore-*.tgz", application)
    return application / "node_modules" / "kvcore" / "dist"
