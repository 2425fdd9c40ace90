"""Progress messages on stderr."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

__all__ = ("ProgressCallback", "note", "timed_step")

ProgressCallback = Callable[[str], None]
"""Reports progress to the user."""


def note(text: str) -> None:
    """Print a status message."""
    Console(stderr=True, soft_wrap=True).print(text, markup=False, highlight=False)


@contextmanager
def timed_step(label: str) -> Iterator[None]:
    """Report how long a step took. On a terminal, also show a running timer."""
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
