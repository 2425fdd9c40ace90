"""Parsing TOML, and finding the line of a value for a message."""

import re
import tomllib
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

MAX_DEPTH: Final = 32
"""Far more levels than any setting has, and few enough for the functions that walk through them."""
_INTEGERS: Final = range(-(2**63), 2**63)
"""The range that TOML promises."""
_TOO_DEEP: Final = "its tables or arrays are nested too deeply"
_TOO_LARGE: Final = "it has a number that is too large"
_ADVICE: Final = {
    "Unescaped|Invalid hex value": "Put a Windows path in single quotes",
    "Invalid value": "Put text in straight quotes, and write true and false in lower case",
}


def parse_toml(text: str) -> dict[str, Any]:
    """Return the tables of a document. Raises ValueError with the cause, and with the line if that is known."""
    try:
        tree = tomllib.loads(text + "\n")  # without a line end, an error in the last line gets no line number
    except tomllib.TOMLDecodeError as error:
        advice = [advice for pattern, advice in _ADVICE.items() if re.match(pattern, str(error))]
        if re.search("\xa0|\r(?!\n)", text):  # an editor shows neither
            advice = ["The file has no-break spaces, or lines that end with CR alone"]
        raise ValueError(". ".join([str(error), *advice])) from None
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    except ValueError:  # Python refuses to convert thousands of digits
        raise ValueError(_TOO_LARGE) from None

    _check_size(tree, MAX_DEPTH)
    return tree


def _check_size(value: object, depth: int) -> None:
    if depth < 0:
        raise ValueError(_TOO_DEEP)
    if isinstance(value, int) and value not in _INTEGERS:
        raise ValueError(_TOO_LARGE)
    if isinstance(value, dict | list):
        for member in value.values() if isinstance(value, dict) else value:
            _check_size(member, depth - 1)


def find_line(text: str, path: Sequence[str]) -> int:
    """Return the number of the line on which a valid document begins to set a path, such as ("tokens", "0", "name").

    If the document lacks the end of the path, the result is the line of the part that it has. tomllib records no
    positions, so this searches for the shortest beginning of the document that has as much of the path.
    """
    lines = text.split("\n")

    def count_names(line_count: int) -> int:
        """Return how much of the path the statements that begin in the first lines set."""
        for end in range(line_count, len(lines) + 1):
            with suppress(ValueError):  # the last statement goes on
                return _count_names(tomllib.loads("\n".join(lines[:end]) + "\n"), path)
        return 0

    return bisect_left(range(len(lines)), count_names(len(lines)), key=count_names)


def _count_names(tree: Any, path: Sequence[str]) -> int:
    for count, name in enumerate(path):
        members = {str(index): item for index, item in enumerate(tree)} if isinstance(tree, list) else tree
        if not isinstance(members, dict) or name not in members:
            return count
        tree = members[name]
    return len(path)
