"""Terminal output: progress messages, the status table and merged logs."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Final

import msgspec
from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from deploy.local.processes import ProcessInfo

__all__ = ("POLL_INTERVAL_S", "LogFollower", "Status", "note", "prefix_line", "timed_step")

_COLUMNS = ("name", "kind", "address", "pid", "state")
_PAGES = {"console": "/", "docs": "/docs", "health": "/health", "metrics": "/metrics"}

POLL_INTERVAL_S: Final = 0.2
"""Polling interval for log files."""

_CONTROL_SEQUENCES: Final = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Colour codes and other terminal control sequences."""
_COLOURS: Final = (36, 33, 32, 35, 34, 31)


def note(text: str) -> None:
    """Print a status message."""
    Console(stderr=True, soft_wrap=True).print(text, markup=False, highlight=False)


@contextmanager
def timed_step(label: str) -> Iterator[None]:
    """Print how long a step took. On a terminal, also show a running timer."""
    started_at = time.monotonic()
    with _show_timer(label) if Console(stderr=True).is_terminal else nullcontext():
        yield
    note(f"  {label:36} {time.monotonic() - started_at:5.1f} s")


@contextmanager
def _show_timer(label: str) -> Iterator[None]:
    columns = (SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        progress.add_task(label, total=None)
        yield


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """A topology.

    `url` is the client endpoint. `supervisor` is the supervisor's process id. `config` is the settings file of nodes
    and workers, for `kvctl doctor --config`.
    """

    folder: str
    url: str
    supervisor: int
    config: str
    processes: list[ProcessInfo]

    def table(self) -> str:
        """Return a table with one row per process."""
        return _align_columns([_COLUMNS, *map(_row, self.processes)])

    def usage_hints(self) -> str:
        """Return useful URLs and example commands."""
        pages = [(name, self.url + path) for name, path in _PAGES.items()]
        return "\n".join(
            (
                _align_columns([*pages, ("settings", f"{self.config}, for kvctl doctor --config")]),
                "",
                f"""  curl -X PUT {self.url}/kv -d '{{"data": {{"key": "greeting", "value": "hello"}}}}'""",
                f"  curl '{self.url}/kv?key=greeting'",
            )
        )


def _row(entry: ProcessInfo) -> tuple[str, ...]:
    state = f"{entry.state}, {entry.role}" if entry.role else entry.state
    return entry.name, entry.kind, entry.address, str(entry.pid or "-"), state


def _align_columns(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows
    )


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
