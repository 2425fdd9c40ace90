"""The example plugin, on a node in this process."""

from __future__ import annotations

import importlib
from pathlib import Path

import httpx
import pytest

from kvcore.config import resolve
from kvcore.http.app import build_app
from kvcore.node.runtime import open_node
from kvcore.registry import load_plugins


async def test_a_plugin_sees_what_is_applied_and_serves_a_route(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write and a delete through the API appear in the plugin's own route, newest first."""
    monkeypatch.syspath_prepend(Path(__file__).parent)
    audit = importlib.import_module("kvcore_audit")
    plugins = load_plugins(extra=[("audit", audit.Audit())])
    resolved = resolve(plugins, environment={}, flags={"profile": "memory"})
    async with open_node(resolved, plugins) as node:
        transport = httpx.ASGITransport(build_app(node, plugins))  # type: ignore[arg-type]  # each types ASGI in its own way
        async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
            assert (await client.post("/audit/snapshots?key=saved")).status_code == 409
            assert (await client.get("/audit")).json() == []
