"""Finds the file and the line of a plugin's bug."""

import inspect
import sys
import traceback
from typing import Final

_CALLERS: Final = sys.stdlib_module_names | {"kvcore", "litestar", "msgspec", "pluggy", "typer"}
"""The packages through which kvcore calls a plugin. Their lines do not help the plugin's author."""


def describe_error(error: BaseException, function: object = None) -> str:
    """Return an error with its place, such as `KeyError: 'url' (at /srv/orders.py:7)`.

    The place is the last line that has run in each package, so a plugin's line comes before that of its library. If no
    code of a plugin has raised the error, for example if a result is refused, the place is that of `function`.
    """
    places = {}
    for frame, line in traceback.walk_tb(error.__traceback__):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _CALLERS and not frame.f_code.co_filename.startswith("<"):  # such as <string> of `eval`
            places[package] = f"{frame.f_code.co_filename}:{line}"
    if isinstance(error, SyntaxError) and error.filename:
        places[""] = f"{error.filename}:{error.lineno}"

    text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
    return text + (f" (at {', '.join(places.values())})" if places else locate(function))


def locate(function: object) -> str:
    """Return where a function is defined, for the end of a message: ` (at /srv/orders.py:7)`, or "" if unknown."""
    function = getattr(function, "func", function)  # of a `partial`, or of Litestar's wrapper for a sync handler
    if not callable(function):
        return ""

    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None) or getattr(function.__call__, "__code__", None)
    is_inherited = str(getattr(function, "__module__", None)).partition(".")[0] in _CALLERS
    return f" (at {code.co_filename}:{code.co_firstlineno})" if code and not is_inherited else ""
