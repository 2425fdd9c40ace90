"""The benchmark still runs, and compares fairly."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bench import report
from bench.measure import Sample
from bench.parts import PARTS
from bench.results import Result, format_range
from deploy.local.topology import Topology
from tests.support.fixtures import require_tool, required


def test_a_ratio_is_computed_within_each_run() -> None:
    """A system that is behind in two of three runs is reported as slower, although its median rate is higher."""
    samples = [
        Sample({"per_s": rate}, system=system, case="GET", run=run)
        for system, rates in {"ours": (10, 20, 30), "theirs": (11, 15, 31)}.items()
        for run, rate in enumerate(rates)
    ]
    result = Result("systems", "", quick=False, skipped=[], samples=samples)
    assert format_range(result.ratios("ours", "theirs", "GET")) == "0.97 (0.91–1.3)"


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.timeout(600)
def test_every_part_has_results(tmp_path: Path) -> None:
    """A quick run with kvcore and two rivals measures each part."""
    required(Topology.check_installed)
    require_tool("wrk")
    require_tool("etcd")
    require_tool("etcdctl")
    options = ["--quick", f"--output={tmp_path}", "--only", "embedded", "production", "fastapi", "etcd"]
    subprocess.run([sys.executable, "-m", "bench", *options], check=True)
    assert [part for part, result in report.load(tmp_path).items() if result.samples] == list(PARTS)
