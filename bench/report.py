"""Saves and loads results, and formats them as tables."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.interfaces.part import build_rows
from bench.measure import Sample
from bench.parts import PARTS
from bench.rates import REQUIREMENTS
from bench.results import FIGURES, Result, format_number, format_range


def save(result: Result, folder: Path) -> None:
    """Write the JSON file of a part."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{result.part}.json").write_bytes(msgspec.json.encode(result) + b"\n")


def load(folder: Path) -> dict[str, Result]:
    """Return the saved results, by the name of their part."""
    paths = {part: folder / f"{part}.json" for part in PARTS}
    return {part: msgspec.json.decode(path.read_bytes(), type=Result) for part, path in paths.items() if path.exists()}


def describe(result: Result) -> str:
    """Return the table of a part, followed by its notes."""
    if result.part == "rates":
        table = check_requirements(result)
    else:
        table = format_table(build_rows(result) if result.part == "interfaces" else _list_figures(result))

    notes = [f"Version {result.version}. {result.environment}", *(f"Skipped {reason}" for reason in result.skipped)]
    if result.quick:
        notes.insert(0, "**Measured with `--quick` on small data sets: do not rely on these figures**")
    affected = defaultdict(set)
    for sample in result.samples:
        for note in sample.notes:
            affected[note].add(f"{sample.system}, {sample.case}")
    notes += [f"In at least one run, {note}: {'; '.join(sorted(cases))}" for note, cases in affected.items()]
    return "\n".join([table, *(f"* {note}." for note in notes), ""])


def _list_figures(result: Result) -> list[list[str]]:
    samples, axis = result.medians(), PARTS[result.part].axis
    names = [name for name in FIGURES if any(name in sample.figures for sample in samples)]
    rows = [["case", *([axis] if axis else []), "system", *(FIGURES[name] for name in names), "errors"]]
    for sample in samples:
        row = [sample.case, *([format_number(sample.x)] if axis else []), sample.system]
        rows.append([*row, *(_format_cell(result, sample, name) for name in names), format_number(sample.errors)])
    return rows


def _format_cell(result: Result, medians: Sample, figure: str) -> str:
    series = result.series(medians.system, medians.case, figure, medians.x)
    if figure in ("ratio", "cpu_ratio", "time_ratio"):
        return format_range(series)
    if result.part == "rates":  # a median alone would hide the runs that missed a limit
        return format_range(series, format_number)
    return format_number(medians.figures.get(figure))


def check_requirements(result: Result) -> str:
    """Return a table that says whether each required rate was met: the median p99 is in time, and nothing failed."""
    names = ("p50_ms", "p99_ms", "p99.9_ms", "cores", "steal_percent")
    rows = [["load", "system", "required p99 ms", *(FIGURES[name] for name in names), "errors", "result"]]
    for sample in result.medians():
        limit_ms, p99_ms = REQUIREMENTS[sample.case], sample.figures["p99_ms"]
        verdict = "not met (errors)" if sample.errors else "met" if p99_ms <= limit_ms else "not met"
        cells = [_format_cell(result, sample, name) for name in names]
        rows.append([sample.case, sample.system, f"≤ {limit_ms}", *cells, format_number(sample.errors), verdict])
    return format_table(rows)


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table whose first row is the header. Columns are aligned for terminals."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "".join(f"| {' | '.join(map(str.ljust, line, widths, strict=True))} |\n" for line in lines)
