"""The `status` command."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer

from kvcore.cli._connection import TokenFile, Url, open_client
from kvcore.cli._output import (
    AsJson,
    ExitCode,
    escape_line,
    format_duration,
    format_number,
    format_percent,
    format_table,
    show,
)
from kvcore.system.environment import LOCAL_URL

if TYPE_CHECKING:
    from kvcore.client import Cluster, ClusterProcess

__all__ = ("status",)


def status(url: Url = LOCAL_URL, token_file: TokenFile = None, as_json: AsJson = False) -> None:
    """Show the whole cluster: its traffic, and every node, worker and server. If no node can write, the exit code is 1.

    Ask any node, also behind a load balancer. The figures are those of the last ten seconds. The token needs the
    scope admin.

    \b
    kvctl status
    kvctl status --json | jq -r '.problems[]'
    """
    with open_client(url, token_file) as client:
        cluster = client.admin.cluster()
    remarks = dict.fromkeys(filter(None, [*cluster.problems, cluster.metrics.detail]))
    heading = "\n".join(map(escape_line, [f"the cluster is {cluster.status}", *(f"* {text}" for text in remarks)]))
    show(cluster, f"{heading}\n\n{_format_figures(cluster)}\n\n{_format_members(cluster)}", as_json=as_json)
    if cluster.status == "unhealthy":
        raise typer.Exit(ExitCode.FAILED)


def _format_figures(cluster: Cluster) -> str:
    metrics = cluster.metrics
    rows = [
        ("requests", format_number(sum(metrics.requests_per_s.values()), "/s")),
        ("errors", format_number(sum(metrics.errors_per_s.values()), "/s")),
        ("latency, p99", format_duration(metrics.latency_p99_s)),
    ]
    if "cache" in cluster.tiers:
        rows.append(("hit rate", format_percent(metrics.hit_ratio)))
        rows.append(("cache staleness", format_duration(metrics.cache_staleness_s)))
    if "queue" in cluster.tiers:
        is_stuck = cluster.queue_waiting and not metrics.workers and metrics.queue_lag_s is None
        rows.append(("queue lag", "no worker" if is_stuck else format_duration(metrics.queue_lag_s)))
        rows.append(("waiting messages", format_number(cluster.queue_waiting)))
    return format_table(rows)


def _format_members(cluster: Cluster) -> str:
    rows = [("TIER", "ROLE", "ADDRESS", "VERSION", "STATUS", "DETAIL")]
    rows += [
        ("kvcore", process.role, process.address, process.version, process.status, _describe_process(process))
        for process in cluster.processes
    ]
    rows += [
        (kind, server.role, server.address or "-", server.version or "-", server.status, server.detail)
        for kind, tier in cluster.tiers.items()
        for server in tier.servers
    ]
    remarks = [escape_line(f"{kind}: {tier.detail}") for kind, tier in cluster.tiers.items() if tier.detail]
    return "\n".join([format_table(rows), *remarks])


def _describe_process(process: ClusterProcess) -> str:
    rate, unit = (process.requests_per_s, "requests") if process.role == "node" else (process.applied_per_s, "writes")
    return "; ".join(filter(None, ["" if rate is None else format_number(rate, f" {unit}/s"), process.detail]))
