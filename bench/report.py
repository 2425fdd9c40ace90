"""Saves results, and writes their tables and charts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from bench.charts import draw
from bench.measure import Sample
from bench.parts import PARTS
from bench.results import FIGURES, Result, format_label, format_number


def save(result: Result, folder: Path) -> None:
    """Write the JSON file of a part."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{result.part}.json").write_bytes(msgspec.json.encode(result) + b"\n")


def load(folder: Path) -> dict[str, Result]:
    """Return the saved result of each part that has one."""
    paths = {part: folder / f"{part}.json" for part in PARTS}
    return {part: msgspec.json.decode(path.read_bytes(), type=Result) for part, path in paths.items() if path.exists()}


def write(folder: Path) -> None:
    """Write report.md and its charts from the results in the folder."""
    results = load(folder).values()
    draw_charts(results, folder)
    sections = [f"## {result.part}\n\n{section(result, '.')}" for result in results]
    (folder / "report.md").write_text("\n".join(["# Benchmark results\n", *sections]), encoding="utf-8")


def draw_charts(results: Iterable[Result], folder: Path) -> None:
    """Write the chart of each result that has one."""
    for result in filter(_has_chart, results):
        draw(result, folder / f"{result.part}.svg")


def section(result: Result, charts_url: str) -> str:
    """Return the chart of a part, if it has one, and its tables."""
    chart = f"![Chart of the table below]({charts_url}/{result.part}.svg)\n\n" if _has_chart(result) else ""
    return chart + tables(result)


def tables(result: Result) -> str:
    """Return the tables of a part, and its notes."""
    part, samples = PARTS[result.part], result.medians()
    groups = [[sample for sample in samples if figure in sample.figures] for figure in part.tables] or [samples]
    texts = [format_table(_sample_rows(group, part.axis)) for group in groups]
    if part.goals:
        texts.append(format_table(_goal_rows(result)))
    notes = [result.environment, *(f"Skipped {reason}" for reason in result.skipped)]
    if result.quick:
        notes.insert(0, "**Measured with `--quick` on small data sets: do not rely on these figures**")
    notes += [f"{format_label(sample)}: {note}" for sample in result.samples for note in sample.notes]
    return "\n".join([*texts, *(f"* {note}." for note in notes), ""])


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table whose first row is the header. Columns are aligned for terminals."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "".join(f"| {' | '.join(map(str.ljust, line, widths))} |\n" for line in lines)


def _has_chart(result: Result) -> bool:
    return bool(PARTS[result.part].chart and result.samples)


def _sample_rows(samples: Sequence[Sample], axis: str) -> list[list[str]]:
    names = [name for name in FIGURES if any(name in sample.figures for sample in samples)]
    rows = [["case", *([axis] if axis else []), "system", *(FIGURES[name] for name in names), "errors"]]
    for sample in samples:
        row = [sample.case, *([format_number(sample.x)] if axis else []), sample.system]
        rows.append([*row, *(format_number(sample.figures.get(name)) for name in names), format_number(sample.errors)])
    return rows


def _goal_rows(result: Result) -> list[list[str]]:
    runs = sorted({sample.run for sample in result.samples})
    rows = [["goal", "figure", "limit", *(f"run {run}" for run in runs), "result"]]
    for goal in PARTS[result.part].goals:
        values = {sample.run: sample.figures[goal.figure] for sample in goal.select(result)}
        cells = [format_number(values.get(run)) for run in runs]
        rows.append([goal.title, FIGURES[goal.figure], goal.format_limit(), *cells, goal.evaluate(result)])
    return rows
