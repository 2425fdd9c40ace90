"""The whole cluster as one node sees it: the reports of all processes, and the servers of each tier.

The view calls backends only while clients ask for it, and all their requests share these calls.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind
from kvcore.backends.identity import STORE_UNKNOWN
from kvcore.backends.queue import QueueStats
from kvcore.backends.reports import SavedReport
from kvcore.backends.status import ServerState
from kvcore.errors import UnavailableError
from kvcore.node.cluster.causes import describe_cluster_impact, find_cluster_problems
from kvcore.node.cluster.report import REQUEST_KINDS, Report, add_up
from kvcore.node.cluster.reporter import FORGET_AFTER_S, GONE_AFTER_S, Reporter, background_call
from kvcore.node.metrics.families import CACHE_HITS
from kvcore.node.tiers.shared_call import SharedCall
from kvcore.node.tiers.tier import Tier
from kvcore.system.secret import redact
from kvcore.wire.cluster import (
    MAX_BUSIEST_TOKENS,
    Cluster,
    ClusterMetrics,
    ClusterProcess,
    ClusterServer,
    ClusterTier,
    ProcessMetrics,
    TokenTraffic,
    quantile,
)
from kvcore.wire.decoding import json_decoder
from kvcore.wire.health import Health

_INTERVAL_S: Final = 1.0
_SERVER_INTERVALS_S: Final[dict[Kind, float]] = {"cache": _INTERVAL_S, "queue": 5.0, "store": 5.0}
"""How often the servers are asked. Brokers and databases are asked less often, because that needs new connections."""
_SERVERS_TIMEOUT_S: Final = 30.0
"""This is only a last resort, because a backend gives up on each server after its own connect timeout."""
_RESULT_INTERVAL_S: Final = 0.25
"""How often the reports are added up. That takes time in proportion to their number."""
_NOT_RUNNING: Final = ("stopped", "gone", "unknown")


class _Process(NamedTuple):
    """The newest report of a process, its age, and the status that follows from both."""

    report: Report
    age_s: float
    status: str


class ClusterView:
    """Builds the cluster view for one node, from the node's own reporter and tiers."""

    def __init__(self, reporter: Reporter, tiers: Mapping[Kind, Tier[Any]]) -> None:
        self._reporter = reporter
        self._tiers = tiers
        self._reports: dict[Kind, SharedCall[Sequence[SavedReport]]] = {
            kind: SharedCall(background_call(tier, "reports", tier.backend.reports))
            for kind, tier in reporter.report_tiers.items()
        }
        self._servers: dict[Kind, SharedCall[Sequence[ServerState]]] = {
            kind: SharedCall(background_call(tier, "servers", tier.backend.servers, _SERVERS_TIMEOUT_S))
            for kind, tier in tiers.items()
            if Capability.STATUS in tier.backend.capabilities
        }

        self._queue_stats: SharedCall[QueueStats] | None = None
        queue = tiers.get("queue")
        if queue is not None:
            self._queue_stats = SharedCall(background_call(queue, "stats", queue.backend.stats))

        self._versions: dict[tuple[Kind, str], str] = {}  # the last known ones, to show while a server is down
        self._metrics = SharedCall(self._read_metrics)
        self._cluster = SharedCall(self._read_cluster)

    async def metrics(self) -> ClusterMetrics:
        """Return the sums of all running processes."""
        return await self._metrics.recent(_RESULT_INTERVAL_S)

    async def read(self) -> Cluster:
        """Return all processes and servers. It takes at most about three seconds, also while servers hang."""
        return await self._cluster.recent(_RESULT_INTERVAL_S)

    async def aclose(self) -> None:
        """Cancel the calls in progress."""
        for call in (self._metrics, self._cluster, *self._reports.values(), *self._servers.values(), self._queue_stats):
            if call is not None:
                await call.aclose()

    async def _read_metrics(self) -> ClusterMetrics:
        return _add_up(*await self._read_processes())

    async def _read_cluster(self) -> Cluster:
        """Collect the state of all processes and servers, and derive the cluster's problems and status from it."""
        health, (processes, why_incomplete), queue_stats, servers_by_tier = await asyncio.gather(
            self._reporter.health.latest(_INTERVAL_S),
            self._read_processes(checks_health=True),
            self._read_queue_stats(),
            asyncio.gather(*map(self._read_servers, self._tiers)),
        )
        tiers: dict[str, ClusterTier] = {
            kind: self._describe_tier(kind, health, states)
            for kind, states in zip(self._tiers, servers_by_tier, strict=True)
        }

        reports = [msgspec.structs.replace(report, status=status) for report, _, status in processes]
        has_no_consumer = queue_stats is not None and queue_stats.consumers.get("writes") == 0
        has_no_consumer = has_no_consumer and tiers["queue"].status != "down"
        problems = find_cluster_problems(reports, tiers, has_no_consumer=has_no_consumer)
        if why_incomplete and self._reports and not problems:  # backends that cannot keep reports are not a fault
            problems.append(why_incomplete)

        can_write = any(
            report.role == "node" and report.status not in ("unhealthy", "starting", *_NOT_RUNNING)
            for report in reports
        )
        cluster_status = "degraded" if problems else "healthy"
        if not can_write:
            cluster_status = "unhealthy"

        impact = ""
        if isinstance(health, Health):
            impact = describe_cluster_impact(health, reports, tiers, has_no_consumer=has_no_consumer)

        return Cluster(
            status=cluster_status,
            problems=problems,
            impact=impact,
            node=self._reporter.process_id,
            metrics=_add_up(processes, why_incomplete),
            queue_waiting=None if queue_stats is None else queue_stats.waiting.get("writes"),
            processes=list(map(_describe_process, processes)),
            tiers=tiers,
            tokens=_find_busiest_tokens(processes),
        )

    async def _read_processes(self, *, checks_health: bool = False) -> tuple[list[_Process], str]:
        """Return all processes, and why some may be missing."""
        own_report, results = await asyncio.gather(
            self._reporter.report(checks_health=checks_health),
            asyncio.gather(*(call.latest(_INTERVAL_S) for call in self._reports.values())),
        )
        # Here the results only show which tiers respond. `_decode_reports` uses each tier's last successful read.
        readable_tiers = [
            kind
            for kind, result in zip(self._reports, results, strict=True)
            if not isinstance(result, UnavailableError)
        ]

        # A missing report proves that a process is gone only if the tier has been taking reports all along.
        silent_status = "gone" if any(map(self._reporter.is_reliable, readable_tiers)) else "unknown"
        # The last report of each process wins: it has the highest uptime and, among equals, the lowest age.
        newest: dict[str, _Process] = {}
        for report, age_s in sorted(self._decode_reports(), key=lambda pair: (pair[0].uptime_s, -pair[1])):
            is_silent = (age_s > GONE_AFTER_S or not readable_tiers) and report.status != "stopped"
            newest[report.id] = _Process(report, age_s, silent_status if is_silent else report.status)
        newest[own_report.id] = _Process(own_report, 0.0, own_report.status)

        why_incomplete = ""
        if self._reports and not readable_tiers:
            why_incomplete = "the reports of other nodes and workers cannot be read now, so the figures may lack them"
        elif not self._reports and Capability.SHARED in self._tiers["store"].backend.capabilities:
            why_incomplete = (
                "other nodes and workers are not shown: neither the store nor the cache has the capability `reports`"
            )
        return _without_replaced(list(newest.values())), why_incomplete

    def _decode_reports(self) -> Iterator[tuple[Report, float]]:
        """Yield the reports that were last read from each tier, with their present ages in seconds."""
        now_s = asyncio.get_running_loop().time()
        for call in self._reports.values():
            for saved in call.last or ():
                age_s = max(0, saved.age_ms) / 1000 + now_s - call.last_at
                if age_s < FORGET_AFTER_S:
                    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):  # damaged, or in another format
                        yield json_decoder(Report).decode(saved.data), age_s

    async def _read_queue_stats(self) -> QueueStats | None:
        stats = None if self._queue_stats is None else await self._queue_stats.latest(_INTERVAL_S)
        return None if isinstance(stats, UnavailableError) else stats

    async def _read_servers(self, kind: Kind) -> Sequence[ServerState]:
        call = self._servers.get(kind)
        if call is None:
            return ()

        result = await call.latest(_SERVER_INTERVALS_S[kind])
        if isinstance(result, UnavailableError):
            return [msgspec.structs.replace(state, status="down", detail=str(result)) for state in call.last or ()]
        return result

    def _describe_tier(
        self, kind: Kind, health: Health | UnavailableError, states: Sequence[ServerState]
    ) -> ClusterTier:
        """Combine this node's health check of a tier with the states of the tier's servers."""
        tier = self._tiers[kind]
        status, version, detail = "degraded", "", STORE_UNKNOWN  # the health leaves out a tier that was not tried
        if isinstance(health, UnavailableError):  # one of the tiers hangs
            detail = f"the health check of this node got {health}"
        elif kind in health.components:
            component = health.components[kind]
            status = component.status
            version = component.server
            has_failed = status == "down" or component.reads_only
            detail = component.detail if has_failed else "; ".join(component.warnings)

        servers = [
            ClusterServer(
                address=state.address,
                role=state.role,
                version=state.version or self._versions.get((kind, state.address), ""),
                status=state.status,
                detail=redact(state.detail),
            )
            for state in states
        ]
        # Remember the versions, so that a server still shows its version while it is down.
        self._versions |= {(kind, server.address): server.version for server in servers}

        # If the backend lists no servers, show the tier itself as its only server.
        if not servers:
            role = "server" if Capability.SHARED in tier.backend.capabilities else "embedded"
            servers = [ClusterServer(address="", role=role, version=version, status=status, detail="")]
        if status == "up" and (detail or any(server.status != "up" for server in servers)):
            status = "degraded"
        return ClusterTier(backend=tier.settings.backend, status=status, detail=detail, servers=servers)


def _without_replaced(processes: Sequence[_Process]) -> list[_Process]:
    """Sort the processes. Leave out each process that has ended if a later process has taken its address."""

    def get_place(process: _Process) -> tuple[str, str, str]:
        return process.report.role, process.report.address, process.report.host

    def get_start_age_s(process: _Process) -> float:
        return process.age_s + process.report.uptime_s

    # The oldest start comes first, so each place ends up with the process that has started last.
    last_started = {get_place(process): process for process in sorted(processes, key=get_start_age_s, reverse=True)}

    shown = []
    for process in sorted(processes, key=lambda process: (get_place(process), process.report.id)):
        last = last_started[get_place(process)]
        # A process that has reported since `last` started was not replaced, but shares the address.
        runs_beside_last = process.status != "stopped" and process.age_s < get_start_age_s(last)
        if process is last or runs_beside_last:
            shown.append(process)
    return shown


def _add_up(processes: Sequence[_Process], gap: str) -> ClusterMetrics:
    """Return the combined metrics of the running processes. `gap` says why some may be missing, or is empty."""
    reports = [report for report, _, status in processes if status not in _NOT_RUNNING]

    def add_rates(get_counts: Callable[[ProcessMetrics], Mapping[str, int]]) -> dict[str, float]:
        return add_up(
            {name: report.metrics.per_second(count) for name, count in get_counts(report.metrics).items()}
            for report in reports
        )

    requests = add_rates(lambda metrics: metrics.requests)
    reads = add_rates(lambda metrics: metrics.cache_reads)
    read_count = sum(reads.values())
    latency = add_rates(lambda metrics: metrics.latency)
    lag_s = quantile(add_rates(lambda metrics: metrics.lag), 0.99)
    # The percentile covers only stored writes, so also consider the writes that a worker still holds.
    lags = [lag_s, *(report.metrics.oldest_write_s for report in reports)]

    return ClusterMetrics(
        nodes=sum(report.role == "node" for report in reports),
        workers=sum(report.role == "worker" for report in reports),
        requests_per_s={kind: round(requests.get(kind, 0.0), 3) for kind in REQUEST_KINDS},
        errors_per_s={status: round(rate, 3) for status, rate in add_rates(lambda metrics: metrics.errors).items()},
        latency_p50_s=quantile(latency, 0.5),
        latency_p99_s=quantile(latency, 0.99),
        hit_ratio=round(sum(reads.get(result, 0) for result in CACHE_HITS) / read_count, 4) if read_count else None,
        queue_lag_s=max(filter(None, lags), default=None),
        cache_staleness_s=max(
            (report.cache_staleness_s for report in reports if report.cache_staleness_s is not None), default=None
        ),
        connections=sum(report.metrics.connections for report in reports if report.role == "node"),
        memory_bytes=sum(report.metrics.memory_bytes or 0 for report in reports) or None,
        detail=gap,
    )


def _find_busiest_tokens(processes: Sequence[_Process]) -> list[TokenTraffic]:
    """Add up the busiest tokens of each running process, and return the busiest of all."""
    requests: defaultdict[str, float] = defaultdict(float)
    refusals: defaultdict[str, float] = defaultdict(float)
    for report, _, status in processes:
        if status not in _NOT_RUNNING:
            for name, counts in report.tokens.items():
                requests[name] += report.metrics.per_second(counts.requests)
                refusals[name] += report.metrics.per_second(counts.refusals)

    names = sorted(requests, key=lambda name: (-requests[name], name))
    return [
        TokenTraffic(name=name, requests_per_s=round(requests[name], 3), refusals_per_s=round(refusals[name], 3))
        for name in names[:MAX_BUSIEST_TOKENS]
    ]


def _describe_process(process: _Process) -> ClusterProcess:
    """Return a process as the API shows it. A process that is not running gets no figures, which would be outdated."""
    report, age_s, status = process
    is_running = status not in _NOT_RUNNING
    metrics = report.metrics
    silence = "" if status == "stopped" else f"no report for {age_s:.0f} s"

    return ClusterProcess(
        id=report.id,
        role=report.role,
        host=report.host,
        address=report.address,
        scheme=report.scheme,
        version=report.version,
        status=status,
        detail=redact(report.detail) if is_running else silence,
        age_s=round(age_s, 1),
        uptime_s=round(report.uptime_s, 1),
        requests_per_s=round(metrics.per_second(sum(metrics.requests.values())), 3) if is_running else None,
        applied_per_s=round(metrics.per_second(sum(metrics.lag.values())), 3) if is_running else None,
        memory_bytes=metrics.memory_bytes if is_running else None,
        metrics=metrics if is_running else None,
        store_wrappers=report.store_wrappers,
    )
