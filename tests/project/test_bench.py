"""The benchmark still runs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bench import report
from bench.parts import PARTS
from deploy.local.topology import Topology
from tests.support.fixtures import require_tool, required


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.timeout(600)
def test_every_part_has_results(tmp_path: Path) -> None:
    """A quick run with kvcore and one rival measures each part."""
    required(Topology.check_installed)
    require_tool("wrk")
    options = ["--quick", f"--output={tmp_path}", "--only", "embedded", "production", "fastapi"]
    subprocess.run([sys.executable, "-m", "bench", *options], check=True)
    assert [part for part, result in report.load(tmp_path).items() if result.samples] == list(PARTS)
