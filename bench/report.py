"""Markdown reports of saved results."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from bench import applications, clients, goals
from bench.charts import draw
from bench.results import AXES, FIGURES, Result, format_label, format_number

GOALS: Final = {"goals": goals.GOALS, "clients": clients.GOALS, "applications": applications.GOALS}
_KINDS: Final = {"changes": ("keys_per_s", "p50_ms", "cpu_percent"), "queue": ("per_s", "success_percent")}
"""The parts whose measurements share no figure, with a figure of each kind."""


def save(result: Result, folder: Path) -> None:
    """Write the JSON file of a part."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{result.part}.json").write_bytes(msgspec.json.encode(result) + b"\n")


def write(results: Sequence[Result], folder: Path) -> None:
    """Write report.md and its charts."""
    sections = [f"## {result.part}\n\n{_section(result, folder, '.')}" for result in results]
    (folder / "report.md").write_text("\n".join(["# Benchmark results\n", *sections]), encoding="utf-8")


def publish(results: Sequence[Result], page: Path) -> None:
    """Replace the text between the markers of each part. Charts and JSON go to a folder with the name of the page."""
    text, folder = page.read_text(encoding="utf-8"), page.with_suffix("")
    for result in results:
        save(result, folder)
        text = _replace_block(text, result.part, _section(result, folder, folder.name))
        if result.part == "systems":
            text = _replace_block(text, "summary", _summary(result))
    page.write_text(text, encoding="utf-8")


def _replace_block(text: str, name: str, content: str) -> str:
    begin, end = f"<!-- begin {name} -->\n", f"<!-- end {name} -->"
    return f"{text[: text.index(begin)]}{begin}\n{content}\n{text[text.index(end) :]}"


def _summary(result: Result) -> str:
    """Return the throughput and latency of each system in one row."""
    figures = {(sample.system, sample.case): sample.figures for sample in result.medians()}
    rows = [["system", "reads/s", "p99 of a read, ms", "writes/s", "p99 of a write, ms"]]
    for system in dict.fromkeys(system for system, _ in figures):
        cells = [figures.get((system, case), {}).get(name) for case in ("GET", "PUT") for name in ("per_s", "p99_ms")]
        rows.append([system, *map(format_number, cells)])
    return "\n".join([*_align_columns(rows), "", f"{result.environment}.", ""])


def table(result: Result) -> str:
    """Return the table of a part and its notes. Columns are aligned for terminals."""
    tables = [] if result.part == "goals" else [*map(_comparison_rows, _split(result))]
    if result.part in GOALS:
        tables.insert(0, _goal_rows(result, GOALS[result.part]))
    lines = [line for rows in tables for line in (*_align_columns(rows), "")]
    notes = [result.environment, *(f"Skipped {reason}" for reason in result.skipped)]
    if result.quick:
        notes.insert(0, "**Measured with `--quick` on small data sets: do not rely on these figures**")
    notes += [f"{format_label(sample)}: {note}" for sample in result.samples for note in sample.notes]
    return "\n".join([*lines, *(f"* {note}." for note in notes), ""])


def _split(result: Result) -> list[Result]:
    """Give each kind of measurement its own table."""
    if result.part not in _KINDS:
        return [result]
    kinds = ([sample for sample in result.samples if name in sample.figures] for name in _KINDS[result.part])
    return [msgspec.structs.replace(result, samples=samples) for samples in kinds]


def _align_columns(rows: list[list[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return [f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows]


def _section(result: Result, folder: Path, link: str) -> str:
    """Return the chart of a part, if it has one, and its table, which is folded."""
    summary = f"Table and notes ({sum(sample.errors for sample in result.samples):,} errors)"
    if part_goals := GOALS.get(result.part):
        statuses = [
            goal.evaluate([sample for sample in result.samples if sample.case == goal.case]) for goal in part_goals
        ]
        summary = f"{statuses.count('met')} of {len(statuses)} goals are met. {summary}"
    details = f"<details><summary>{summary}</summary>\n\n{table(result)}\n</details>\n"
    if result.part in (*GOALS, *_KINDS, "writes", "transactions") or not result.samples:
        return details
    draw(result, folder / f"{result.part}.svg")
    return f"![Chart of the table below]({link}/{result.part}.svg)\n\n{details}"


def _goal_rows(result: Result, part_goals: Sequence[goals.Goal]) -> list[list[str]]:
    runs = sorted({sample.run for sample in result.samples})
    rows = [["case", "figure", "goal", *(f"run {run}" for run in runs), "errors", "result"]]
    for goal in part_goals:
        samples = [sample for sample in result.samples if sample.case == goal.case]
        values = {sample.run: sample.figures[goal.figure] for sample in samples}
        row = [goal.case, FIGURES[goal.figure], f"{'≤' if goal.is_maximum else '≥'} {format_number(goal.limit)}"]
        row += [format_number(values.get(run)) for run in runs]
        rows.append([*row, format_number(sum(sample.errors for sample in samples)), goal.evaluate(samples)])
    return rows


def _comparison_rows(result: Result) -> list[list[str]]:
    samples = result.medians()
    names = [name for name in FIGURES if any(name in sample.figures for sample in samples)]
    axis = [AXES[result.part]] if result.part in AXES else []
    rows = [["case", *axis, "system", *(FIGURES[name] for name in names), "errors"]]
    for sample in samples:
        row = [sample.case, *([format_number(sample.x)] if axis else []), sample.system]
        rows.append([*row, *(format_number(sample.figures.get(name)) for name in names), format_number(sample.errors)])
    return rows
