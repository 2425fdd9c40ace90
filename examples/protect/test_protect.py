"""The plugin of the guide, on a node of kvcore's fixtures. It need not be installed."""

import importlib
from pathlib import Path

import pytest

from kvcore.client import Client
from kvcore.plugin import RefusedByPluginError

FOLDER = Path(__file__).parent


@pytest.fixture
def kvcore_plugins(monkeypatch: pytest.MonkeyPatch) -> dict[str, object]:
    """Load the plugin from this folder."""
    monkeypatch.syspath_prepend(FOLDER)
    return {"protect": importlib.import_module("kvcore_protect")}


def test_config_cannot_be_deleted(kvcore_client: Client) -> None:
    """Such a key can still be written."""
    kvcore_client.put("config/a", 1)
    with pytest.raises(RefusedByPluginError, match="cannot be deleted"):
        kvcore_client.delete("config/a")


def test_config_cannot_expire(kvcore_client: Client) -> None:
    """No check runs when a key expires, so the TTL itself is refused."""
    with pytest.raises(RefusedByPluginError):
        kvcore_client.put("config/a", 1, ttl_s=60)


def test_no_prefix_can_cover_config(kvcore_client: Client) -> None:
    """The store has no such key yet, but the queue could have one."""
    with pytest.raises(RefusedByPluginError):
        kvcore_client.delete_prefix("con")


def test_the_guide_shows_this_plugin() -> None:
    """Only the docstring is left out."""
    _, _, code = (FOLDER / "kvcore_protect.py").read_text(encoding="utf-8").partition("\n\n")
    assert f"{code}```" in (FOLDER.parents[1] / "docs/extend/plugins.md").read_text(encoding="utf-8")
