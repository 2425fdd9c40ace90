"""Tells users which extra to install. Without extras, kvcore has only the libraries of the client."""

import shlex
import sys
from importlib.util import find_spec
from typing import Final

from kvcore.errors import PluginError

_SERVER_MODULES: Final = ("httptools", "litestar", "structlog", "swagger_ui", "tomlkit", "uvicorn", "uvloop")


def install_hint(extra: str) -> str:
    """Return how to install an extra of kvcore, for the end of an error message."""
    # pip and uv keep the kvcore that is installed, whether it came from a wheel or a folder, and add only the libraries
    # of the extra. The command names this environment's Python, which may not be the first on PATH.
    is_windows = sys.platform == "win32"
    python = sys.executable if is_windows else shlex.quote(sys.executable)
    package = f'"kvcore[{extra}]"' if is_windows else f"'kvcore[{extra}]'"

    command = f"{python} -m pip install {package}"
    if not find_spec("pip"):  # an environment that uv has made has no pip
        command = f"uv pip install {package} --python {python}"

    return f"run `{command}`" + (", on Linux or macOS" if is_windows and extra != "cli" else "")


def require_server(extra: str = "embedded") -> None:
    """Check that the libraries of the server are installed, without importing them.

    Raises:
        PluginError: a library is missing. The message says how to install `extra`.
    """
    if not all(map(find_spec, _SERVER_MODULES)):
        raise PluginError(f"the server is not installed: {install_hint(extra)}")
