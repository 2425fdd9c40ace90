"""The benchmark still runs, and compares fairly."""

import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import psutil
import pytest

from bench import publish, report
from bench.context import BenchContext
from bench.measure import Sample
from bench.parts import PARTS
from bench.rates import REQUIREMENTS
from bench.results import Result, format_range
from bench.systems import ROOT
from deploy.local.topology import Topology
from deploy.servers.process_tree import is_alive
from tests.support.fixtures import require_tool, required


def test_a_ratio_is_computed_within_each_run() -> None:
    """A system that is behind in two of three runs is reported as slower, although its median rate is higher."""
    samples = [
        Sample({"per_s": rate}, system=system, case="GET", run=run)
        for system, rates in {"ours": (10, 20, 30), "theirs": (11, 15, 31)}.items()
        for run, rate in enumerate(rates)
    ]
    result = Result("systems", "1.0.0", "", quick=False, skipped=[], samples=samples)
    assert format_range(result.ratios("ours", "theirs", "GET")) == "0.97 (0.91–1.3)"


def test_the_median_of_each_system_decides_whether_a_rate_is_met() -> None:
    """The range shows the runs that had another result."""
    case = "200 writes per second"
    samples = [
        Sample({"p50_ms": 8, "p99_ms": p99_ms, "cores": 1.5, "steal_percent": run}, system=system, case=case)
        for system, latencies in {"ours": (12, 90, 29), "theirs": (31, 20, 40)}.items()
        for run, p99_ms in enumerate(latencies)
    ]

    table = report.check_requirements(Result("rates", "1.0.0", "", quick=False, skipped=[], samples=samples))

    rows = [[cell.strip() for cell in line.split("|")[2:-1]] for line in table.splitlines()[2:]]
    assert rows == [
        ["ours", "≤ 30", "8 (8–8)", "29 (12–90)", "–", "1.5 (1.5–1.5)", "1 (0–2)", "0", "met"],
        ["theirs", "≤ 30", "8 (8–8)", "31 (20–40)", "–", "1.5 (1.5–1.5)", "1 (0–2)", "0", "not met"],
    ]


@pytest.mark.slow
def test_publishing_one_part_keeps_the_figures_of_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The pages have the saved results, so only the note of the new part changes."""
    shutil.copytree(ROOT / "docs", tmp_path / "docs")
    monkeypatch.setattr(publish, "ROOT", tmp_path)
    pages = list(tmp_path.rglob("*.md"))
    before = {line for page in pages for line in page.read_text("utf-8").splitlines()}

    bulk = report.load(tmp_path / "docs/reference/benchmark")["bulk"]
    bulk.version = "9.9.9"
    publish.publish([bulk])

    (note,) = [line for page in pages for line in page.read_text("utf-8").splitlines() if line not in before]
    assert note.startswith("* Version 9.9.9.")


def test_each_part_has_one_table_in_the_documentation() -> None:
    """So one run of the benchmark refreshes all of them."""
    page = (ROOT / "docs/reference/benchmark.md").read_text("utf-8")
    assert sorted(re.findall(r"<!-- begin benchmark (\S+) -->", page)) == sorted(PARTS)


@pytest.mark.slow
@pytest.mark.servers
def test_the_full_stack_is_measured_alone() -> None:
    """The full stack serves each load, and no idle server of one system runs while the other system is measured."""
    required(Topology.check_installed)
    unrelated = list_servers()
    processes: dict[str, set[psutil.Process]] = {}
    errors = {}

    with ExitStack() as backends, ExitStack() as stack:
        context = BenchContext(backends, seconds=1, quick=True, only=["production", "local"])
        for sample in PARTS["rates"].measure(context, stack, range(1)):
            processes[sample.system] = list_servers() - unrelated
            errors[sample.system, sample.case] = sample.errors

    assert errors == dict.fromkeys(product(("kvcore with queue", "kvcore full stack"), REQUIREMENTS), 0)
    assert all(processes.values())
    assert processes["kvcore with queue"] & processes["kvcore full stack"] == set()


def list_servers() -> set[psutil.Process]:
    """Return the child processes that have network sockets. The watchdog, which outlives all servers, has none."""
    return {child for child in psutil.Process().children() if is_alive(child) and child.net_connections()}


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.timeout(600)
def test_every_part_has_results(tmp_path: Path) -> None:
    """A quick run with kvcore and two rivals measures each part."""
    required(Topology.check_installed)
    require_tool("wrk")
    require_tool("h2load")
    require_tool("etcd")
    require_tool("etcdctl")
    options = ["--quick", f"--output={tmp_path}", "--only", "embedded", "production", "local", "fastapi", "etcd"]
    subprocess.run([sys.executable, "-m", "bench", *options], check=True)
    assert [part for part, result in report.load(tmp_path).items() if result.samples] == list(PARTS)

    rates = report.load(tmp_path)["rates"]
    for system, case in product(("kvcore with queue", "FastAPI", "kvcore full stack"), REQUIREMENTS):
        assert rates.series(system, case, "cores")[0] > 0
