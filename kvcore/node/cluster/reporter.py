"""Saves the reports of this process in the store and in the cache, so that either may be down."""

import asyncio
import logging
import math
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from kvcore import __version__
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind, require
from kvcore.backends.reports import Reports
from kvcore.backends.wrapper import iter_wrappers
from kvcore.errors import UnavailableError
from kvcore.node.auth.usage import TokenUsage
from kvcore.node.cluster.causes import find_faults
from kvcore.node.cluster.report import Report, read_metrics
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.circuit_breaker import BreakerState
from kvcore.node.tiers.shared_call import SharedCall
from kvcore.node.tiers.tier import Tier
from kvcore.wire.cluster import ProcessMetrics
from kvcore.wire.health import Health

logger = logging.getLogger(__name__)

GONE_AFTER_S: Final = 10.0
"""A process whose last report is older than this counts as gone."""
FORGET_AFTER_S: Final = 300.0
"""A process whose last report is older than this is no longer shown."""
_INTERVAL_S: Final = 2.0
_WINDOW_SAMPLES: Final = 6
"""The samples of the metrics that are kept. A report counts from the oldest, so it covers about ten seconds."""
_HEALTH_INTERVAL_S: Final = 15.0
"""A health check writes to the store and the queue, so it is rare while nothing points to a problem."""
_PURGE_INTERVAL_S: Final = 60.0
_CALL_TIMEOUT_S: Final = 4.0
"""Well below `GONE_AFTER_S`: if one server of a tier hangs, the next report must reach another server in time."""
_LAST_REPORT_TIMEOUT_S: Final = 0.5
_ALL_INTERFACES: Final = ("0.0.0.0", "::", "")  # noqa: S104 - only compared


def background_call(
    tier: Tier[Any], operation: str, call: Callable[[], Awaitable[Any]], timeout_s: float = _CALL_TIMEOUT_S
) -> Callable[[], Awaitable[Any]]:
    """Return `call` with a deadline, and without the circuit breaker.

    The returned function raises `UnavailableError` if the backend fails or is too slow.
    """
    return tier.without_breaker().guarded(operation, call, deadline_s=timeout_s)


class Reporter:
    """Builds and saves the reports of this process.

    Args:
        process_id: The tag of the process.
        role: "node" or "worker".
        tiers: All tiers. Reports go to the tiers with the capability REPORTS, which `report_tiers` lists.
        metrics: The source of the rates.
        token_usage: The source of the rates of each token.
        check_health: Pings all tiers.
        get_phase: Returns "starting", "ready" or "draining".
        has_worker: Whether the process is a worker, or a node that runs one.
        lacks_memory: Returns True while the memory budget is exhausted.
        list_dependencies: Returns the names of the store's dependencies that the process uses.
    """

    def __init__(
        self,
        process_id: str,
        role: str,
        *,
        tiers: Mapping[Kind, Tier[Any]],
        metrics: Metrics,
        token_usage: TokenUsage,
        check_health: Callable[[], Awaitable[Health]],
        get_phase: Callable[[], str],
        has_worker: bool = False,
        lacks_memory: Callable[[], bool] = lambda: False,
        list_dependencies: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.process_id = process_id
        self.health = SharedCall(check_health)
        self.report_tiers = {
            kind: tier for kind, tier in tiers.items() if Capability.REPORTS in tier.backend.capabilities
        }
        self._role = role
        self._tiers = tiers
        self._metrics = metrics
        self._token_usage = token_usage
        self._get_phase = get_phase
        self._has_worker = has_worker
        self._lacks_memory = lacks_memory
        self._list_dependencies = list_dependencies

        self._host = self.address = socket.gethostname()
        self._scheme = "http"
        self._now_s = asyncio.get_running_loop().time
        self._started_at = self._now_s()
        self._samples = deque([self._read_metrics()], _WINDOW_SAMPLES)
        self._saving_since = dict.fromkeys(self.report_tiers, -math.inf)  # infinity while saving fails

    def set_address(self, host: str, port: int, scheme: str = "http") -> None:
        """Set where the process listens."""
        self._scheme = scheme
        host = self._host if host in _ALL_INTERFACES else host
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def is_reliable(self, kind: Kind) -> bool:
        """Return True if a tier has taken reports for so long that every running process has a recent one there."""
        return self._now_s() - self._saving_since[kind] > GONE_AFTER_S

    def _read_metrics(self) -> ProcessMetrics:
        """Return the counts since the start of this process, and its present state."""
        # The breaker of a tier that was not tried yet opens too, but says nothing about the servers of that tier.
        tried = self.health.last.components if self.health.last else self._tiers
        open_breakers = (
            kind
            for kind, tier in self._tiers.items()
            if kind in tried and tier.breaker_state is not BreakerState.CLOSED
        )
        return read_metrics(self._metrics, self._now_s() - self._started_at, open_breakers)

    async def report(self, *, checks_health: bool = False) -> Report:
        """Return the present state of this process. With `checks_health`, use no check that is older than a second."""
        is_due = checks_health or self._suspects_problem()
        health = await self.health.latest(_INTERVAL_S / 2 if is_due else _HEALTH_INTERVAL_S)

        phase = self._get_phase()
        if phase != "ready":
            return self._build_report(phase, health=health if isinstance(health, Health) else None)
        if isinstance(health, UnavailableError):
            return self._build_report("degraded", f"its health check got {health}")
        return self._build_report(health.status, _describe_problems(health), health)

    async def run(self) -> None:
        """Sample the metrics and save reports, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for tier in self.report_tiers.values():
                group.create_task(self._save_periodically(tier))
            while True:
                await asyncio.sleep(_INTERVAL_S)
                self._samples.append(self._read_metrics())
                self._token_usage.begin_interval(keep=_WINDOW_SAMPLES - 1)

    async def aclose(self) -> None:
        """Report that this process has stopped, after `run` was cancelled."""
        await self.health.aclose()
        report = self._build_report("stopped")
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_REPORT_TIMEOUT_S):
                await asyncio.gather(
                    *(self._save(tier, report) for tier in self.report_tiers.values()), return_exceptions=True
                )

    async def _save_periodically(self, tier: Tier[Any]) -> None:
        """Save a report in one tier at every interval, and sometimes purge old reports, until cancelled."""
        backend: Reports = require(tier.backend, Capability.REPORTS)
        purge = background_call(tier, "purge_reports", lambda: backend.purge_reports(int(FORGET_AFTER_S * 1000)))
        purged_at = -math.inf

        while True:
            try:
                await self._save(tier, await self.report())
                if self._now_s() - purged_at > _PURGE_INTERVAL_S:
                    await purge()
                    purged_at = self._now_s()
            except UnavailableError as error:
                # `_saving_since` is when the present run of successful saves began, or infinity while saving fails. So
                # only the first failure is logged, and `min` below keeps the time of the first success.
                if self._saving_since[tier.kind] != math.inf:
                    logger.warning("could not save the report for the cluster view in %s: %s", tier.name, error)
                self._saving_since[tier.kind] = math.inf
            else:
                self._saving_since[tier.kind] = min(self._saving_since[tier.kind], self._now_s())

            await asyncio.sleep(_INTERVAL_S)

    async def _save(self, tier: Tier[Any], report: Report) -> None:
        backend: Reports = require(tier.backend, Capability.REPORTS)
        data = msgspec.json.encode(report)
        await background_call(tier, "save_report", lambda: backend.save_report(self.process_id, data))()

    def _suspects_problem(self) -> bool:
        """Return True if this process or a tier may be failing or recovering. This calls no backend."""
        last = self.health.last
        components = last.components.values() if last else ()
        return (
            math.inf in self._saving_since.values()
            or bool(last and last.detail)
            or self._lacks_memory()
            or any(component.status != "up" or component.breaker != BreakerState.CLOSED for component in components)
            or any(tier.breaker_state is not BreakerState.CLOSED for tier in self._tiers.values())
            or self._metrics.tiers.has_disconnected_backend()
        )

    def _build_report(self, status: str, detail: str = "", health: Health | None = None) -> Report:
        """Return a report with this status. Its counts cover the time since the oldest sample of the metrics."""
        recent = self._read_metrics().since(self._samples[0])
        serves_cache = self._role == "node" and "cache" in self._tiers
        return Report(
            id=self.process_id,
            role=self._role,
            host=self._host,
            address=self.address,
            scheme=self._scheme,
            version=__version__,
            status=status,
            detail=detail,
            problems=() if health is None else health.problems,
            faults=None if health is None else find_faults(health),
            uptime_s=self._now_s() - self._started_at,
            # Just after the start, a few events would make a very high rate.
            metrics=msgspec.structs.replace(recent, duration_s=max(_INTERVAL_S, recent.duration_s)),
            cache_staleness_s=round(self._metrics.invalidation.lag.value, 3) if serves_cache else None,
            tokens=self._token_usage.busiest(),
            has_queue="queue" in self._tiers,
            has_worker=self._has_worker,
            dependencies=tuple(self._list_dependencies()),
            store_wrappers={
                wrapper.name: wrapper.describe() for wrapper in iter_wrappers(self._tiers["store"].backend)
            },
        )


def _describe_problems(health: Health) -> str:
    """Return what is wrong with a process in a few words. Its `/health` has the details."""
    problems = []
    for kind, component in health.components.items():
        if component.status != "up":
            problems.append(f"cannot use the {kind}")
        elif component.breaker != BreakerState.CLOSED:
            problems.append(f"the circuit breaker of the {kind} is {component.breaker}")
        elif component.warnings:
            problems.append(f"the {kind} has warnings")
    return "; ".join(problems) or health.detail
