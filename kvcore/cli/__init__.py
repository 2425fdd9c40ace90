"""kvctl, the command line of kvcore.

Commands import what they need when they run, so that all of them start fast.
"""

from __future__ import annotations

import sys
import traceback

from kvcore.cli._app import app
from kvcore.system.secret import redact

__all__ = ("main",)


def main() -> None:
    """Run `kvctl`."""
    try:
        app(prog_name="kvctl")
    except Exception:  # noqa: BLE001 - Python would print the traceback with any password in it
        sys.exit(redact(traceback.format_exc().rstrip()))
