"""The two ways in which tests run kvctl."""

import sys
from typing import Final

from typer.testing import CliRunner, Result

from kvcore.cli._app import app

KVCTL: Final = (sys.executable, "-m", "kvcore.cli")
"""The start of a command line, for a test that needs a process: for signals, pipes or a terminal."""


def kvctl(*arguments: object, stdin: bytes | None = None, **variables: str) -> Result:
    """Run kvctl in this process, without a terminal, and with more environment variables."""
    return CliRunner().invoke(app, [str(argument) for argument in arguments], input=stdin, env=variables)
