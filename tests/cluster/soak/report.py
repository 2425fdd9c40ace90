"""Evaluates a run, and describes it."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from math import nan
from typing import Final, NamedTuple

from tests.cluster.soak.growth import (
    EARLY,
    LAST,
    LEVEL,
    MB,
    PERIODS,
    Resource,
    format_resources,
    format_row,
    grows,
    period_medians,
    split_periods,
)
from tests.cluster.soak.load import Interval
from tests.cluster.soak.targets import STORE, Table

_HORIZON_CHANGES: Final = 1_000_000
_HORIZON_S: Final = 600
"""With the default settings, the store removes nothing until both have passed."""
_MAX_SLOWDOWN: Final = 1.25
_MAX_FAILED_SHARE: Final = 0.01
_MONTH_RATE_PER_S: Final = 1000
_MONTH_OPERATIONS: Final = 30 * 86_400 * _MONTH_RATE_PER_S


class Latency(NamedTuple):
    """In milliseconds. Both are NaN if no operation has ended."""

    median: float
    p99: float


def measure_latency(intervals: Sequence[Interval], operation: str | None = None) -> Latency:
    """Return the latency of one operation, or of the whole mix."""
    arrays = (values for i in intervals for name, values in i.latencies_s.items() if operation in (None, name))
    ordered = sorted(chain.from_iterable(arrays)) or [nan]
    return Latency(1000 * ordered[len(ordered) // 2], 1000 * ordered[len(ordered) * 99 // 100])


@dataclass
class Report:
    """What was measured on one topology.

    Attributes:
        samples: A value of each resource at the end of each interval.
        counts: See `Load`.
        errors: See `Load`.
        faults: Wrong results, and errors in the logs.
    """

    name: str
    seconds: float
    rate_per_s: float
    intervals: list[Interval] = field(default_factory=list)
    samples: dict[Resource, list[float]] = field(default_factory=dict)
    tables: list[Table] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    errors: Counter[tuple[str, str]] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)

    def find_problems(self) -> list[str]:
        """Return why the run has failed. It has passed if there is nothing."""
        return [*self.faults, *self._check_rate(), *self._check_latency(), *self._check_growth()]

    def format(self) -> str:
        """Return the table of the periods, the size of the store, and the counts."""
        periods, period_s = split_periods(self.intervals), self.seconds / PERIODS
        latencies = [measure_latency(period) for period in periods]
        lines = [
            format_row(f"{self.name}, until minute", [period_s * (n + 1) / 60 for n in range(PERIODS)]),
            format_row("operations per second", [sum(i.succeeded for i in p) / period_s for p in periods], 0),
            format_row("changes per second", [sum(i.changes for i in p) / period_s for p in periods], 0),
            format_row("failed or skipped", [sum(i.failed for i in p) for p in periods], 0),
            format_row("median, ms", [latency.median for latency in latencies]),
            format_row("p99, ms", [latency.p99 for latency in latencies]),
        ]
        names = sorted({name for interval in self.intervals for name in interval.latencies_s})
        lines += [format_row(f"  median of {n}", [measure_latency(p, n).median for p in periods]) for n in names]
        lines += [*format_resources(self.samples), "", *self._format_disk(), ""]
        lines.append("succeeded: " + ", ".join(f"{count:,} {name}" for name, count in self.counts.most_common()))
        errors = (f"{count:,} {name} ({cause})" for (name, cause), count in self.errors.most_common())
        return "\n".join([*lines, f"failed: {', '.join(errors) or 'none'}"])

    def _check_rate(self) -> Iterator[str]:
        last = split_periods(self.intervals)[LAST]
        for name, intervals in (("the run", self.intervals), ("the last period", last)):
            rate_per_s = sum(i.succeeded for i in intervals) / (self.seconds * len(intervals) / len(self.intervals))
            if rate_per_s < self.rate_per_s * (1 - _MAX_FAILED_SHARE):
                yield f"{name} achieved {rate_per_s:.0f} of {self.rate_per_s:.0f} operations per second"
        for (name, cause), count in self.errors.items():
            if count > max(1, self.counts[name] * _MAX_FAILED_SHARE):
                yield f"{name} failed {count} times ({cause}), and succeeded {self.counts[name]} times"

    def _check_latency(self) -> Iterator[str]:
        periods = split_periods(self.intervals)
        latencies = zip(Latency._fields, measure_latency(periods[EARLY]), measure_latency(periods[LAST]), strict=True)
        for name, early_ms, last_ms in latencies:
            if not last_ms <= early_ms * _MAX_SLOWDOWN:
                yield f"the {name} of the latency rose from {early_ms:.1f} to {last_ms:.1f} ms"

    def _check_growth(self) -> Iterator[str]:
        if not self._has_reached_horizon():
            yield f"the horizon needs {_HORIZON_CHANGES:,} changes and {_HORIZON_S} s in the first half of the run"
        for (name, unit, limit), values in self.samples.items():
            if grows(values, unit, limit):
                yield f"{name} ({unit}) grows"

    def _has_reached_horizon(self) -> bool:
        changes = sum(interval.changes for period in split_periods(self.intervals)[:LEVEL] for interval in period)
        return changes >= _HORIZON_CHANGES and self.seconds * LEVEL / PERIODS >= _HORIZON_S

    def _format_disk(self) -> Iterator[str]:
        if self.tables:
            yield f"{'at the end':36}{'rows':>12}{'data MB':>12}{'indexes MB':>12}{'total MB':>12}"
        for name, rows, *sizes in sorted(self.tables, key=lambda table: -table.data_bytes - table.index_bytes):
            yield f"{name:36}{rows:12,}" + "".join(f"{size / MB:12.1f}" for size in (*sizes, sum(sizes)))
        for resource, values in self.samples.items():
            if resource.name.endswith(" disk"):
                yield f"{resource.name:72}{values[-1]:12.1f}"
        yield f"the store after 30 days at {_MONTH_RATE_PER_S:,} operations per second: {self._estimate_month()}"

    def _estimate_month(self) -> str:
        """A lower rate keeps no more changes and fewer results. So the size of this run is an upper bound."""
        if STORE not in self.samples or not self._has_reached_horizon() or self.rate_per_s < _MONTH_RATE_PER_S:
            return "this run cannot tell"
        sizes = self.samples[STORE]
        medians = period_medians(sizes)
        operations = self.rate_per_s * self.seconds / PERIODS
        growth_mb = max(medians[LAST] - medians[LAST - 1], 0)
        continued_mb = max(sizes) + growth_mb / operations * _MONTH_OPERATIONS
        return (
            f"at most {max(sizes) / 1000:.2f} GB if it stays level, "
            f"and {continued_mb / 1000:.2f} GB if the last period's growth of {growth_mb:.1f} MB never ends"
        )
