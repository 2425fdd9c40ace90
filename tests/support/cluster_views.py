"""Cluster views as a node would return them."""

from typing import Any, Final

from kvcore.client import Cluster, ClusterMetrics, ClusterProcess, ProcessMetrics

RATES: Final = (
    (0, "0/s"),
    (0.004, "<0.1/s"),
    (0.0998, "0.1/s"),
    (4.81, "4.8/s"),
    (9.97, "10/s"),
    (12345.6, "12,346/s"),
)
"""Rates, and how the console and kvctl show them."""


def make_process(process_id: str, address: str, **members: Any) -> ClusterProcess:
    """Return a healthy, idle node, except for these members."""
    defaults: dict[str, Any] = {"role": "node", "host": "host", "version": "1.0", "status": "healthy", "detail": ""}
    defaults |= {"age_s": 1.0, "uptime_s": 60.0, "metrics": ProcessMetrics(duration_s=10)}
    defaults |= dict.fromkeys(("requests_per_s", "applied_per_s", "memory_bytes"))
    return ClusterProcess(id=process_id, address=address, **(defaults | members))


def make_view(*processes: ClusterProcess) -> Cluster:
    """Return a view with these processes, and without sums or servers."""
    sums: dict[str, Any] = dict.fromkeys(ClusterMetrics.__struct_fields__)
    sums |= {"nodes": 0, "workers": 0, "requests_per_s": {}, "errors_per_s": {}, "connections": 0, "detail": ""}
    return Cluster(
        status="healthy",
        problems=[],
        node=processes[0].id,
        metrics=ClusterMetrics(**sums),
        queue_waiting=None,
        processes=list(processes),
        tiers={},
    )
