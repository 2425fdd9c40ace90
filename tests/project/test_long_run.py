"""scripts/long_run.py, with a fake tox."""

from __future__ import annotations

import configparser
import os
from pathlib import Path

import pytest

from scripts import long_run

FAKE_TOX = """#!/bin/sh
echo "options: $TEST_OPTIONS"
case $4 in
api) echo 'tests/api/test_a.py::test_b[a case] FAILED    [ 50%]'; exit 1 ;;
py314) echo '  py314: SKIP (0.01 seconds)'; exit 255 ;;
esac
"""


def test_the_long_run_has_each_part_and_the_matrix() -> None:
    """A new environment in tox.ini needs a place in the order."""
    tox = configparser.ConfigParser()
    tox.read(Path(__file__).parents[2] / "tox.ini")
    parts = set(tox["tox"]["env_list"].split(", "))
    matrix = set(tox["tox"]["labels"].partition("matrix = ")[2].splitlines()[0].split(", "))
    assert parts == long_run.WITH_SLOW_TESTS
    assert parts | matrix <= {*long_run.PARTS, *long_run.LATER}


def test_a_failure_is_shown_and_the_other_parts_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A missing Python is no failure. Each part leaves its log and its duration."""
    (tmp_path / "tox").write_text(FAKE_TOX)
    (tmp_path / "tox").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    assert long_run.main(["py314", "lowest"]) == 0
    assert long_run.main(["api", "newest-servers", "py314", "unit"]) == 1
    assert "api: tests/api/test_a.py::test_b[a case] FAILED" in capsys.readouterr().out
    results = [line.split()[1] for line in (long_run.LOGS / "summary.txt").read_text().splitlines()]
    assert results == ["FAILED", "passed", "skipped", "passed"]
    assert "--slow" in (long_run.LOGS / "unit.log").read_text()
    assert "--slow" not in (long_run.LOGS / "lowest.log").read_text()
