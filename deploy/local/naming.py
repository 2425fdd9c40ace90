"""Resolves command-line names to processes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

__all__ = ("UnknownNameError", "resolve_names")


class UnknownNameError(Exception):
    """No process or kind has this name. The message lists the valid names."""


def resolve_names(kinds: Mapping[str, Sequence[str]], names: Sequence[str]) -> list[str]:
    """Return the selected processes without duplicates. `kinds` maps each kind to its process names.

    Raises:
        UnknownNameError: a name matches no process or kind.
    """
    processes = [name for kind in kinds.values() for name in kind]
    if unknown := [name for name in names if name not in kinds and name not in processes]:
        raise UnknownNameError(
            f"unknown name: {', '.join(unknown)}. Processes: {', '.join(processes)}. Kinds: {', '.join(kinds)}"
        )
    matches = (process for name in names for process in kinds.get(name, (name,)))
    return list(dict.fromkeys(matches))
