"""The cluster in the Status view."""

from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Route, expect

from tests.browser.console import ConsoleFactory
from tests.support.cluster_views import RATES
from tests.support.poison_node import PoisonNode, poison_node


@pytest.mark.slow
def test_a_failover_is_shown_without_a_reload(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """The table of changes keeps it, and the last state stays when the node does not respond."""
    states = [("master", "up"), ("replica", "up")]

    def with_redis(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"]["tiers"]["cache"]["servers"] = [
            {"address": f"10.0.0.{number}:6379", "role": role, "version": "Redis 7.2.4", "status": status, "detail": ""}
            for number, (role, status) in enumerate(states, 1)
        ]
        route.fulfill(json=document)

    console = open_console(node.url, "deletions", polls_fast=True)
    page = console.page
    page.route("**/admin/cluster", with_redis)
    console.open("status")
    expect(page.get_by_role("region", name="Nodes").get_by_role("listitem")).to_contain_text([node.url.split("/")[2]])
    servers = page.get_by_role("region", name="Cache").get_by_role("listitem")
    expect(servers).to_contain_text(["master", "replica"])
    states[:] = [("replica", "down"), ("master", "up")]
    expect(servers).to_contain_text(["down", "master"])
    expect(page.get_by_role("table", name="Changes")).to_contain_text("replica up → master up")
    page.route("**/admin/cluster", lambda route: route.abort())
    expect(console.verdict).to_contain_text("last known state")
    expect(servers).to_have_count(2)


@pytest.mark.slow
def test_the_badge_speaks_for_the_cluster_or_says_that_it_cannot(
    open_console: ConsoleFactory, node: PoisonNode
) -> None:
    """The node itself is healthy all the time. The badge leads to the reason."""

    def without_worker(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"] |= {"status": "degraded", "problems": ["no worker"]}
        route.fulfill(json=document)

    console = open_console(node.url, polls_fast=True)
    expect(console.status).to_have_text("Healthy")
    console.page.route("**/admin/cluster", without_worker)
    expect(console.status).to_have_text("Cluster degraded")
    expect(console.status).to_have_class("degraded")
    console.status.click()
    expect(console.verdict.get_by_role("heading")).to_have_text("The cluster is degraded")
    expect(console.verdict).to_contain_text("No worker.")
    console.page.route("**/admin/cluster", lambda route: route.fulfill(status=403))
    expect(console.status).to_have_text("This node: healthy")
    expect(console.verdict).to_contain_text("cannot read /admin/cluster")


@pytest.mark.slow
def test_a_failed_poll_keeps_the_faults_and_the_tokens(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """The failure is a finding itself. An occasional refusal is not."""

    def with_flood(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"] |= {"status": "degraded", "problems": ["no worker"]}
        document["data"]["tokens"] = [
            {"name": "crawler", "requests_per_s": 900, "refusals_per_s": 800},
            {"name": "billing", "requests_per_s": 5, "refusals_per_s": 0.1},
        ]
        route.fulfill(json=document)

    console = open_console(node.url, "deletions", polls_fast=True)
    console.page.route("**/admin/cluster", with_flood)
    console.open("status")
    expect(console.verdict).to_contain_text("crawler")

    console.page.route("**/admin/cluster", lambda route: route.fulfill(status=503))
    findings = console.verdict.get_by_role("listitem")
    expect(findings).to_contain_text(["cannot read /admin/cluster", "No worker.", "crawler"])
    expect(console.verdict).not_to_contain_text("billing")
    expect(console.verdict.get_by_role("heading")).to_have_text("This node is healthy, but needs attention")
    busiest = console.page.get_by_role("table", name="Busiest tokens")
    expect(busiest.get_by_role("link")).to_have_text(["crawler", "billing"])


@pytest.mark.slow
def test_a_rate_has_few_digits(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """It looks the same as in kvctl."""
    rates: dict[str, float] = {}

    def with_rates(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"]["metrics"]["requests_per_s"] = rates
        route.fulfill(json=document)

    console = open_console(node.url, "deletions", polls_fast=True)
    console.page.route("**/admin/cluster", with_rates)
    console.open("status")
    for rates["reads"], text in RATES:
        expect(console.get_property("Requests", parent=console.page.get_by_role("main"))).to_have_text(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("waiting", "detail", "lag"),
    [
        (5, "", "no worker"),
        (5, "the reports cannot be read now", "\N{EN DASH}"),
        (None, "", "\N{EN DASH}"),
    ],
)
def test_the_figures_of_the_queue_say_what_is_known(open_console, node, waiting, detail, lag):
    """Only workers measure the lag, so the page says that they are missing, unless their reports are."""

    def with_backlog(route: Route) -> None:
        document: Any = route.fetch().json()
        document["data"]["queue_waiting"] = waiting
        document["data"]["metrics"] |= {"workers": 0, "queue_lag_s": None, "detail": detail}
        route.fulfill(json=document)

    console = open_console(node.url, "deletions", polls_fast=True)
    console.page.route("**/admin/cluster", with_backlog)
    console.open("status")
    main = console.page.get_by_role("main")
    expect(console.get_property("Waiting messages", parent=main)).to_have_text(str(waiting or "unknown"))
    expect(console.get_property("Queue lag", parent=main)).to_have_text(lag)


@pytest.mark.slow
def test_the_status_has_all_its_parts(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """These are the traffic, the servers, the charts and this node."""
    page = open_console(node.url, "status").page
    traffic = ["Requests", "Errors", "Latency, p99", "Hit rate", "Cache staleness", "Queue lag", "Waiting messages"]
    totals = ["Nodes", "Workers", "Memory", "Connections"]
    tier = ["From this node", "Ping", "Circuit breaker", "Server"]
    this_node = ["Version", "Node", "Profile", "Largest key", "Largest value"]

    expect(page).to_have_title("Status · kvcore")
    expect(page.get_by_role("term")).to_have_text(traffic + totals + 3 * tier + this_node)
    expect(page.get_by_role("figure")).to_have_count(6)
    expect(page.get_by_role("region", name="Nodes")).to_contain_text("1 of 1 healthy")


@pytest.mark.slow
def test_the_summary_mentions_dead_letters(open_console: ConsoleFactory, tmp_path: Path) -> None:
    """Every server is up, but something is wrong."""
    with poison_node(tmp_path) as node:
        console = open_console(node.url, "status", polls_fast=True)
        expect(console.verdict).to_have_text("The cluster is healthy All tiers are up.")

        node.dead_letter("a", 1, "refused")
        expect(console.page.get_by_role("link", name="Status")).to_have_class("has-findings")
        console.verdict.get_by_role("link", name="Show the dead letters").click()
        expect(console.page.get_by_role("rowheader")).to_have_text(["a"])
