"""SVG charts. They have a white background, so they are legible on dark pages too."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import Final

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator

from bench.measure import Sample
from bench.parts import PARTS
from bench.results import FIGURES, Result, format_number
from bench.systems import SYSTEMS

# The Okabe-Ito palette suits readers with color blindness.
_PALETTE: Final = ("#888888", "#56b4e9", "#000000", "#0072b2", "#009e73", "#e69f00", "#cc79a7", "#d55e00")
_COLORS: Final = {kind.name: color for kind, color in zip(SYSTEMS.values(), _PALETTE, strict=True)}


def draw(result: Result, path: Path) -> None:
    """Draw a panel for each case and figure."""
    samples, part = result.medians(), PARTS[result.part]
    panels = list(product(sorted({sample.case for sample in samples}), part.chart))
    has_lines = bool(part.axis)
    with mpl.rc_context(
        {"svg.fonttype": "none", "svg.hashsalt": "kvcore", "font.sans-serif": ["DejaVu Sans", "Arial"]}
    ):
        chart = Figure(figsize=(10, 6 if has_lines else 5), layout="constrained")
        for index, (case, figure) in enumerate(panels):
            axes = chart.add_subplot(2, 2 if has_lines else 3, index + 1)
            better = "higher" if figure == "per_s" else "lower"
            axes.set_title(f"{case}: {FIGURES[figure]} ({better} is better)", loc="left", fontsize=10)
            axes.spines[["top", "right"]].set_visible(False)
            case_samples = [sample for sample in samples if sample.case == case]
            if has_lines:
                _draw_lines(axes, [sample for sample in case_samples if figure in sample.figures], figure, result.part)
            else:
                _draw_bars(axes, case_samples, figure)
                axes.tick_params(left=False, labelleft=index % 3 == 0)
        if has_lines:
            chart.legend(*chart.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=4, frameon=False)
        chart.savefig(path, metadata={"Date": None, "Creator": None})


def _draw_bars(axes: Axes, samples: list[Sample], figure: str) -> None:
    names, lengths = [sample.system for sample in samples], [sample.figures.get(figure, 0) for sample in samples]
    bars = axes.barh(names, lengths, color=[_COLORS[name] for name in names])
    axes.bar_label(bars, [format_number(sample.figures.get(figure)) for sample in samples], padding=3)
    axes.invert_yaxis()
    axes.set(xticks=[], xmargin=0.3)
    axes.spines["bottom"].set_visible(False)


def _draw_lines(axes: Axes, samples: list[Sample], figure: str, part: str) -> None:
    for name, color in _COLORS.items():
        if points := {sample.x: sample.figures[figure] for sample in samples if sample.system == name}:
            style = "o-" if name.startswith("kvcore") else ".--"
            axes.plot(list(points), list(points.values()), style, color=color, label=name)
    axes.set(xscale="log", xlabel=PARTS[part].axis)
    if part == "stores":
        axes.set_ylim(0, 1.1 * axes.get_ylim()[1])
    else:
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 3), numticks=20))
    ticks = sorted({sample.x for sample in samples})
    axes.set_xticks(ticks, [format_number(tick) for tick in ticks])
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.minorticks_off()
    axes.grid(axis="y", color="#e5e5e5")
