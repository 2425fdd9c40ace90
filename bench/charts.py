"""The chart of the part `systems`. It has a white background, so it is legible on dark pages too."""

import re
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.results import FIGURES, Result, format_number
from bench.systems import SYSTEMS

# The Okabe-Ito palette suits readers with color blindness.
_PALETTE: Final = ("#888888", "#56b4e9", "#000000", "#0072b2", "#009e73", "#e69f00", "#cc79a7", "#d55e00")
_COLORS: Final = {kind.name: color for kind, color in zip(SYSTEMS.values(), _PALETTE, strict=True)}


def draw(result: Result, path: Path) -> None:
    """Write an SVG file with a row of panels for reads, and a row for writes."""
    with mpl.rc_context(
        {"svg.fonttype": "none", "svg.hashsalt": "kvcore", "font.sans-serif": ["DejaVu Sans", "Arial"]}
    ):
        chart = Figure(figsize=(10, 5.4), layout="constrained")
        for index, (case, figure) in enumerate(product(("GET", "PUT"), ("per_s", "cpu_us", "p99_ms"))):
            axes = chart.add_subplot(2, 3, index + 1)
            better = "higher" if figure == "per_s" else "lower"
            axes.set_title(f"{case}: {FIGURES[figure]} ({better} is better)", loc="left", fontsize=10)
            _draw_bars(axes, result, case, figure)
            axes.invert_yaxis()
            axes.set(xticks=[], xmargin=0.3)
            axes.spines[["top", "right", "bottom"]].set_visible(False)
            axes.tick_params(left=False, labelleft=index % 3 == 0)

        versions = " and ".join(re.findall(r"(?:etcd|Consul) v?[\d.]+", result.environment))
        note = f"Bars are the medians of the runs, and lines are their ranges. {versions} are old versions."
        chart.supxlabel(f"{note}\nEach system has 64 connections. etcd is faster if all calls share one.", fontsize=9)
        chart.savefig(path, metadata={"Date": None, "Creator": None})


def _draw_bars(axes: Axes, result: Result, case: str, figure: str) -> None:
    for system, color in _COLORS.items():
        series = result.series(system, case, figure)
        middle = median(series)
        spread = [[middle - min(series)], [max(series) - middle]]
        bar = axes.barh([system], [middle], xerr=spread, color=color, ecolor="#555555")
        axes.bar_label(bar, [format_number(middle)], padding=3)
