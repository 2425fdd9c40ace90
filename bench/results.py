"""Saved results, the goals for them, and the names and formats of their figures."""

from __future__ import annotations

from collections import defaultdict
from statistics import median
from typing import Final, NamedTuple

import msgspec

from bench.measure import Sample

FIGURES: Final = {
    "per_s": "operations/s",
    "cpu_us": "CPU µs",
    "total_cpu_us": "CPU µs with backends",
    "reference_per_s": "reference operations/s",
    "ratio": "ratio",
    "memory_mb": "memory MB",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "p99.9_ms": "p99.9 ms",
    "success_percent": "succeeded %",
    "drain_s": "s to drain",
    "keys_per_s": "keys/s",
    "cost_percent": "cost %",
    "cost_p25_percent": "p25 of cost",
    "cost_p75_percent": "p75 of cost",
    "events_per_s": "events/s",
    "cpu_percent": "CPU % of a core",
    "cpu_ratio": "CPU ÷ smallest store",
}


class Result(msgspec.Struct):
    """The samples of one part, and a description of where they were measured."""

    part: str
    environment: str
    quick: bool
    skipped: list[str]
    samples: list[Sample]

    def medians(self) -> list[Sample]:
        """Combine the runs: the median of each figure and the sum of the errors."""
        groups = defaultdict(list)
        for sample in sorted(self.samples, key=lambda sample: (sample.case, sample.x)):
            groups[sample.system, sample.case, sample.x].append(sample)
        combined = []
        for (system, case, x), runs in groups.items():
            values = {name: [run.figures[name] for run in runs if name in run.figures] for name in FIGURES}
            figures = {name: median(series) for name, series in values.items() if series}
            combined.append(Sample(figures, sum(run.errors for run in runs), system=system, case=case, x=x))
        return combined


class Goal(NamedTuple):
    """A limit for one figure of a case. It is a minimum unless `is_maximum` is set.

    `title` is for readers of the documentation. `system` is needed if several systems run the case.
    """

    title: str
    case: str
    figure: str
    limit: float
    is_maximum: bool = False
    system: str = ""

    def select(self, result: Result) -> list[Sample]:
        """Return the sample of each run."""
        return [
            sample
            for sample in result.samples
            if sample.case == self.case and self.system in ("", sample.system) and self.figure in sample.figures
        ]

    def measured(self, result: Result) -> float | None:
        """Return the median of the runs, or None if there is none."""
        values = [sample.figures[self.figure] for sample in self.select(result)]
        return median(values) if values else None

    def evaluate(self, result: Result) -> str:
        """Compare the median of the runs with the limit. A measurement with errors cannot meet a goal."""
        if (value := self.measured(result)) is None:
            return "not measured"
        if any(sample.errors for sample in self.select(result)):
            return "not met (errors)"
        return "met" if (value <= self.limit if self.is_maximum else value >= self.limit) else "not met"

    def format_limit(self) -> str:
        return f"{'≤' if self.is_maximum else '≥'} {format_number(self.limit)}"


def format_number(value: float | None) -> str:
    """Format a figure with at least three significant digits."""
    if value is None:
        return "–"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 3):.3g}"


def format_label(sample: Sample) -> str:
    """Say what a sample measures."""
    return f"{sample.system}, {sample.case}{f' at {sample.x:,}' if sample.x else ''}, run {sample.run}"
