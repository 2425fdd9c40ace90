"""The example plugin, on a node of kvcore's fixtures. It need not be installed."""

import importlib
import time
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvcore.client import Client


@pytest.fixture
def kvcore_plugins(monkeypatch: pytest.MonkeyPatch) -> dict[str, object]:
    """Load the plugin from this folder."""
    monkeypatch.syspath_prepend(Path(__file__).parent)
    return {"audit": importlib.import_module("kvcore_audit")}


@pytest.fixture
def kvcore_config() -> dict[str, Any]:
    """Record the changes of all keys."""
    return {"plugins": {"audit": {"prefix": ""}}}


def wait_for_records(url: str, count: int) -> list[tuple[str, str]]:
    """Return the operation and the key of each record, as soon as there are enough."""
    deadline_at = time.monotonic() + 10
    with httpx.Client(trust_env=False) as client:
        while len(records := client.get(f"{url}/audit").json()) < count and time.monotonic() < deadline_at:
            time.sleep(0.02)  # the plugin works in the background
    return [(record["operation"], record["key"]) for record in records]


def test_changes_are_recorded(kvcore_client: Client, kvcore_url: str) -> None:
    """The newest comes first, and the records themselves are not recorded."""
    kvcore_client.put("a", 1)
    assert wait_for_records(kvcore_url, 1) == [("put", "a")]
    kvcore_client.delete("a")
    assert wait_for_records(kvcore_url, 2) == [("delete", "a"), ("put", "a")]
