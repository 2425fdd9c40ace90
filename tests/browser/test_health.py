"""The health of the node in the console."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import expect

from deploy.servers.nodes import running_node
from tests.browser.console import ConsoleFactory

pytestmark = pytest.mark.slow


@contextmanager
def outage(database: Path) -> Iterator[None]:
    """Make the store unavailable by holding its write lock."""
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield
        connection.execute("ROLLBACK")


@pytest.mark.parametrize(("profile", "status"), [("memory", "Degraded"), ("embedded", "Unhealthy")])
def test_an_outage_is_shown_without_a_reload(
    open_console: ConsoleFactory, tmp_path: Path, profile: str, status: str
) -> None:
    """A node with a queue is degraded without its store, one without a queue is unhealthy, and the store says why."""
    database = tmp_path / "kvcore.db"
    settings = {"profile": profile, "store.backend": "sqlite", "store.sqlite.path": str(database)}
    with running_node(settings) as node:
        console = open_console(node.url, "health")
        store, cache = (
            console.page.get_by_role("article").filter(has=console.page.get_by_role("heading", name=tier))
            for tier in ("store", "cache")
        )
        expect(console.status).to_have_text("Healthy")
        expect(console.get_property("Backend", parent=store)).to_have_text("sqlite")
        with outage(database):
            expect(console.status).to_have_text(status)
            expect(console.get_property("Status", parent=store)).to_have_text("down")
            expect(store).to_contain_text("another program is using the database")
            expect(console.get_property("Status", parent=cache)).to_have_text("up")
        expect(console.status).to_have_text("Healthy")
        expect(console.get_property("Status", parent=store)).to_have_text("up")
    expect(console.status).to_have_text("Unreachable")
