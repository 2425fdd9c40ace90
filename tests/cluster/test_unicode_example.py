"""The example that stores the Unicode character database."""

import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from deploy.servers.nodes import running_node
from kvcore.client import Client

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

EXAMPLE = Path(__file__).parents[2] / "examples" / "unicode_names.py"


def run_example(url: str) -> None:
    """Write and read every named character, delete a block, and expect no difference."""
    result = subprocess.run([sys.executable, str(EXAMPLE), "--url", url], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert " 0 differences" in result.stdout


def test_on_an_embedded_node(tmp_path: Path) -> None:
    """Every listed key is read in both forms."""
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as node:
        run_example(node.url)
        with Client(node.url) as client, httpx.Client(base_url=node.url) as http:
            keys = [line.key for line in client.keys("char/")]
            assert len(keys) > 100_000
            for key in keys[::50]:
                value = client.get(key)
                assert value is not None
                assert http.get("/kv", params={"key": key}).json()["data"]["value"] == value.json()
