"""The command `top`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal
from urllib.parse import urlsplit

import msgspec
import typer

from kvcore.cli._connection import TokenFile, token_of
from kvcore.cli._output import AsJson, ExitCode, note, show, table
from kvcore.environment import LOCAL_URL, URL_VARIABLE
from kvcore.errors import KvcoreError, UnavailableError

if TYPE_CHECKING:
    from kvcore.cli._snapshots import Samples
    from kvcore.client import Health

__all__ = ("Figures", "figures_of", "top")


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """What a node or worker did during the measurement. None: not known, or it does not apply.

    `status` is "unreachable" without an answer, and "refused" if the node does not show its health. `writes_per_s` are
    writes that a node has accepted, or that a worker has applied. `hit_ratio` is 0 to 1, and `cpu` is in cores.
    """

    url: str
    kind: Literal["node", "worker"] | None = None
    status: str
    detail: str = ""
    version: str | None = None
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
        typer.Option("--url", metavar="URL", envvar=URL_VARIABLE, help="A node or worker. Can be repeated."),
    ] = [LOCAL_URL],  # noqa: B006 - typer copies it
    interval: Annotated[float, typer.Option(metavar="SECONDS", min=0.1, max=3600, help="How long to measure.")] = 2.0,
    _: Annotated[bool, typer.Option("--once", help="Print one measurement and exit. This is the default.")] = False,
    token_file: TokenFile = None,
    as_json: AsJson = False,
) -> None:
    """Measure what nodes and workers do: requests, latency, writes and queue. If one is unhealthy, the exit code is 1.

    HITS is the share of reads that the cache answered. LAG is the time from accepting a write to storing it, and OLDEST the
    age of the oldest write that a worker has not stored yet. QUEUE and DEAD count messages and dead letters. OPEN lists the
    tiers with an open circuit breaker. To watch charts, open the URL of a node in a browser.

    \b
    kvctl top
    kvctl top --url http://10.0.0.1:8000 --url http://10.0.0.2:8000 --url http://10.0.0.3:8001
    kvctl top --interval 10 --json | jq '.[].requests_per_s'
    """

    async def measure() -> list[Figures]:
        return await asyncio.gather(*(_measured(one, token_of(token_file), interval) for one in url))

    figures = asyncio.run(measure())
    rows = [tuple(_COLUMNS), *(tuple(text(one) for text in _COLUMNS.values()) for one in figures)]
    show(figures, table(rows), as_json=as_json)
    for one in figures:
        if one.detail:
            note(f"{one.url}: {one.status}: {one.detail}")
    if any(one.status not in ("healthy", "degraded") for one in figures):
        raise typer.Exit(ExitCode.FAILED)


async def _measured(url: str, token: str | None, interval_s: float) -> Figures:
    from kvcore.cli._snapshots import answer_of, metrics_of, once
    from kvcore.client import AsyncClient

    async with AsyncClient(url, token=token, retries=once(5.0)) as client:
        before, began_s = await metrics_of(client), time.monotonic()
        await asyncio.sleep(interval_s)  # the time that is measured
        now, seconds = await metrics_of(client), time.monotonic() - began_s
        return figures_of(url, await answer_of(client.health()), before, now, seconds)


def figures_of(
    url: str, health: Health | KvcoreError, before: Samples | KvcoreError, now: Samples | KvcoreError, seconds: float
) -> Figures:
    """Return the figures of a node from its health, and its metrics before and after some seconds."""
    if isinstance(health, KvcoreError):
        status = "unreachable" if isinstance(health, UnavailableError) else "refused"
        return Figures(url=url, status=status, detail=str(health))
    problems = [f"{tier} {one.detail}" for tier, one in health.components.items() if one.status != "up"]
    figures: dict[str, Any] = {}
    if isinstance(now, KvcoreError) or isinstance(before, KvcoreError):
        problems.append(f"no metrics: {now if isinstance(now, KvcoreError) else before}")
    else:
        figures = _rates(now.since(before), seconds) | {
            "lag_oldest_s": now.total("kvcore_lag_oldest_seconds"),
            "queue_depth": _whole(now.total("kvcore_queue_messages")),
            "dead_letters": _whole(now.total("kvcore_queue_dead_letters")),
            "breakers_open": sorted(now.open_breakers()),
            "connections": _whole(now.total("kvcore_http_connections")),
            "memory_bytes": _whole(now.total("process_resident_memory_bytes")),
        }
    return Figures(
        url=url,
        kind="node" if health.limits else "worker",
        status=health.status,
        detail="; ".join(problems),
        version=health.version,
        **figures,
    )


def _whole(number: float | None) -> int | None:
    return None if number is None else int(number)


def _rates(grown: Samples, seconds: float) -> dict[str, float | None]:
    def rate(name: str) -> float | None:
        count = grown.total(name)
        return None if count is None else count / seconds

    requests = "kvcore_http_request_duration_seconds"
    reads = grown.total("kvcore_cache_reads_total", "hit", "negative", "miss", "stale")
    hits = grown.total("kvcore_cache_reads_total", "hit", "negative") or 0.0
    accepted = rate("kvcore_writes_total")
    return {
        "requests_per_s": rate(f"{requests}_count"),
        "p50_s": grown.quantile(requests, 0.5),
        "p99_s": grown.quantile(requests, 0.99),
        "hit_ratio": hits / reads if reads else None,
        "writes_per_s": rate("kvcore_mutations_total") if accepted is None else accepted,
        "lag_p99_s": grown.quantile("kvcore_lag_seconds", 0.99),
        "cpu": rate("process_cpu_seconds_total"),
    }


def _shown(form: str, number: float | None, factor: float = 1) -> str:
    return "-" if number is None else form.format(number * factor)


_COLUMNS: Final[dict[str, Callable[[Figures], str]]] = {
    "NODE": lambda one: urlsplit(one.url).netloc,
    "STATUS": lambda one: one.status,
    "REQ/S": lambda one: _shown("{:,.1f}", one.requests_per_s),
    "P50": lambda one: _shown("{:,.1f}ms", one.p50_s, 1000),
    "P99": lambda one: _shown("{:,.1f}ms", one.p99_s, 1000),
    "CONN": lambda one: _shown("{:,.0f}", one.connections),
    "HITS": lambda one: _shown("{:.0%}", one.hit_ratio),
    "WRITES/S": lambda one: _shown("{:,.1f}", one.writes_per_s),
    "LAG P99": lambda one: _shown("{:,.1f}ms", one.lag_p99_s, 1000),
    "OLDEST": lambda one: _shown("{:,.1f}s", one.lag_oldest_s),
    "QUEUE": lambda one: _shown("{:,.0f}", one.queue_depth),
    "DEAD": lambda one: _shown("{:,.0f}", one.dead_letters),
    "OPEN": lambda one: ",".join(one.breakers_open) or "-",
    "MEMORY": lambda one: _shown("{:,.0f}MB", one.memory_bytes, 1e-6),
    "CPU": lambda one: _shown("{:.0%}", one.cpu),
}
