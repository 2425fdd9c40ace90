"""Writes the published results into the documentation.

The text between the lines `<!-- begin benchmark NAME -->` and `<!-- end benchmark -->` of a page is generated. NAME is
a part of the benchmark, or a key of `_SUMMARIES`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from statistics import median
from typing import Final

from bench import report
from bench.charts import draw
from bench.data import VALUE_BYTES
from bench.load import CONNECTIONS
from bench.report import format_table
from bench.results import Result, format_number, format_range
from bench.systems import ROOT, Consul, Embedded, Etcd, FastApiService, Webdis, WithQueue

_FOLDER: Final = ROOT / "docs/reference/benchmark"
_BLOCK: Final = re.compile(r"(<!-- begin benchmark ([\w-]+) -->\n).*?(<!-- end benchmark -->)", re.DOTALL)
_PAIRS: Final = ((WithQueue, FastApiService), (WithQueue, Webdis), (Embedded, Etcd), (Embedded, Consul))

Results = Mapping[str, Result]


def publish(new_results: Iterable[Result]) -> None:
    """Replace the published results of these parts. Then write the chart and all generated text again."""
    for result in new_results:
        report.save(result, _FOLDER)
    results = report.load(_FOLDER)
    draw(results["systems"], _FOLDER / "systems.svg")
    blocks = {part: report.describe(result) for part, result in results.items()}
    blocks |= {name: render(results) for name, render in _SUMMARIES.items()}
    for page in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]:
        text, count = _BLOCK.subn(lambda match: f"{match[1]}\n{blocks[match[2]]}\n{match[3]}", page.read_text("utf-8"))
        if count:
            page.write_text(text, "utf-8")


def _figure(result: Result, case: str, name: str = "per_s", system: str = WithQueue.name, x: int = 0) -> str:
    samples = {(sample.case, sample.system, sample.x): sample.figures for sample in result.medians()}
    return format_number(samples.get((case, system, x), {}).get(name))


def _throughput(results: Results) -> str:
    result = results["systems"]
    rows = [["system", "cached reads/s", "p99, ms", "writes/s", "p99, ms"]]
    for system in dict.fromkeys(sample.system for sample in result.samples):
        cells = []
        for case in ("GET", "PUT"):
            cells.append(format_range(result.series(system, case, "per_s"), format_number))
            cells.append(_figure(result, case, "p99_ms", system))
        rows.append([system, *cells])
    conditions = f"{CONNECTIONS} connections and values of {VALUE_BYTES} bytes. {result.conditions}"
    return f"{format_table(rows)}\n{conditions}\n"


def _comparisons(results: Results, *, faster: bool) -> str:
    """Return the cases in which kvcore is faster than another system, or those in which it is slower."""
    cases = []
    for ours, theirs in _PAIRS:
        for case, work in (("GET", "reads"), ("PUT", "writes")):
            ratios = results["systems"].ratios(ours.name, theirs.name, case)
            labels = [f"{work} on {CONNECTIONS} connections", ours.name, results["systems"].version, theirs.name]
            cases.append((ratios, labels))
    for result in results.values():
        for sample in result.medians():
            if ratios := result.series(sample.system, sample.case, "ratio"):
                work, _, rival = sample.case.partition(" ÷ ")
                cases.append((ratios, [work, sample.system, result.version, rival]))

    cases.sort(key=lambda case: median(case[0]), reverse=True)
    rows = [["case", "system", "version", "compared with", "throughput ratio"]]
    rows += [[*labels, format_range(ratios)] for ratios, labels in cases if (median(ratios) >= 1) == faster]
    return format_table(rows)


def _bulk_cost(results: Results) -> str:
    result = results["bulk"]
    rows = [["CPU per key", f"{Embedded.name}, µs", "etcd (gRPC), µs", "CPU ratio"]]
    for sample in result.medians():
        costs = [format_number(sample.figures[name]) for name in ("cpu_us", "reference_cpu_us")]
        ratios = result.series(sample.system, sample.case, "cpu_ratio")
        rows.append([sample.case.partition(" ÷ ")[0], *costs, format_range(ratios)])
    return f"{format_table(rows)}\n{result.conditions}\n"


def _capacity(results: Results) -> str:
    systems = results["systems"]
    memory, embedded = (_figure(systems, "PUT", "memory_mb", kind.name) for kind in (WithQueue, Embedded))
    rows = [
        ["what", "result"],
        ["reads from the cache", f"{_figure(systems, 'GET')} requests/s per node"],
        ["accepted writes", f"{_figure(systems, 'PUT')} requests/s per node"],
        ["memory of a node", f"{memory} MB; {embedded} MB with the profile `embedded`"],
    ]
    return f"{format_table(rows)}\n{systems.conditions}\n"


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
    return f"{format_table(distance)}\n{format_table(outage)}\n{result.conditions}\n"


_SUMMARIES: Final[dict[str, Callable[[Results], str]]] = {
    "throughput": _throughput,
    "faster": partial(_comparisons, faster=True),
    "slower": partial(_comparisons, faster=False),
    "bulk-cost": _bulk_cost,
    "capacity": _capacity,
    "queue-benefit": _queue_benefit,
}
