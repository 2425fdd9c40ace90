"""The cluster view of an embedded node: who may see it, and `kvctl status`."""

import json
from pathlib import Path

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client
from tests.support.kvctl import kvctl


def test_addresses_need_the_scope_admin_and_figures_do_not(tmp_path: Path) -> None:
    """`kvctl status` prints the node and its tiers."""
    tokens = str(tmp_path / "tokens.toml")
    admin, reader = (
        json.loads(kvctl("token", "create", scope, "--scope", scope, "--file", tokens, "--json").stdout)["token"]
        for scope in ("admin", "read")
    )
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db"), "auth.file": tokens}) as node:
        assert httpx.get(f"{node.url}/admin/cluster").status_code == 401
        assert httpx.get(f"{node.url}/admin/cluster", headers={"authorization": f"Bearer {reader}"}).status_code == 403
        figures = httpx.get(f"{node.url}/metrics/cluster")
        result = kvctl("status", "--url", node.url, KVCORE_TOKEN=admin)
    assert figures.json()["nodes"] == 1
    assert "127.0.0.1" not in figures.text
    assert result.exit_code == 0
    rows = [line.split() for line in result.stdout.splitlines()]
    assert rows[0][-1] == "healthy"
    assert [row[:3] for row in rows[-6:-3]] == [
        ["kvcore", "node", node.address],
        ["cache", "embedded", "-"],
        ["store", "embedded", "-"],
    ]
    assert [row[0] for row in rows[-2:]] == ["TOKEN", "read"]


def test_the_view_shows_the_wrappers_of_the_store(embedded: NodeProcess, pytestconfig: pytest.Config) -> None:
    """This also proves that the option `--encrypted` takes effect."""
    with Client(embedded.url) as client:
        (process,) = client.admin.cluster().processes
    assert list(process.store_wrappers) == (["encryption"] if pytestconfig.getoption("--encrypted") else [])
