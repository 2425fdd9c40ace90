"""The `status` command."""

import sys
import textwrap
import time
from collections.abc import Sequence
from typing import Annotated, Final

import typer

from kvcore.cli._connection import Connection, connected
from kvcore.cli._output import (
    AsJson,
    ExitCode,
    escape_line,
    format_duration,
    format_number,
    format_percent,
    format_table,
    print_message,
    show,
    write,
)
from kvcore.errors import UnavailableError
lazy from kvcore.client import Client, Cluster, ClusterProcess

_REFRESH_S: Final = 2.0
_SUMMARY_COLUMNS: Final = 100


@connected
def status(
    connection: Connection,
    watch: Annotated[bool, typer.Option("--watch", help="Show it again every two seconds, until Ctrl-C.")] = False,
    as_json: AsJson = False,
) -> None:
    """Show the whole cluster: its traffic, and every node, worker and server. If no node can write, the exit code is 1.

    Ask any node, also behind a load balancer. The figures are those of the last ten seconds. The last table
    has the busiest tokens. Your token needs the scope admin.

    \b
    kvctl status
    kvctl status --json | jq -r '.problems[]'
    """
    with connection.open() as client:
        cluster = client.admin.cluster()
        if not watch:
            show(cluster, _format_cluster(cluster), as_json=as_json)
            raise typer.Exit(ExitCode.FAILED if cluster.status == "unhealthy" else 0)

        while True:
            if sys.stdout.isatty() and not as_json:
                write(b"\x1b[H\x1b[2J")  # clears the screen
            show(cluster, f"{_format_cluster(cluster)}\n", as_json=as_json)
            cluster = _wait_for_view(client)


def _wait_for_view(client: Client) -> Cluster:
    """Return the next view of the cluster. An outage is reported, but does not end the watch."""
    while True:
        time.sleep(_REFRESH_S)
        try:
            return client.admin.cluster()
        except UnavailableError as error:
            print_message(f"reconnecting: {error}")


def format_summary(headline: str, problems: Sequence[str], impact: str) -> str:
    """Return a headline, a line for each cause, and then what still works."""
    lines = [headline, *(f"* {problem}" for problem in problems), *textwrap.wrap(impact, _SUMMARY_COLUMNS)]
    return "\n".join(map(escape_line, lines))


def _format_cluster(cluster: Cluster) -> str:
    summary = format_summary(f"the cluster is {cluster.status}", cluster.problems, cluster.impact)
    sections = [summary, _format_figures(cluster), _format_members(cluster)]
    if cluster.tokens:
        sections.append(_format_tokens(cluster))
    return "\n\n".join(sections)


def _format_tokens(cluster: Cluster) -> str:
    rows = [("TOKEN", "REQUESTS", "REFUSED")]
    rows += [
        (token.name, format_number(token.requests_per_s, "/s"), format_number(token.refusals_per_s, "/s"))
        for token in cluster.tokens
    ]
    return format_table(rows)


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
        waiting = cluster.queue_waiting
        knows_workers = not metrics.detail and all(process.status != "unknown" for process in cluster.processes)
        is_stuck = waiting and knows_workers and not metrics.workers and metrics.queue_lag_s is None
        rows.append(("queue lag", "no worker" if is_stuck else format_duration(metrics.queue_lag_s)))
        rows.append(("waiting messages", "unknown" if waiting is None else format_number(waiting)))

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

    shown = {"", *(row[-1] for row in rows)}
    remarks = [
        escape_line(f"{kind}: {tier.detail}") for kind, tier in cluster.tiers.items() if tier.detail not in shown
    ]
    if cluster.metrics.detail:
        remarks.append(escape_line(cluster.metrics.detail))
    return "\n".join([format_table(rows), *remarks])


def _describe_process(process: ClusterProcess) -> str:
    rate, unit = (process.requests_per_s, "requests") if process.role == "node" else (process.applied_per_s, "writes")
    traffic = "" if rate is None else format_number(rate, f" {unit}/s")
    return "; ".join(filter(None, [traffic, process.detail]))
