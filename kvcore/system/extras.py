"""Tells users which extra to install. Without extras, kvcore has only the libraries of the client."""

from __future__ import annotations

import shlex
import sys
from importlib.util import find_spec
from typing import Final

from kvcore.errors import PluginError

__all__ = ("install_hint", "require_server")

_SERVER_MODULES: Final = ("httptools", "litestar", "structlog", "tomlkit", "uvicorn", "uvloop")


def install_hint(extra: str) -> str:
    """Return how to install an extra of kvcore, for the end of an error message."""
    # pip keeps the kvcore that is installed, whether it came from a wheel or a folder, and adds only the libraries of
    # the extra. That needs the pip of this environment, which may not be the first on PATH.
    if sys.platform == "win32":
        return f'run `{sys.executable} -m pip install "kvcore[{extra}]"`' + (
            "" if extra == "cli" else ", on Linux or macOS"
        )
    return f"run `{shlex.quote(sys.executable)} -m pip install 'kvcore[{extra}]'`"


def require_server(extra: str = "embedded") -> None:
    """Check that the libraries of the server are installed, without importing them.

    Raises:
        PluginError: a library is missing. The message says how to install `extra`.
    """
    if not all(map(find_spec, _SERVER_MODULES)):
        raise PluginError(f"the server is not installed: {install_hint(extra)}")
