"""The health of the node in the console."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Route, expect

from deploy.servers.nodes import running_node
from tests.browser.console import Console, ConsoleFactory
from tests.support.poison_node import PoisonNode


@contextmanager
def outage(database: Path) -> Iterator[None]:
    """Make the store unavailable by holding its write lock."""
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield
        connection.execute("ROLLBACK")


@pytest.mark.parametrize(("profile", "status"), [("memory", "Degraded"), ("embedded", "Unhealthy")])
@pytest.mark.slow
def test_an_outage_is_shown_without_a_reload(
    open_console: ConsoleFactory, tmp_path: Path, profile: str, status: str
) -> None:
    """A node with a queue is degraded without its store, one without a queue is unhealthy, and the store says why."""
    database = tmp_path / "kvcore.db"
    settings = {"profile": profile, "store.backend": "sqlite", "store.sqlite.path": str(database)}
    with running_node(settings) as node:
        console = open_console(node.url, "status", polls_fast=True)
        store, cache = (console.page.get_by_role("region", name=tier) for tier in ("Store", "Cache"))
        expect(console.status).to_have_text("Healthy")
        expect(store.locator(".heading .note")).to_have_text("sqlite")
        with outage(database):
            expect(console.status).to_have_text(status)
            expect(store.locator(".heading .state")).to_have_text("degraded")
            expect(store).to_contain_text("another program holds a lock on the database")
            expect(console.get_property("From this node", parent=cache)).to_have_text("up")
            expect(console.verdict.get_by_role("listitem")).to_have_text(
                ["Writes are refused by the store, although it serves reads."]
            )
            expect(store).not_to_contain_text("Has all keys. Serves")
        expect(console.status).to_have_text("Healthy")
        expect(console.get_property("From this node", parent=store)).to_have_text("up")
    expect(console.status).to_have_text("Unreachable")


def test_each_tier_is_shown(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """Each has its status and its backend."""
    console = open_console(node.url, "status", polls_fast=True)
    expect(console.status).to_have_text("Healthy")
    expect(console.page.locator(".group:has(.connection) h3")).to_have_text(["Cache", "Queue", "Store"])
    store = console.page.get_by_role("region", name="Store")
    expect(store.locator(".heading .note")).to_have_text("rejecting")


@pytest.mark.slow
def test_slow_health_checks_do_not_make_the_node_unreachable(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """One timeout changes nothing. If checks keep failing but other requests succeed, the page says so."""
    console = open_console(node.url, "status", polls_fast=True)
    expect(console.status).to_have_text("Healthy")
    with console.page.expect_event("requestfailed", lambda request: request.url.endswith("/health")):
        console.page.route("**/health", lambda route: None, times=1)
    with console.page.expect_response("**/health"):
        pass
    console.page.route("**/health", lambda route: route.abort())
    changes = console.page.get_by_role("table", name="Changes")
    expect(changes.get_by_role("cell", name="→")).to_have_text(["Healthy → Health unknown"])


def report_store(console: Console, store: dict[str, Any], **fields: object) -> None:
    """Change what the node says about its store and itself."""

    def change(route: Route) -> None:
        health = route.fetch().json() | fields
        health["components"]["store"] |= store
        route.fulfill(json=health)

    console.page.route("**/health", change)


@pytest.mark.slow
def test_without_the_cluster_the_summary_has_the_causes_of_the_node(
    open_console: ConsoleFactory, node: PoisonNode
) -> None:
    """The errors are only in the details."""
    console = open_console(node.url, "status", polls_fast=True)
    console.page.route("**/admin/cluster", lambda route: route.fulfill(status=403))
    fields = {"problems": ["the store is down"], "impact": "Reads fail.", "detail": "error 111"}
    report_store(console, {"status": "down"}, **fields)

    expect(console.verdict).to_contain_text("The store is down. Reads fail.")
    expect(console.page.get_by_role("main")).to_contain_text("Error 111")
    expect(console.verdict).not_to_contain_text("Error 111")

    console.page.route("**/health", lambda route: route.abort())
    expect(console.verdict).to_contain_text("last known state")
    expect(console.verdict).not_to_contain_text("Reads fail.")


@pytest.mark.slow
def test_an_address_does_not_break_in_its_port(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """That holds at any width, also for a host that is longer than a line."""
    console = open_console(node.url, "status", polls_fast=True)
    text = f"Server 15.8 at 127.0.0.1:54321, [::1]:54321 or {'database.' * 8}example:54321"
    report_store(console, {"server": text, "detail": text, "warnings": [text]}, detail=text, problems=[text])
    expect(console.page.get_by_role("region", name="Store")).to_contain_text(text)
    count_lines = """main => {
        const [walker, lines] = [document.createTreeWalker(main, NodeFilter.SHOW_TEXT), []];
        while (walker.nextNode())
            for (const {index} of walker.currentNode.data.matchAll(/:54321/g)) {
                const range = new Range();
                range.setStart(walker.currentNode, index);
                range.setEnd(walker.currentNode, index + 6);
                lines.push(range.getClientRects().length);
            }
        return lines;
    }"""
    for width in range(320, 1300, 35):
        console.page.set_viewport_size({"width": width, "height": 800})
        assert console.page.get_by_role("main").evaluate(count_lines) == [1] * 15, width
        assert console.page.evaluate("document.scrollingElement.scrollWidth - innerWidth") <= 0, width
