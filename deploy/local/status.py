"""The status of a topology, as data and as text."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from deploy.local.roster import ProcessInfo

__all__ = ("Status",)

_COLUMNS = ("name", "kind", "address", "pid", "state")
_PAGES = {"console": "/", "docs": "/docs", "health": "/health", "metrics": "/metrics"}


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """A topology.

    `url` is the client endpoint. `supervisor` is the supervisor's process id. `config` is the settings file of nodes and workers, for
    `kvctl doctor --config`.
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
