"""Dead letters and settings in the console."""

import re
import time
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Locator, expect

from deploy.servers.nodes import running_node
from kvcore.client import Client
from tests.browser.console import Console, ConsoleFactory, get_text
from tests.support.poison_node import PoisonNode

REASON = "because <img src=/console/x onerror=alert(1)>"


def get_row(console: Console, key: str) -> Locator:
    """Return the row of a dead letter."""
    table = console.page.get_by_role("table", name="Dead letters", exact=True)
    return table.get_by_role("row").filter(has=console.page.get_by_role("rowheader", name=key, exact=True))


@pytest.mark.slow
def test_dead_letters_are_shown_replayed_and_discarded(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str
) -> None:
    """Reason and value are shown as text. A replay writes the value, and a discard has to be confirmed."""
    node.dead_letter(f"{key}/a", {"n": 1}, REASON)
    node.dead_letter(f"{key}/b", b"\x00\xff", REASON)
    console = open_console(node.url)
    console.page.get_by_role("link", name="Dead letters").click()
    first, second = get_row(console, f"{key}/a"), get_row(console, f"{key}/b")
    letter = console.page.get_by_role("region", name="Dead letter", exact=True)
    for row, value in ((first, '"n": 1'), (second, "00 ff")):
        expect(row).to_contain_text(REASON)
        row.get_by_role("button", name="Show").click()
        expect(letter).to_contain_text(value)

    first.get_by_role("button", name="Replay").click()
    expect(first).to_have_count(0)
    deadline = time.monotonic() + 60
    while get_text(client, f"{key}/a") != '{"n":1}':
        assert time.monotonic() < deadline

    second.get_by_role("button", name="Discard").click()
    console.press("Cancel")
    expect(console.dialog("Discard")).to_be_hidden()
    expect(second).to_be_visible()
    second.get_by_role("button", name="Discard").click()
    console.confirm("Discard")
    expect(second).to_have_count(0)


@pytest.mark.slow
def test_a_node_without_a_queue_has_no_dead_letters(open_console: ConsoleFactory, tmp_path: Path) -> None:
    """A bookmark of the view says so instead of showing an error."""
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as node:
        console = open_console(node.url, "dead-letters")
        expect(console.page.get_by_role("main")).to_contain_text("This node has no queue")
        expect(console.alert).to_have_count(0)


@pytest.mark.slow
def test_the_address_may_end_with_two_slashes(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """A node refuses `//admin`, so the console must not repeat the extra slash."""
    console = open_console(node.url)
    console.page.goto(f"{node.url}//#settings")
    expect(console.page.get_by_role("main")).to_contain_text("cache.backend")


@pytest.mark.slow
def test_settings_name_their_node(open_console: ConsoleFactory, node: PoisonNode, tmp_path: Path) -> None:
    """A load balancer has sent the request for the settings to another node than the health check."""
    with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db")}) as other:
        console = open_console(node.url)
        url = f"{other.url}/admin/config"
        console.page.route("**/admin/config", lambda route: route.fulfill(json=httpx.get(url).json()))
        console.open("settings")
        name = httpx.get(f"{other.url}/health").json()["node"]
        expect(console.page.get_by_role("main")).to_contain_text(f"node {name} at {other.url.removeprefix('http://')}")


@pytest.mark.slow
def test_settings_are_grouped_and_readable(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """Each setting has its value with a unit, and its source. The filter searches names and descriptions."""
    console = open_console(node.url, "settings")
    page = console.page
    for group, setting, value, source in (
        ("Cache", "cache.backend", "memory", "profile memory"),
        ("Cache", "cache.deadline_s", "100 ms", "default"),
        ("Cache", "cache.ttl_s", "1 hour", "default"),
        ("Store", "store.backend", "rejecting", "flag"),
        ("HTTP", "http.keep_alive_s", "75 seconds", "default"),
        ("Limits", "limits.buffered_bytes", "192 MiB", "default"),
    ):
        name = page.locator("th > code").get_by_text(setting, exact=True)
        row = page.locator(f"table[aria-label='{group}'] tr", has=name)
        expect(row.locator("td")).to_contain_text([value, source])
    assert re.findall(r"`|\]\(", page.get_by_role("main").inner_text()) == []
    page.get_by_label("Hide defaults").check()
    expect(page.get_by_role("table", name="Limits")).to_be_hidden()
    expect(page.get_by_role("table", name="Store")).to_be_visible()
    page.get_by_label("Hide defaults").uncheck()
    for text, setting in (("keep_alive", "http.keep_alive_s"), ("when to respond to a write", "queue.default_ack")):
        page.get_by_role("searchbox", name="Filter").fill(text)
        expect(page.locator("#settings").get_by_role("rowheader")).to_contain_text(setting)
