"""The reports of nodes and workers, from which a node builds the cluster view."""

from collections.abc import Sequence
from typing import Protocol

import msgspec


class SavedReport(msgspec.Struct, frozen=True, gc=False):
    """The last report of a process. `age_ms` is the time since it was saved, by the clock of the backend's server."""

    data: bytes
    age_ms: int


class Reports(Protocol):
    """The capability REPORTS of a shared cache or store: it keeps the last report of each node and worker.

    Reports are not entries. They appear in no read, listing, change log or count of keys, and `Cache.clear` keeps them.
    A backend may lose them, since each process saves a new one every two seconds.
    """

    async def save_report(self, process_id: str, data: bytes) -> None:
        """Replace the report of a process. `process_id` consists of hex digits, and `data` has a few kilobytes."""
        ...

    async def reports(self) -> Sequence[SavedReport]:
        """Return the reports of all processes, in any order."""
        ...

    async def purge_reports(self, min_age_ms: int) -> None:
        """Remove the reports that are at least `min_age_ms` old."""
        ...
