"""The cluster view as metrics, so that `/metrics` behind a load balancer also shows the workers and the servers.

Every node shows the same values. These gauges therefore have names of their own: if a node added the counts of the
workers to its own counters, a sum over all processes would count each write once more for every node.
"""

import math
from collections import Counter, defaultdict
from itertools import product
from typing import Final, get_args

from kvcore.backends.factory import Kind
from kvcore.node.metrics.types import MetricFamilies
from kvcore.wire.cluster import PROCESS_STATUSES, ROLES, SERVER_STATUSES, Cluster

_PERIOD: Final = "in the last ten seconds"


class ClusterGauges:
    """The metrics `kvcore_cluster_*`. They have no values on a worker, because a worker has no cluster view."""

    def __init__(self, families: MetricFamilies) -> None:
        self._applied = families.gauge(
            "kvcore_cluster_worker_writes_per_second",
            f"Writes per second that all workers brought from the queue to the store {_PERIOD}.",
        )
        self._hit_ratio = families.gauge(
            "kvcore_cluster_cache_hit_ratio",
            f"Share of the reads of all nodes that the cache served {_PERIOD}, from 0 to 1. NaN: there were no reads.",
        )
        self._store_calls = families.gauge(
            "kvcore_cluster_store_calls_per_second",
            f"Bulk calls per second that all nodes and workers made to the store {_PERIOD}.",
            operation="the method of [the contract](../extend/backends.md)",
        )
        self._processes = families.gauge(
            "kvcore_cluster_processes",
            "Nodes and workers by status. gone: it has stopped reporting; unknown: its reports cannot be read now.",
            role=ROLES,
            status=PROCESS_STATUSES,
        )
        self._servers = families.gauge(
            "kvcore_cluster_servers",
            "Servers of the cache, the queue and the store by status, as this node sees them.",
            tier=get_args(Kind),
            status=SERVER_STATUSES,
        )
        self._tiers = families.gauge(
            "kvcore_cluster_tier_up",
            "0 if this node finds that a tier is down. 1 otherwise, even if some servers of the tier are down.",
            tier=get_args(Kind),
        )

    def set(self, cluster: Cluster | None) -> None:
        """Show this view of the cluster, or no values if there is no view."""
        for family in (self._applied, self._hit_ratio, self._store_calls, self._processes, self._servers, self._tiers):
            family.clear()
        if cluster is None:
            return

        self._set_health(cluster)

        # Without the reports of the workers, their rate would read as 0 although it is unknown.
        has_all_reports = not cluster.metrics.detail
        if has_all_reports:
            self._set_rates(cluster)

    def _set_health(self, cluster: Cluster) -> None:
        processes = Counter((process.role, process.status) for process in cluster.processes)
        for role, status in product(ROLES, PROCESS_STATUSES):
            self._processes.labels(role, status).set(processes[role, status])

        for kind, tier in cluster.tiers.items():
            self._tiers.labels(kind).set(tier.status != "down")
            for status in SERVER_STATUSES:
                self._servers.labels(kind, status).set(sum(server.status == status for server in tier.servers))

    def _set_rates(self, cluster: Cluster) -> None:
        applied_per_s = sum(process.applied_per_s or 0 for process in cluster.processes)
        self._applied.labels().set(round(applied_per_s, 3))

        hit_ratio = cluster.metrics.hit_ratio
        self._hit_ratio.labels().set(math.nan if hit_ratio is None else hit_ratio)

        calls_per_s: defaultdict[str, float] = defaultdict(float)
        for metrics in filter(None, (process.metrics for process in cluster.processes)):
            for operation, count in metrics.store_calls.items():
                calls_per_s[operation] += metrics.per_second(count)
        for operation, rate in calls_per_s.items():
            self._store_calls.labels(operation).set(round(rate, 3))
