"""The charts of the Status view."""

import re
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Locator, Route, expect

from deploy.servers.nodes import running_node
from tests.browser.console import Console, ConsoleFactory
from tests.support.poison_node import PoisonNode

VALUES = [
    ("Requests", "Writes"),
    ("Requests", "Reads"),
    ("Latency", "99th percentile"),
    ("Errors", "Status 503"),
    ("Cache hits", "Hits"),
    ("Queue", "Writes"),
    ("Lag", "Lag"),
]
"""Charts and values in them."""


def chart(console: Console, name: str) -> Locator:
    """Return the chart with a name."""
    return console.page.get_by_role("figure", name=name, exact=True)


@pytest.mark.slow
def test_the_charts_show_the_requests(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """A typo, a missing key and a failed condition do not count as errors."""
    console = open_console(node.url, "status", polls_fast=True)
    expect(chart(console, "Requests")).to_contain_text("Reads")  # there is a first reading
    with httpx.Client(base_url=node.url) as client:
        assert client.get("/keys?limit=none").status_code == 400
        assert client.put("/kv/live", content=b"1").is_success
        assert client.get("/kv/live").is_success
        assert client.get("/kv/no-such-key").status_code == 404
        assert client.put("/kv/no-such-key", content=b"1", headers={"if-match": "*"}).status_code == 412
        expect(chart(console, "Requests")).to_contain_text(re.compile("Reads 0\\.[1-9]"))
        expect(chart(console, "Errors")).to_contain_text("None")
        later = client.put("/kv/later", content=b"1").json()["data"]["version"]
        assert client.get("/kv/live", params={"min_version": later, "wait": 1}).status_code == 503
    for name, line in VALUES:
        expect(chart(console, name)).to_contain_text(re.compile(rf"{line} \d"))


@pytest.mark.slow
def test_tiers_that_a_node_lacks_are_not_shown(open_console: ConsoleFactory, tmp_path: Path) -> None:
    """Without a cache and a queue, there are no hits, lag, workers or dead letters."""
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db"), "cache.backend": "none"}) as node:
        console = open_console(node.url, "status", polls_fast=True)
        page = console.page
        expect(page.get_by_role("figure").get_by_role("heading")).to_have_text(["Requests", "Latency", "Errors"])
        expect(page.locator("#totals dt")).to_have_text(["Nodes", "Memory", "Connections"])
        links = page.get_by_role("navigation").get_by_role("link")
        expect(links).to_have_text(["Keys", "Deletions", "Status", "Tokens", "Settings"])


@pytest.mark.slow
def test_a_queue_without_workers_raises_an_alarm(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """Without a worker, accepted writes do not reach the store."""

    def without_workers(route: Route) -> None:
        response = route.fetch()
        route.fulfill(response=response, body=response.text().replace('"consumers":1', '"consumers":0'))

    console = open_console(node.url, "status", polls_fast=True)
    queue = chart(console, "Queue")
    expect(queue).to_contain_text("Writes 0")
    expect(queue).not_to_contain_text("No worker")
    console.page.route("**/admin/queue", without_workers)
    expect(queue.get_by_role("status")).to_contain_text("No worker")


@pytest.mark.slow
def test_the_charts_collect_while_another_view_is_shown(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """Their lines have several points before the Status view is opened."""
    console = open_console(node.url, "keys", polls_fast=True)
    for name in ("requests", "queue", "lag"):
        line = console.page.locator(f"[aria-labelledby=chart-{name}] .line").first
        expect(line).to_have_attribute("d", re.compile("L"))
