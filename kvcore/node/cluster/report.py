"""What a process reports about itself.

It reports rates, which it measures with its own monotonic clock. So restarts and wrong clocks do not change the sums.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import msgspec

from kvcore.node.metrics.families import Metrics

__all__ = ("REQUEST_KINDS", "Counts", "Rates", "Report", "add_up", "compute_rates", "quantile", "read_memory_bytes")

K = TypeVar("K")

REQUEST_KINDS: Final = {
    "reads": ("getValue", "getRawValue", "getRawValueByQuery"),
    "writes": ("putValue", "patchValue", "patchRawValue", "putRawValue", "putRawValueByQuery"),
    "deletes": ("deleteValue", "deleteRawValue", "deleteRawValueByQuery", "deleteKeys"),
    "listings": ("listKeys",),
    "batches": ("runBatch",),
}
"""The operations of each kind of request for keys."""
_KIND_OF: Final = {operation: kind for kind, operations in REQUEST_KINDS.items() for operation in operations}
_EXPECTED_STATUSES: Final = ("404", "412", "499")
"""The key does not exist, it has another version, or the client has cancelled its request."""


class Rates(msgspec.Struct, frozen=True):
    """Events per second: requests by kind, errors by status, reads by cache result, and durations by the bound of their bucket."""

    requests: dict[str, float] = {}
    errors: dict[str, float] = {}
    cache_reads: dict[str, float] = {}
    latency: dict[float, float] = {}
    lag: dict[float, float] = {}


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a process. Other versions of kvcore read it too, so give each new field a default.

    Of two reports of one process, the one with the higher `uptime_s` is newer.
    """

    id: str
    role: str
    host: str
    address: str
    version: str
    status: str
    uptime_s: float
    detail: str = ""
    rates: Rates = Rates()
    oldest_write_s: float = 0.0
    cache_staleness_s: float | None = None
    connections: int = 0
    memory_bytes: int | None = None


class Counts(NamedTuple):
    """The events of `Rates` since the start of the process, at a time in seconds."""

    at_s: float
    requests: dict[str, float]
    errors: dict[str, float]
    cache_reads: dict[str, float]
    latency: dict[float, float]
    lag: dict[float, float]

    @classmethod
    def read(cls, metrics: Metrics, at_s: float) -> Counts:
        """Return the present counts."""
        requests, errors, latency = [], [], []
        for (operation, status), histogram in metrics.http.requests.items():
            buckets = histogram.buckets()
            if operation in _KIND_OF:
                requests.append({_KIND_OF[operation]: sum(buckets.values())})
                latency.append(buckets)
            if _is_error(operation, status):
                errors.append({status: sum(buckets.values())})
        cache_reads: dict[str, float] = {result: counter.value for result, counter in metrics.reads.results.items()}
        return cls(at_s, add_up(requests), add_up(errors), cache_reads, add_up(latency), metrics.worker.lag.buckets())


def _is_error(operation: str, status: str) -> bool:
    """Return True for a failed request for keys or changes. What a console asks about the node does not count."""
    is_watch = operation == "listChanges" and status != "501"  # the console tries the feed of any store
    is_for_keys = operation in _KIND_OF or operation == "none" or is_watch
    return is_for_keys and status >= "400" and status not in _EXPECTED_STATUSES


def compute_rates(before: Counts, now: Counts, min_duration_s: float) -> Rates:
    """Return the rates between two moments."""
    duration_s = max(min_duration_s, now.at_s - before.at_s)

    def per_second(old: Mapping[K, float], new: Mapping[K, float]) -> dict[K, float]:
        return {name: round((count - old.get(name, 0)) / duration_s, 3) for name, count in new.items()}

    return Rates(
        per_second(before.requests, now.requests),
        per_second(before.errors, now.errors),
        per_second(before.cache_reads, now.cache_reads),
        per_second(before.latency, now.latency),
        per_second(before.lag, now.lag),
    )


def add_up(tables: Iterable[Mapping[K, float]]) -> dict[K, float]:
    """Return the sum for each name."""
    total: dict[K, float] = {}
    for table in tables:
        for name, value in table.items():
            total[name] = total.get(name, 0) + value
    return total


def quantile(buckets: Mapping[float, float], share: float) -> float | None:
    """Estimate a quantile from the counts by upper bound. Return None if all are 0."""
    rest, lower = share * sum(buckets.values()), 0.0
    for upper, count in sorted(buckets.items()):
        if count > 0 and rest <= count:
            return round(lower + (upper - lower) * rest / count, 6)
        rest, lower = rest - count, upper
    return None


def read_memory_bytes() -> int | None:
    """Return the resident memory of this process, or None if the system is not Linux."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return None
