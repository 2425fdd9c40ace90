"""Queries to running nodes and workers, for `kvctl top` and `kvctl doctor --url`. Errors are returned, not raised."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from typing import Any, Final, Self, TypeVar

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from kvcore.client import AsyncClient, Health, Plugins, QueueStats, Retries, Setting
from kvcore.errors import KvcoreError, RequestError, UnavailableError

__all__ = ("Samples", "Snapshot", "answer_of", "metrics_of", "once", "take_snapshots")

T = TypeVar("T")
Series = tuple[str, tuple[tuple[str, str], ...]]
"""The name and the labels of a series."""

_ANSWER_S: Final = 8.0
"""The slowest query is the lag, which a node measures for up to 5 seconds."""
_COMPLETE_S: Final = 10.0
"""The time limit for a complete answer, in case one arrives very slowly or never ends."""
_MAX_AHEAD_S: Final = 60.0
"""The default of clock.max_ahead_s."""
_MONITORING: Final = ("getHealth", "getLiveness", "getMetrics", "getReadiness")


class Samples:
    """The metrics of a node, without those of requests for health and metrics."""

    def __init__(self, series: dict[Series, float]) -> None:
        self.series = series

    @classmethod
    def parsed(cls, text: str) -> Self:
        """Return the metrics in a text.

        Raises:
            ValueError: the text is not in the format of Prometheus.
        """
        return cls(
            {
                (sample.name, tuple(sample.labels.items())): sample.value
                for family in text_string_to_metric_families(text)
                for sample in family.samples
                if math.isfinite(sample.value) and sample.labels.get("operation") not in _MONITORING
            }
        )

    def since(self, before: Samples) -> Samples:
        """Return how much each series has grown. One that is smaller than before was reset by a restart."""
        grown = {}
        for series, value in self.series.items():
            earlier = before.series.get(series, 0.0)
            grown[series] = value - earlier if value >= earlier else value
        return Samples(grown)

    def each(self, name: str) -> Iterator[tuple[Mapping[str, str], float]]:
        """Yield the labels and the value of each series of a metric."""
        return ((dict(labels), value) for (series, labels), value in self.series.items() if series == name)

    def total(self, name: str, *results: str) -> float | None:
        """Return the sum of all series, or of those whose label `result` is one of these."""
        values = [value for labels, value in self.each(name) if not results or labels.get("result") in results]
        return sum(values) if values else None

    def quantile(self, name: str, share: float) -> float | None:
        """Return a quantile of a histogram, as histogram_quantile of PromQL does."""
        buckets: dict[float, float] = defaultdict(float)
        for labels, value in self.each(f"{name}_bucket"):
            buckets[float(labels["le"])] += value
        rank = share * buckets[math.inf]
        below_s = below = 0.0
        for bound_s, count in sorted(buckets.items()):
            if count and count >= rank:
                return (
                    below_s if math.isinf(bound_s) else below_s + (bound_s - below_s) * (rank - below) / (count - below)
                )
            below_s, below = bound_s, count
        return None

    def open_breakers(self) -> set[str]:
        """Return the tiers whose circuit breaker is open."""
        return {labels["tier"] for labels, value in self.each("kvcore_breaker_open") if value}


def once(timeout_s: float) -> Retries:
    """Return the settings of a client that asks only once."""
    return Retries(tries=1, try_timeout_s=timeout_s, deadline_s=timeout_s)


async def answer_of(answer: Awaitable[T]) -> T | KvcoreError:
    """Return an answer, or the error instead of it."""
    try:
        async with asyncio.timeout(_COMPLETE_S):
            return await answer
    except TimeoutError:
        return UnavailableError(f"the answer was not complete after {_COMPLETE_S:g} s")
    except KvcoreError as error:
        return error


async def metrics_of(client: AsyncClient) -> Samples | KvcoreError:
    """Return the metrics of a node, or an error."""
    text = await answer_of(client.metrics())
    try:
        return Samples.parsed(text) if isinstance(text, str) else text
    except ValueError as error:
        return RequestError(f"/metrics is not in the format of Prometheus: {error}")


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """All answers of a node or worker."""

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
        return float(self.value_of("clock.max_ahead_s") or _MAX_AHEAD_S)

    def value_of(self, setting: str) -> Any:
        """Return the value of a setting, or None if it is not known."""
        if isinstance(self.settings, KvcoreError):
            return None
        return next((one.value for one in self.settings if one.setting == setting), None)


async def take_snapshots(urls: Sequence[str], token: str | None) -> list[Snapshot]:
    """Ask nodes and workers, all at the same time.

    Raises:
        RequestError: a URL or the token is not valid.
    """
    return await asyncio.gather(*(_snapshot(url, token) for url in dict.fromkeys(urls)))


async def _snapshot(url: str, token: str | None) -> Snapshot:
    async with AsyncClient(url, token=token, retries=once(_ANSWER_S)) as client:
        health, metrics, settings, plugins, queue, lag_s = await asyncio.gather(
            answer_of(client.health()),
            metrics_of(client),
            answer_of(client.admin.config()),
            answer_of(client.admin.plugins()),
            answer_of(client.admin.queue()),
            answer_of(client.admin.lag()),
        )
    return Snapshot(
        url=url,
        health=health,
        metrics=metrics,
        settings=settings,
        plugins=plugins,
        queue=queue,
        lag_s=lag_s,
    )
