"""Saved results, and the names and formats of their figures."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

import msgspec

from bench.measure import Sample

FIGURES: Final = {
    "per_s": "operations/s",
    "reference_per_s": "reference operations/s",
    "time_ms": "ms",
    "reference_time_ms": "reference ms",
    "time_ratio": "time ratio",
    "delivery_s": "s to deliver",
    "reference_delivery_s": "reference s",
    "ratio": "throughput ratio",
    "cpu_us": "CPU µs",
    "total_cpu_us": "CPU µs with backends",
    "reference_cpu_us": "reference CPU µs",
    "cpu_ratio": "CPU ratio",
    "memory_mb": "memory MB",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "p99.9_ms": "p99.9 ms",
    "cores": "cores used",
    "steal_percent": "steal, % of a core",
    "success_percent": "succeeded %",
    "drain_s": "s to drain",
}


class Result(msgspec.Struct):
    """The samples of one part, the version of kvcore, and a description of where they were measured."""

    part: str
    version: str
    environment: str
    quick: bool
    skipped: list[str]
    samples: list[Sample]

    @property
    def conditions(self) -> str:
        """The version of kvcore, the date and the machine, as a caption for a table."""
        return f"Version {self.version}. {self.environment.partition(':')[0]}."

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

    def series(self, system: str, case: str, figure: str, x: int = 0) -> list[float]:
        """Return a figure of each run that has it, in the order of the runs."""
        runs = [sample for sample in self.samples if (sample.system, sample.case, sample.x) == (system, case, x)]
        return [run.figures[figure] for run in runs if figure in run.figures]

    def ratios(self, system: str, reference: str, case: str) -> list[float]:
        """Return the throughput of `system` divided by the throughput of `reference`, for each run.

        A ratio of medians could name the wrong winner, because the medians can come from different runs. For example,
        the rates 10, 20, 30 have a higher median than 11, 15, 31, although they are lower in two of the three runs.
        """
        rates = zip(self.series(system, case, "per_s"), self.series(reference, case, "per_s"), strict=True)
        return [ours / theirs for ours, theirs in rates]


def format_number(value: float | None) -> str:
    """Format a figure with at least three significant digits."""
    if value is None:
        return "–"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 3):.3g}"


def format_ratio(ratio: float) -> str:
    """Format a ratio with at least two significant digits."""
    return f"{ratio:#.2g}" if ratio < 9.95 else f"{ratio:.0f}"


def format_range(series: Sequence[float], format_value: Callable[[float], str] = format_ratio) -> str:
    """Format the median of the runs with their lowest and highest value, such as "1.5 (1.2–1.9)"."""
    if len(series) < 2:
        return format_value(series[0]) if series else "–"
    return f"{format_value(median(series))} ({format_value(min(series))}–{format_value(max(series))})"


def format_label(sample: Sample) -> str:
    """Say what a sample measures."""
    return f"{sample.system}, {sample.case}{f' at {sample.x:,}' if sample.x else ''}, run {sample.run}"
