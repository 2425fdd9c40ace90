"""Tells users which extra to install. Without extras, kvcore has only the libraries of the client and `kvctl`."""

from __future__ import annotations

import json
import sys
from importlib.metadata import distributions
from importlib.util import find_spec
from typing import Final

from kvcore.errors import PluginError

__all__ = ("install_hint", "require_server")

_SERVER_MODULES: Final = ("httptools", "litestar", "structlog", "tomlkit", "uvicorn", "uvloop")


def install_hint(extra: str) -> str:
    """Return how to install an extra of kvcore, for the end of an error message."""
    # Without -e, pip would replace an editable installation with a copy.
    option = "-e " if _is_editable() else ""
    system = ", on Linux or macOS" if sys.platform == "win32" else ""
    return f"run `pip install {option}'.[{extra}]'` in your clone of kvcore{system}"


def require_server(extra: str = "embedded") -> None:
    """Check that the libraries of the server are installed, without importing them.

    Raises:
        PluginError: a library is missing. The message says how to install `extra`.
    """
    if not all(map(find_spec, _SERVER_MODULES)):
        raise PluginError(f"the server is not installed: {install_hint(extra)}")


def _is_editable() -> bool:
    origins = (json.loads(package.read_text("direct_url.json") or "{}") for package in distributions(name="kvcore"))
    return any(origin.get("dir_info", {}).get("editable") for origin in origins)
