"""What a process reports about itself.

A process measures durations with its own monotonic clock, so restarts and wrong clocks do not distort the rates.
"""

import mmap
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from kvcore.node.auth.usage import TokenCounts
from kvcore.node.metrics.families import Metrics
from kvcore.wire.cluster import ProcessMetrics

REQUEST_KINDS: Final = {
    "reads": ("getValue", "getRawValue", "getRawValueByQuery", "getVersion"),
    "writes": (
        "putValue",
        "patchValue",
        "patchRawValue",
        "putRawValue",
        "putRawValueByQuery",
        "revertKey",
        "undoDeletion",
    ),
    "deletes": ("deleteValue", "deleteRawValue", "deleteRawValueByQuery", "deleteKeys"),
    "listings": ("listKeys", "listVersions", "listDeletions", "getDeletion"),
    "batches": ("runBatch",),
}
"""The operations of each kind of request for keys."""
_KIND_OF: Final = {operation: kind for kind, operations in REQUEST_KINDS.items() for operation in operations}


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a process. Other versions of kvcore read it too, so give each new field a default.

    If a process has two reports, the report with the higher `uptime_s` is newer.

    `problems` are sentences for people. Code reads `faults` instead: see `kvcore.node.cluster.causes.find_faults`.
    `faults` is None if it is unknown, because the process has no result of a health check.

    `dependencies` names those that the process uses: see `kvcore.node.dependencies`.
    """

    id: str
    role: str
    host: str
    address: str
    version: str
    status: str
    uptime_s: float
    detail: str = ""
    problems: tuple[str, ...] = ()
    faults: dict[str, str] | None = None
    metrics: ProcessMetrics = ProcessMetrics(duration_s=0.0)
    cache_staleness_s: float | None = None
    has_queue: bool = False
    has_worker: bool = False
    scheme: str = "http"
    dependencies: tuple[str, ...] = ()
    store_wrappers: dict[str, str] = {}
    tokens: dict[str, TokenCounts] = {}


def read_metrics(metrics: Metrics, uptime_s: float, open_breakers: Iterable[str]) -> ProcessMetrics:
    """Return the counts since the start of this process, and its present state."""
    # Collect a small table of counts for each operation and status, which `add_up` merges below. The sum of a
    # histogram's buckets is its number of requests. `_KIND_OF` has only the operations on keys.
    requests, errors, latency = [], [], []
    for (operation, status), histogram in metrics.http.requests.items():
        buckets = _name_buckets(histogram.buckets())
        if operation in _KIND_OF:
            requests.append({_KIND_OF[operation]: sum(buckets.values())})
            latency.append(buckets)
        if _is_error(operation, status):
            errors.append({status: sum(buckets.values())})

    queue = metrics.worker.queue_stats
    messages = None
    if queue is not None and queue.oldest_unacked_ms != 0:  # 0: a worker has not said what it holds
        messages = sum([*queue.waiting.values(), *(queue.unacked or {}).values()])

    return ProcessMetrics(
        duration_s=round(uptime_s, 3),
        requests=add_up(requests),
        errors=add_up(errors),
        cache_reads={result: int(counter.value) for result, counter in metrics.reads.results.items()},
        latency=add_up(latency),
        lag=_name_buckets(metrics.worker.lag.buckets()),
        writes=int(sum(counter.value for counter in metrics.writes.by_destination.values())),
        store_calls=add_up(
            {operation: histogram.count}
            for (tier, operation, _), histogram in metrics.tiers.calls.items()
            if tier == "store"
        ),
        cpu_s=round(time.process_time(), 3),
        oldest_write_s=round(metrics.worker.oldest_s(), 3),
        clock_ahead_s=metrics.clock_ahead.value,
        open_breakers=sorted(open_breakers),
        queue_messages=messages,
        dead_letters=None if queue is None else queue.dead_letters,
        connections=int(metrics.http.connections.value),
        memory_bytes=_read_memory_bytes(),
    )


def _name_buckets(buckets: Mapping[float, float]) -> dict[str, int]:
    return {str(bound): int(count) for bound, count in buckets.items()}


def _is_error(operation: str, status: str) -> bool:
    """Return True if a response means that the node has failed a request for keys or changes.

    As in the alerts, 4xx and 501 do not count, because they mean that the request itself was at fault.
    """
    is_for_keys = operation in _KIND_OF or operation in ("listChanges", "none")
    return is_for_keys and status >= "500" and status != "501"


def add_up[K, N: (int, float)](tables: Iterable[Mapping[K, N]]) -> dict[K, N]:
    """Return one table with the sum of the values for each key."""
    total: dict[K, N] = {}
    for table in tables:
        for name, value in table.items():
            total[name] = total.get(name, 0) + value
    return total


def _read_memory_bytes() -> int | None:
    """Return the resident memory of this process, or None if the system is not Linux."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return None
