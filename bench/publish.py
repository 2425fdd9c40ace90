"""Writes the published results into the documentation.

A page gets a block of this module between the lines `<!-- begin benchmark NAME -->` and `<!-- end benchmark -->`. No
page copies a result by hand, so none is left behind when the benchmark runs again.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from bench import report
from bench.data import VALUE_BYTES
from bench.load import CONNECTIONS
from bench.parts import PARTS
from bench.report import format_table
from bench.results import Result, format_number
from bench.systems import ROOT, Embedded, Production
from bench.ycsb import READ_SHARES, RECORD_BYTES

FOLDER: Final = Path("docs/reference/benchmark")
"""The published results and their charts, from the root of the repository."""
BLOCK: Final = re.compile(r"(<!-- begin benchmark ([\w-]+) -->\n).*?(<!-- end benchmark -->)", re.DOTALL)

Results = Mapping[str, Result]


def publish(results: Iterable[Result], root: Path = ROOT) -> None:
    """Replace the published results of these parts. Then write all charts and blocks again."""
    for result in results:
        report.save(result, root / FOLDER)
    report.draw_charts(report.load(root / FOLDER).values(), root / FOLDER)
    for page, text in render_pages(root).items():
        page.write_text(text, encoding="utf-8")


def render_pages(root: Path = ROOT) -> dict[Path, str]:
    """Return the current text of each page that has a block."""
    results = report.load(root / FOLDER)
    blocks = {part: report.section(result, FOLDER.name) for part, result in results.items()}
    blocks |= {name: render(results) for name, render in _SUMMARIES.items()}
    texts = {page: page.read_text(encoding="utf-8") for page in [*root.glob("*.md"), *root.glob("docs/**/*.md")]}
    return {
        page: BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n{match[3]}", text)
        for page, text in texts.items()
        if BLOCK.search(text)
    }


def _figure(result: Result, case: str, name: str = "per_s", system: str = Production.name, x: int = 0) -> str:
    samples = {(sample.case, sample.system, sample.x): sample.figures for sample in result.medians()}
    return format_number(samples.get((case, system, x), {}).get(name))


def _throughput(results: Results) -> str:
    result = results["systems"]
    rows = [["system", "cached reads/s", "p99, ms", "writes/s", "p99, ms"]]
    for system in dict.fromkeys(sample.system for sample in result.samples):
        cells = [_figure(result, case, name, system) for case in ("GET", "PUT") for name in ("per_s", "p99_ms")]
        rows.append([system, *cells])
    conditions = f"{CONNECTIONS} connections and values of {VALUE_BYTES} bytes. {result.environment.partition(':')[0]}."
    return f"{format_table(rows)}\n{conditions}\n"


def _requirements(results: Results) -> str:
    result = results["rates"]
    rows = [["load", "required p99, ms", "measured", "result"]]
    rows += [
        [goal.title, goal.format_limit(), format_number(goal.measured(result)), goal.evaluate(result)]
        for goal in PARTS["rates"].goals
    ]
    return format_table(rows)


def _missed_goals(results: Results) -> str:
    goals = [(goal, results[name]) for name, part in PARTS.items() for goal in part.goals]
    missed = [(goal, result) for goal, result in goals if goal.evaluate(result) != "met"]
    units = {"ratio": "× the speed", "cpu_ratio": "× the CPU time", "p99_ms": "ms"}
    rows = [["case", "measured", "goal"]]
    for goal, result in missed:
        value = f"{format_number(goal.measured(result))} {units[goal.figure]}"
        rows.append(
            [goal.title, value if goal.evaluate(result) == "not met" else goal.evaluate(result), goal.format_limit()]
        )
    return f"kvcore misses {len(missed)} of its {len(goals)} goals:\n\n{format_table(rows)}"


def _capacity(results: Results) -> str:
    systems = results["systems"]
    mixed = f"{100 * READ_SHARES['B']:.0f} % reads and the rest writes, with values of {RECORD_BYTES:,} bytes"
    memory, embedded = (_figure(systems, "PUT", "memory_mb", kind.name) for kind in (Production, Embedded))
    return format_table(
        [
            ["what", "result"],
            ["reads from the cache", f"{_figure(systems, 'GET')} requests/s per node"],
            ["accepted writes", f"{_figure(systems, 'PUT')} requests/s per node"],
            [mixed, f"{_figure(results['ycsb'], 'B')} requests/s per node"],
            ["a worker", f"{_figure(results['bulk'], 'worker', 'keys_per_s')} writes/s"],
            ["memory of a node", f"{memory} MB; {embedded} MB with the profile `embedded`"],
        ]
    )


def _queue_benefit(results: Results) -> str:
    result, acks = results["queue"], ("accepted", "stored")
    cases = [f"{ack}, {connections} at once" for connections in (1, CONNECTIONS) for ack in acks]
    distance = [["writes/s if the database is", *cases]]
    for delay_ms in sorted({sample.x for sample in result.samples}):
        title = f"{delay_ms} ms away" if delay_ms else "on the same machine"
        distance.append([title, *(_figure(result, f"PUT {case}", x=delay_ms) for case in cases)])
    names = ("success_percent", "p50_ms", "p99_ms", "drain_s")
    outage = [["while the database is down", "succeeded, %", "median, ms", "p99, ms", "all stored afterwards in, s"]]
    outage += [[ack, *(_figure(result, f"PUT {ack}, outage", name) for name in names)] for ack in acks]
    return f"{format_table(distance)}\n{format_table(outage)}"


_SUMMARIES: Final = {
    "throughput": _throughput,
    "requirements": _requirements,
    "missed-goals": _missed_goals,
    "capacity": _capacity,
    "queue-benefit": _queue_benefit,
}
