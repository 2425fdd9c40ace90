"""Merges process logs and labels each line with the process name."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

__all__ = ("POLL_INTERVAL_S", "LogFollower", "prefix_line")

POLL_INTERVAL_S: Final = 0.2
"""Polling interval for log files."""

_CONTROL_SEQUENCES: Final = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Colour codes and other terminal control sequences."""
_COLOURS: Final = (36, 33, 32, 35, 34, 31)


def prefix_line(name: str, line: str, *, width: int, colour: int | None = None) -> str:
    """Prefix a line with a padded name. `colour` selects a terminal colour."""
    label = f"{name:{width}} |"
    if colour is not None:
        label = f"\x1b[{_COLOURS[colour % len(_COLOURS)]}m{label}\x1b[0m"
    return f"{label} {_CONTROL_SEQUENCES.sub('', line)}"


class LogFollower:
    """Follows log files, which need not exist yet.

    Args:
        files: The files, keyed by label.
        use_colour: Whether each name has a colour.
    """

    def __init__(self, files: Mapping[str, Path], *, use_colour: bool) -> None:
        self._files = files
        self._offsets = dict.fromkeys(files, 0)
        self._width = max(map(len, files), default=0)
        self._use_colour = use_colour

    def skip(self) -> None:
        """Skip the existing content."""
        for name, file in self._files.items():
            if file.exists():
                self._offsets[name] = file.stat().st_size

    def lines(self) -> Iterator[str]:
        """Yield the lines completed since the last call, file by file."""
        for number, (name, file) in enumerate(self._files.items()):
            for line in self._new_lines(name, file):
                yield prefix_line(name, line, width=self._width, colour=number if self._use_colour else None)

    def _new_lines(self, name: str, file: Path) -> list[str]:
        if not file.exists():
            return []
        with file.open("rb") as stream:
            stream.seek(self._offsets[name])
            new_bytes = stream.read()
        complete_lines = new_bytes[: new_bytes.rfind(b"\n") + 1]
        self._offsets[name] += len(complete_lines)
        return complete_lines.decode(errors="replace").split("\n")[:-1]
