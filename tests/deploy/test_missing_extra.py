"""The deployment tools without the `deploy` extra."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize("module", ["deploy.local", "deploy.nginx"])
def test_a_command_says_what_to_install(module: str) -> None:
    """Without site-packages, a command prints the pip command and no traceback."""
    command = [sys.executable, "-E", "-S", "-m", module]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "pip install '.[deploy]'" in result.stderr
    assert "Traceback" not in result.stderr
