"""Queries to running nodes and workers, for `kvctl top` and `kvctl doctor --url`. Errors are returned, not raised."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from typing import Any, Final, Self, TypeVar

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from kvcore.cli._connection import format_error
from kvcore.client import AsyncClient, Health, Plugins, QueueStats, Retries, Setting
from kvcore.errors import KvcoreError, RequestError, UnauthenticatedError, UnavailableError

__all__ = ("NodeSnapshot", "Samples", "fetch_metrics", "no_retries", "result_or_error", "take_snapshots")

T = TypeVar("T")
Series = tuple[str, tuple[tuple[str, str], ...]]
"""The name and the labels of a series."""

_REQUEST_TIMEOUT_S: Final = 8.0
"""The slowest query is the lag, which a node measures for up to 5 seconds."""
_TOTAL_TIMEOUT_S: Final = 10.0
"""The timeout for a complete response, in case one arrives very slowly or never ends."""
_MAX_AHEAD_S: Final = 60.0
"""The default of clock.max_ahead_s."""
_MONITORING_OPERATIONS: Final = ("getHealth", "getLiveness", "getMetrics", "getReadiness")


class Samples:
    """The metrics of a node, without those of requests for health and metrics."""

    def __init__(self, series: dict[Series, float]) -> None:
        self.series = series

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse metrics in the Prometheus text format.

        Raises:
            ValueError: the text is not in the format of Prometheus.
        """
        return cls(
            {
                (sample.name, tuple(sample.labels.items())): sample.value
                for family in text_string_to_metric_families(text)
                for sample in family.samples
                if math.isfinite(sample.value) and sample.labels.get("operation") not in _MONITORING_OPERATIONS
            }
        )

    def since(self, before: Samples) -> Samples:
        """Return how much each series has grown. One that is smaller than before was reset by a restart."""
        deltas = {}
        for series, value in self.series.items():
            earlier = before.series.get(series, 0.0)
            deltas[series] = value - earlier if value >= earlier else value
        return Samples(deltas)

    def select(self, name: str) -> Iterator[tuple[Mapping[str, str], float]]:
        """Yield the labels and the value of each series of a metric."""
        return ((dict(labels), value) for (series, labels), value in self.series.items() if series == name)

    def total(self, name: str, *results: str) -> float | None:
        """Return the sum of all series, or of those whose label `result` is one of these."""
        values = [value for labels, value in self.select(name) if not results or labels.get("result") in results]
        return sum(values) if values else None

    def quantile(self, name: str, fraction: float) -> float | None:
        """Return a quantile of a histogram, as histogram_quantile of PromQL does."""
        buckets: dict[float, float] = defaultdict(float)
        for labels, value in self.select(f"{name}_bucket"):
            buckets[float(labels["le"])] += value
        rank = fraction * buckets[math.inf]
        lower_bound_s = lower_count = 0.0
        for bound_s, count in sorted(buckets.items()):
            if count and count >= rank:
                return (
                    lower_bound_s
                    if math.isinf(bound_s)
                    else lower_bound_s + (bound_s - lower_bound_s) * (rank - lower_count) / (count - lower_count)
                )
            lower_bound_s, lower_count = bound_s, count
        return None

    def open_breakers(self) -> set[str]:
        """Return the tiers whose circuit breaker is open."""
        return {labels["tier"] for labels, value in self.select("kvcore_breaker_open") if value}


def no_retries(timeout_s: float) -> Retries:
    """Return the settings of a client that never retries."""
    return Retries(tries=1, try_timeout_s=timeout_s, deadline_s=timeout_s)


async def result_or_error(call: Awaitable[T]) -> T | KvcoreError:
    """Return the result of a call, or its error."""
    try:
        async with asyncio.timeout(_TOTAL_TIMEOUT_S):
            return await call
    except TimeoutError:
        return UnavailableError(f"the response was not complete after {_TOTAL_TIMEOUT_S:g} s")
    except UnauthenticatedError as error:
        return error.with_message(format_error(error))
    except KvcoreError as error:
        return error


async def fetch_metrics(client: AsyncClient) -> Samples | KvcoreError:
    """Return the metrics of a node, or an error."""
    text = await result_or_error(client.metrics())
    try:
        return Samples.parse(text) if isinstance(text, str) else text
    except ValueError as error:
        return RequestError(f"/metrics is not in the format of Prometheus: {error}")


class NodeSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """All responses of a node or worker."""

    url: str
    health: Health | KvcoreError
    metrics: Samples | KvcoreError
    settings: list[Setting] | KvcoreError
    plugins: Plugins | KvcoreError
    queue: QueueStats | KvcoreError
    lag_s: float | KvcoreError

    @property
    def is_worker(self) -> bool:
        """Whether it is a worker. Only nodes have limits for keys and values."""
        return isinstance(self.health, Health) and self.health.limits is None

    @property
    def max_ahead_s(self) -> float:
        """How far versions may be ahead of its clock."""
        return float(self.get_setting("clock.max_ahead_s") or _MAX_AHEAD_S)

    def get_setting(self, setting: str) -> Any:
        """Return the value of a setting, or None if it is not known."""
        if isinstance(self.settings, KvcoreError):
            return None
        return next((entry.value for entry in self.settings if entry.setting == setting), None)


async def take_snapshots(urls: Sequence[str], token: str | None) -> list[NodeSnapshot]:
    """ClientCall nodes and workers, all at the same time.

    Raises:
        RequestError: a URL or the token is not valid.
    """
    return await asyncio.gather(*(_take_snapshot(url, token) for url in dict.fromkeys(urls)))


async def _take_snapshot(url: str, token: str | None) -> NodeSnapshot:
    async with AsyncClient(url, token=token, retries=no_retries(_REQUEST_TIMEOUT_S)) as client:
        health, metrics, settings, plugins, queue, lag_s = await asyncio.gather(
            result_or_error(client.health()),
            fetch_metrics(client),
            result_or_error(client.admin.config()),
            result_or_error(client.admin.plugins()),
            result_or_error(client.admin.queue()),
            result_or_error(client.admin.lag()),
        )
    return NodeSnapshot(
        url=url,
        health=health,
        metrics=metrics,
        settings=settings,
        plugins=plugins,
        queue=queue,
        lag_s=lag_s,
    )
