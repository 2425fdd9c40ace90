"""Writes the published results into the documentation.

The text between the lines `<!-- begin benchmark NAME -->` and `<!-- end benchmark -->` of a page is generated. NAME is
a part of the benchmark, or `capacity`. Other pages link to these figures, and do not copy them.
"""

import re
from collections.abc import Iterable
from typing import Final

from bench import report
from bench.charts import draw
from bench.parts import PARTS
from bench.results import Result, format_number
from bench.systems import ROOT, Embedded, WithQueue

_FOLDER: Final = "docs/reference/benchmark"
_PAGES: Final = ("docs/reference/benchmark.md", "docs/deploy/capacity.md")
_BLOCK: Final = re.compile(r"(<!-- begin benchmark ([\w-]+) -->\n).*?(<!-- end benchmark -->)", re.DOTALL)


def publish(new_results: Iterable[Result]) -> None:
    """Replace the published results of these parts. Then write the chart and all generated text again."""
    folder = ROOT / _FOLDER
    for result in new_results:
        report.save(result, folder)
    results = report.load(folder)
    draw(results["systems"], folder / "systems.svg")

    blocks = dict.fromkeys(PARTS, "No results of this part have been published.\n")
    blocks |= {part: report.describe(result) for part, result in results.items()}
    blocks["capacity"] = _describe_capacity(results["systems"])

    for name in _PAGES:
        page = ROOT / name
        text = _BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n{match[3]}", page.read_text("utf-8"))
        page.write_text(text, "utf-8")


def _describe_capacity(systems: Result) -> str:
    figures = {(sample.system, sample.case): sample.figures for sample in systems.medians()}
    reads, writes = (format_number(figures[WithQueue.name, case]["per_s"]) for case in ("GET", "PUT"))
    memory, embedded = (format_number(figures[kind.name, "PUT"]["memory_mb"]) for kind in (WithQueue, Embedded))

    rows = [
        ["what", "result"],
        ["reads from the cache", f"{reads} requests/s per node"],
        ["accepted writes", f"{writes} requests/s per node"],
        ["memory of a node", f"{memory} MB; {embedded} MB with the profile `embedded`"],
    ]
    return f"{report.format_table(rows)}\n{systems.conditions}\n"
