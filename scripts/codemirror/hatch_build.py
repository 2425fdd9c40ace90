"""Builds the console's editor whenever Hatchling builds a package or an editable installation. See README.md."""

import shutil
import subprocess
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCES: Final = ("build.js", "codemirror.js", "package-lock.json", "package.json")
TIMEOUT_S: Final = 60
"""The time limit for each command. The whole build usually takes less than 10 seconds."""
NPM_OPTIONS: Final = (
    "--fetch-retries=0",  # without a network, npm would keep trying for over a minute
    "--ignore-scripts",
    "--include=dev",  # even if NODE_ENV is "production"
    "--no-audit",
    "--prefer-offline",
)


class EditorHook(BuildHookInterface):  # type: ignore[type-arg]  # a change of its type parameters must not break the build
    """A build hook that never fails, because the console also works without the editor."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Build the bundle, unless it is up to date, as it is in a released source distribution."""
        sources = Path(self.root, "scripts/codemirror")
        target = Path(self.root, "kvcore/http/static/codemirror")
        if _is_up_to_date(sources, target / "codemirror.js"):
            return

        try:
            _build(sources, target)
        except (OSError, subprocess.SubprocessError) as error:
            shutil.rmtree(target, ignore_errors=True)  # an older bundle may lack a name that the console now uses
            self.app.display_warning(f"kvcore: the console will edit values in a plain text area: {error}")


def _is_up_to_date(sources: Path, bundle: Path) -> bool:
    """Return True if the bundle has the digest of its sources, which build.js writes into the last line."""
    digest = sha256(b"".join((sources / name).read_bytes() for name in SOURCES)).hexdigest()
    return bundle.is_file() and digest.encode() in bundle.read_bytes()


def _build(sources: Path, target: Path) -> None:
    """Build in a temporary folder, so that an installation leaves no node_modules in the clone."""
    with TemporaryDirectory(prefix="kvcore-editor-", ignore_cleanup_errors=True) as folder:
        for name in SOURCES:
            shutil.copyfile(sources / name, Path(folder, name))

        # These are the two steps of `npm run build`. A timeout of that command would leave its children running.
        _run("npm", "ci", *NPM_OPTIONS, folder=folder)
        _run("node", "build.js", str(target.absolute()), folder=folder)


def _run(program: str, *arguments: str, folder: str) -> None:
    executable = shutil.which(program)
    if executable is None:
        raise FileNotFoundError(f"{program} is not installed")

    # The output goes to a file, because a child of the program could keep a pipe open after the timeout.
    with TemporaryFile("w+", errors="replace") as log:
        command = [executable, *arguments]
        status = subprocess.call(
            command, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log, timeout=TIMEOUT_S
        )
        if status != 0:
            log.seek(0)
            raise subprocess.SubprocessError(f"{program} failed:\n{log.read()}")
