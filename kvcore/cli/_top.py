"""The `top` command."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Final
from urllib.parse import urlsplit

import msgspec
import typer

from kvcore.cli._connection import TokenFile, complete_urls, read_token
from kvcore.cli._output import (
    AsJson,
    ExitCode,
    format_duration,
    format_number,
    format_percent,
    format_table,
    print_message,
    show,
)
from kvcore.cli._tls import load_ssl_context
from kvcore.errors import KvcoreError, UnavailableError
from kvcore.system.environment import LOCAL_URL, URL_VARIABLE
from kvcore.wire.cluster import ClusterProcess, ProcessMetrics, quantile

if TYPE_CHECKING:
    from kvcore.client import Cluster, Health

__all__ = ("NodeStats", "compute_stats", "top")

_DEFAULT_INTERVAL_S: Final = 2.0
_TIMEOUT_S: Final = 5.0


class NodeStats(msgspec.Struct, frozen=True, kw_only=True):
    """What a node or worker did during the measurement. None: not known, or it does not apply.

    `status` is "unreachable" without a response, and "refused" if the node does not show its health. `requests_per_s`
    and the latency are those of requests for keys. `writes_per_s` are writes that a node has accepted, or that a worker
    has applied. `hit_ratio` is 0 to 1, and `cpu` is in cores. `tiers` is empty unless the process was asked directly.
    """

    url: str
    kind: str | None = None
    status: str
    detail: str = ""
    version: str | None = None
    tiers: list[str] = []
    requests_per_s: float | None = None
    p50_s: float | None = None
    p99_s: float | None = None
    hit_ratio: float | None = None
    writes_per_s: float | None = None
    lag_p99_s: float | None = None
    lag_oldest_s: float | None = None
    queue_depth: int | None = None
    dead_letters: int | None = None
    breakers_open: list[str] = []
    connections: int | None = None
    memory_bytes: int | None = None
    cpu: float | None = None


def top(
    url: Annotated[
        list[str],
        typer.Option(
            "--url",
            metavar="URL",
            envvar=URL_VARIABLE,
            callback=complete_urls,
            help="A node or worker. Can be repeated.",
        ),
    ] = [LOCAL_URL],  # noqa: B006 - typer copies it
    interval: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", min=0.1, max=3600, help="Measure only the named processes, for so long."),
    ] = None,
    _: Annotated[bool, typer.Option("--once", help="Print one measurement and exit. This is the default.")] = False,
    token_file: TokenFile = None,
    as_json: AsJson = False,
) -> None:
    """Measure what nodes and workers do: requests, latency, writes and queue. If one is unhealthy, the exit code is 1.

    With a token of the scope admin, one URL is enough: the cluster view has the last ten seconds of all processes. A
    named process that it lacks is measured directly for two seconds. That needs no more access than /metrics.

    REQ/S counts requests for keys. HITS is the share of reads that the cache served. LAG is the time from accepting a
    write to storing it, and OLDEST the age of the oldest write that a worker has not stored yet. QUEUE and DEAD count
    messages and dead letters. OPEN lists the tiers with an open circuit breaker. To watch charts, open the URL of a
    node in a browser.

    \b
    kvctl top
    kvctl top --url http://10.0.0.1:8000 --url http://10.0.0.2:8000 --url http://10.0.0.3:8001
    kvctl top --interval 10 --json | jq '.[].requests_per_s'
    """
    stats = asyncio.run(_collect(url, read_token(token_file), interval))
    show(stats, _format_stats(stats), as_json=as_json)
    for node in stats:
        if node.detail:
            print_message(f"{node.url}: {node.status}: {node.detail}")
    if any(node.status in ("unhealthy", "unreachable", "refused") for node in stats):
        raise typer.Exit(ExitCode.FAILED)


async def _collect(urls: Sequence[str], token: str | None, interval_s: float | None) -> list[NodeStats]:
    """Return the stats of the named processes in their order, and then of the others in the cluster view."""
    from kvcore.cli._snapshots import find_processes, no_retries, result_or_error
    from kvcore.client import AsyncClient

    def connect(url: str) -> AsyncClient:
        return AsyncClient(url, token=token, retries=no_retries(_TIMEOUT_S), ssl_context=load_ssl_context(url))

    async def read_view(url: str) -> Cluster | KvcoreError:
        async with connect(url) as client:
            return await result_or_error(client.admin.cluster())

    views = await asyncio.gather(*map(read_view, urls)) if interval_s is None else []
    reported = {process.id: process for process in find_processes(views).values() if process.metrics is not None}
    named: set[str] = set()

    async def read_named(url: str) -> NodeStats:
        async with connect(url) as client:
            health = await result_or_error(client.health())
            if not isinstance(health, KvcoreError):
                named.add(health.node)
                process = reported.get(health.node)
                if process is not None and process.metrics is not None:
                    return compute_stats(url, health, process.metrics)
            before = await result_or_error(client.process_metrics())
            await asyncio.sleep(interval_s or _DEFAULT_INTERVAL_S)  # the time that is measured
            metrics = _subtract(await result_or_error(client.process_metrics()), before)
            return compute_stats(url, await result_or_error(client.health()), metrics)

    stats = await asyncio.gather(*map(read_named, urls))
    return [*stats, *(_describe_reported(process) for process in reported.values() if process.id not in named)]


def _subtract(now: ProcessMetrics | KvcoreError, before: ProcessMetrics | KvcoreError) -> ProcessMetrics | KvcoreError:
    if isinstance(now, KvcoreError):
        return now
    if isinstance(before, KvcoreError):
        return before
    return now.since(before) if now.duration_s > before.duration_s else now  # it has restarted


def compute_stats(url: str, health: Health | KvcoreError, metrics: ProcessMetrics | KvcoreError) -> NodeStats:
    """Return the stats of a node or worker from its health, and what it counted during the measurement."""
    if isinstance(health, KvcoreError):
        status = "unreachable" if isinstance(health, UnavailableError) else "refused"
        return NodeStats(url=url, status=status, detail=str(health))
    problems = [
        f"{tier} {component.detail}" for tier, component in health.components.items() if component.status != "up"
    ]
    if isinstance(metrics, KvcoreError):
        problems.append(f"no metrics: {metrics}")
    kind = "node" if health.limits else "worker"
    stats = NodeStats(
        url=url,
        kind=kind,
        status=health.status,
        detail="; ".join(problems),
        version=health.version,
        tiers=list(health.components),
    )
    return stats if isinstance(metrics, KvcoreError) else _add_figures(stats, metrics)


def _describe_reported(process: ClusterProcess) -> NodeStats:
    url = f"{process.scheme}://{process.address}"
    stats = NodeStats(url=url, kind=process.role, status=process.status, detail=process.detail, version=process.version)
    return stats if process.metrics is None else _add_figures(stats, process.metrics)


def _add_figures(stats: NodeStats, metrics: ProcessMetrics) -> NodeStats:
    hits = sum(metrics.cache_reads.get(result, 0) for result in ("hit", "negative"))
    reads = hits + sum(metrics.cache_reads.get(result, 0) for result in ("miss", "stale"))
    return msgspec.structs.replace(
        stats,
        requests_per_s=metrics.per_second(sum(metrics.requests.values())),
        p50_s=quantile(metrics.latency, 0.5),
        p99_s=quantile(metrics.latency, 0.99),
        hit_ratio=hits / reads if reads else None,
        writes_per_s=metrics.per_second(metrics.writes if stats.kind == "node" else sum(metrics.lag.values())),
        lag_p99_s=quantile(metrics.lag, 0.99),
        lag_oldest_s=metrics.oldest_write_s,
        queue_depth=metrics.queue_messages,
        dead_letters=metrics.dead_letters,
        breakers_open=metrics.open_breakers,
        connections=metrics.connections,
        memory_bytes=metrics.memory_bytes,
        cpu=metrics.per_second(metrics.cpu_s),
    )


def _format_stats(stats: Sequence[NodeStats]) -> str:
    """Return the table, without the columns of a tier that no process has."""
    tiers = {tier for node in stats for tier in node.tiers}
    absent = [name for tier, names in _TIER_COLUMNS.items() if tier not in tiers for name in names]
    columns = {name: format_cell for name, format_cell in _COLUMNS.items() if name not in absent}
    rows = [tuple(format_cell(node) for format_cell in columns.values()) for node in stats]
    return format_table([tuple(columns), *rows])


def _format_duration(seconds: float | None) -> str:
    return format_duration(seconds).replace(" ", "")  # one word, for awk and sort


_COLUMNS: Final[dict[str, Callable[[NodeStats], str]]] = {
    "NODE": lambda node: urlsplit(node.url).netloc,
    "STATUS": lambda node: node.status,
    "REQ/S": lambda node: format_number(node.requests_per_s),
    "P50": lambda node: _format_duration(node.p50_s),
    "P99": lambda node: _format_duration(node.p99_s),
    "CONN": lambda node: format_number(node.connections),
    "HITS": lambda node: format_percent(node.hit_ratio),
    "WRITES/S": lambda node: format_number(node.writes_per_s),
    "LAG P99": lambda node: _format_duration(node.lag_p99_s),
    "OLDEST": lambda node: _format_duration(node.lag_oldest_s),
    "QUEUE": lambda node: format_number(node.queue_depth),
    "DEAD": lambda node: format_number(node.dead_letters),
    "OPEN": lambda node: ",".join(node.breakers_open) or "-",
    "MEMORY": lambda node: format_number(node.memory_bytes and node.memory_bytes / 2**20, "MiB"),
    "CPU": lambda node: format_number(node.cpu and node.cpu * 100, "%"),
}
_TIER_COLUMNS: Final = {"cache": ("HITS",), "queue": ("LAG P99", "OLDEST", "QUEUE", "DEAD")}
