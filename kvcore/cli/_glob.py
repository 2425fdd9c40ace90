"""Glob patterns as in Redis (https://redis.io/docs/latest/commands/keys/), and `[!a]` as in a shell.

`fnmatch` has no escapes, and takes `[^a]` for "^ or a", so it would select the keys that the user wants to leave out.
"""

import re
from typing import Final

_TOKEN: Final = re.compile(r"\[(?P<negation>[!^]?)(?P<members>(?:\\.|[^\\\]])+)\]|\\?.", re.DOTALL)
_CHARACTER_OR_RANGE: Final = re.compile(r"\\?(.)(?:-\\?(.))?", re.DOTALL)


def compile_glob(glob: str) -> re.Pattern[str]:
    """Return a regular expression for `fullmatch`. Any text is a valid glob."""
    sections = [""]  # the expressions between the stars
    for token in _TOKEN.finditer(glob):
        if token[0] == "*":
            sections.append("")
        else:
            sections[-1] += _translate_token(token)

    if len(sections) == 1:
        return re.compile(sections[0], re.DOTALL)

    # The earliest match of a section is always the best, so an atomic group never tries another. With plain `.*`, the
    # pattern `*/*/*/*.png` would try every choice of three slashes in a key.
    first, *middle, last = sections
    atomic_groups = "".join(f"(?>.*?{section})" for section in middle)
    return re.compile(f"{first}{atomic_groups}.*{last}", re.DOTALL)


def _translate_token(token: re.Match[str]) -> str:
    if token["members"] is None:
        character = token[0][-1]  # without the backslash that may escape it
        return "." if token[0] == "?" else re.escape(character)

    ranges = ""
    for first, last in _CHARACTER_OR_RANGE.findall(token["members"]):
        low, high = sorted((first, last or first))
        ranges += f"{re.escape(low)}-{re.escape(high)}"
    return f"[^{ranges}]" if token["negation"] else f"[{ranges}]"
