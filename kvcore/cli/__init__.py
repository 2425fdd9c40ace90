"""kvctl, the command line of kvcore.

Its modules import lazily what only some commands need, so that all commands start fast.
"""

import atexit
import gc
import os
import re
import sys
from importlib.util import find_spec
from typing import Final
lazy import traceback

from kvcore.system.environment import get_kvcore_variables
from kvcore.system.extras import install_hint
from kvcore.system.secret import redact
lazy from kvcore.cli._app import app

_SERVER_COMMANDS: Final = {"config", "serve", "sqlite", "store", "worker"}
_START_OBJECTS: Final = 200_000
"""More objects than the start of a command for keys creates."""


def main() -> None:
    """Run `kvctl`. pip installs this command even without the extra that has its libraries."""
    if sys.stderr is None:  # it is closed, so the next file or socket would get its descriptor
        sys.stderr = open(os.devnull, "w", errors="replace")  # noqa: PTH123, SIM115 - it stays open

    if not all(map(find_spec, ["pluggy", "rich", "typer"])):
        extra = _choose_extra(sys.argv[1:])
        sys.exit(f"kvctl: the libraries of this command are not installed: {install_hint(extra)}")

    _avoid_collections()
    run = app  # imports Typer and the commands

    try:
        # On Windows, Typer would expand *, ~, $NAME and %NAME% in every argument, even in a quoted key or value.
        run(prog_name="kvctl", windows_expand_args=False)
    except Exception:  # noqa: BLE001 - Python would print the traceback with any password in it
        sys.exit(redact(traceback.format_exc().rstrip()))


def _avoid_collections() -> None:
    """Collect no garbage while modules are imported, or at the exit. That takes a sixth of a short command's time."""
    usual_thresholds = gc.get_threshold()

    def resume(*_: object) -> None:
        gc.callbacks.remove(resume)
        gc.set_threshold(*usual_thresholds)

    gc.set_threshold(_START_OBJECTS)
    gc.callbacks.append(resume)  # after the first collection, a long command collects as usual
    atexit.register(gc.freeze)


def _choose_extra(arguments: list[str]) -> str:
    """Return the extra that a command needs. Each extra includes `cli`, so the user installs only once.

    The settings cannot be read without the missing libraries, so this looks for the usual ways to choose a server.
    """
    command = arguments[0] if arguments else ""
    words = " ".join(arguments)
    if command == "import" and re.search(r" (?!http)\w+://", words):
        return "redis"

    has_settings = re.search(r" --(config|profile|set|store)\b", words)
    if command not in _SERVER_COMMANDS and not has_settings:
        return "cli"

    variables = (f"{name}={value}" for name, value in get_kvcore_variables(os.environ).items())
    settings = " ".join([words, *variables]).lower()
    if re.search(r"profile[ =]production", settings):
        return "production"

    has_database = re.search(r"store\S*[ =]\w+://", settings)
    has_cache_or_queue = re.search(r"(cache|queue)\S*[ =]\w+://", settings)
    if has_cache_or_queue:
        return "production" if has_database else "embedded,production"
    return "postgres" if has_database else "embedded"
