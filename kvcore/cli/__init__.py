"""kvctl, the command line of kvcore.

Commands import what they need when they run, so that all of them start fast.
"""

import sys
import traceback
from importlib.util import find_spec

from kvcore.system.extras import install_hint
from kvcore.system.secret import redact


def main() -> None:
    """Run `kvctl`. pip installs this command even without the extra that has its libraries."""
    libraries = ["pluggy", "rich", "typer"]
    if sys.version_info < (3, 14):
        libraries += ["backports", "backports.zstd"]
    if not all(map(find_spec, libraries)):
        sys.exit(f"kvctl: the libraries of the command line are not installed: {install_hint('cli')}")

    from kvcore.cli._app import app

    try:
        app(prog_name="kvctl")
    except Exception:  # noqa: BLE001 - Python would print the traceback with any password in it
        sys.exit(redact(traceback.format_exc().rstrip()))
