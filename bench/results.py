"""Saved results, and the names and formats of their figures."""

from __future__ import annotations

from collections import defaultdict
from statistics import median
from typing import Final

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


def format_number(value: float | None) -> str:
    """Format a figure with at least three significant digits."""
    if value is None:
        return "–"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 3):.3g}"


def format_label(sample: Sample) -> str:
    """Say what a sample measures."""
    return f"{sample.system}, {sample.case}{f' at {sample.x:,}' if sample.x else ''}, run {sample.run}"
