"""Hints for a setting that does not exist."""

import difflib
from collections.abc import Iterable, Mapping
from typing import Any

from kvcore.config._layers import leaves
from kvcore.config._schema import SettingPath
from kvcore.system.environment import get_variable_name


def suggest_setting(schema: dict[str, Any], path: SettingPath, table: Mapping[str, Any]) -> str:
    """Return a hint for an unknown setting."""
    candidates = _find_by_suffix("_".join(map(str, path)), schema)  # for a mistake such as KVCORE_HTTP_PORT
    if candidates:
        return f"did you mean {' or '.join(candidates[:3])}?"

    similar = difflib.get_close_matches(str(path[-1]), table, n=1)
    if similar:
        return f"did you mean {similar[0]!r}?"
    return f"choose one of {format_names(table)}"


def _find_by_suffix(name: str, schema: dict[str, Any]) -> list[str]:
    """Return the settings whose last names, joined by underscores, are `name`."""
    return [
        f"{'.'.join(path)} ({get_variable_name(path)})"
        for path, _ in leaves((), schema)
        if any("_".join(path[start:]) == name for start in range(len(path)))
    ]


def format_names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "nothing"
