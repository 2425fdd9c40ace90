"""The client's annotations give applications the right types."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


def test_each_assert_type_holds():
    """At run time, `assert_type` checks nothing."""
    root = Path(__file__).parents[2]
    files = [path for path in root.glob("tests/api/test_*.py") if "assert_type(" in path.read_text()]
    assert files

    options = ["--follow-imports=silent", "--allow-untyped-defs", "--allow-untyped-calls", "--allow-incomplete-defs"]
    mypy = subprocess.run(
        [sys.executable, "-m", "mypy", *options, *files], cwd=root, capture_output=True, text=True, check=False
    )
    assert mypy.returncode == 0, mypy.stdout
