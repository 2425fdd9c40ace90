"""The Deletions view: recent deletions by prefix, and undoing them."""

import re

import httpx
import pytest
from playwright.sync_api import Locator, Route, expect

from kvcore.client import Client
from kvcore.wire.history import DAMAGED_RECORD
from tests.browser.console import PHONE, Console, ConsoleFactory, get_text
from tests.support.poison_node import PoisonNode


def get_row(console: Console, prefix: str) -> Locator:
    """Return the row of a deletion."""
    return console.page.get_by_role("row").filter(has=console.page.get_by_role("rowheader", name=prefix, exact=True))


def test_a_deletion_by_another_client_is_listed_and_undone(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str
) -> None:
    """The row has the prefix, the number of keys, the author and the time. A key that was written since stays."""
    for folder in "ab":
        client.put_many({f"{key}/{folder}/{number}": 1 for number in range(3)})
        client.delete_prefix(f"{key}/{folder}/")
    client.put(f"{key}/b/0", 2)
    console = open_console(node.url, "deletions")
    first, second = get_row(console, f"{key}/a/"), get_row(console, f"{key}/b/")
    expect(first.get_by_role("cell")).to_contain_text(["3 keys", re.compile("now|ago"), "in 23 hours", "Undo"])
    first.get_by_role("button", name="Undo").click()
    console.confirm("Restore")
    expect(first).to_contain_text("Restored")
    expect(first.get_by_role("button")).to_have_count(0)
    assert get_text(client, f"{key}/a/2") == "1"

    second.get_by_role("button", name="Undo").click()
    console.confirm("Restore")
    expect(console.result).to_have_text("Restored 2 keys.")
    expect(console.alert).to_contain_text("/b/0: It was written after the deletion.")
    expect(second).to_contain_text("3 keys, 2 restored")
    assert get_text(client, f"{key}/b/0") == "2"


@pytest.mark.slow
def test_older_deletions_are_shown_on_request(open_console: ConsoleFactory, node: PoisonNode, key: str) -> None:
    """If the list cannot be read, the view says so."""
    with httpx.Client(base_url=node.url) as http:
        for number in range(51):
            http.put(f"/kv/{key}/{number}/a", json=1).raise_for_status()
            http.delete("/keys", params={"prefix": f"{key}/{number}/"}).raise_for_status()
    console = open_console(node.url, "deletions")
    expect(console.page.get_by_role("rowheader")).to_have_count(50)
    console.press("Show more")
    expect(get_row(console, f"{key}/0/")).to_be_visible()
    console.page.route("**/deletions?*", lambda route: route.abort())
    console.press("Reload")
    expect(console.alert).to_contain_text("No response")


@pytest.mark.slow
def test_the_open_list_follows_the_deletions(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str
) -> None:
    """A new row does not take the focus from an older one. A phone also says how long the undo lasts."""
    client.put_many({f"{key}/{folder}/1": 1 for folder in "ab"}, ack="stored")
    client.delete_prefix(f"{key}/a/")
    console = open_console(node.url, "deletions", polls_fast=True, **PHONE)
    undo = get_row(console, f"{key}/a/").get_by_role("button", name="Undo")
    undo.focus()

    client.delete_prefix(f"{key}/b/")
    expect(get_row(console, f"{key}/b/").get_by_text("in 23 hours")).to_be_visible()
    expect(undo).to_be_focused()


@pytest.mark.slow
def test_a_list_of_many_pages_is_polled_less_often(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """A token that may see few deletions gets many empty pages, and each counts against its rate limit."""
    page_count, cursors = 40, []

    def respond(route: Route) -> None:
        cursors.append(int(httpx.URL(route.request.url).params.get("cursor", 0)))
        cursor = str(cursors[-1] + 1) if cursors[-1] + 1 < page_count else None
        route.fulfill(json={"data": [], "cursor": cursor, "enabled": True})

    console = open_console(node.url, polls_fast=True)
    console.page.route("**/deletions?*", respond)
    console.open("deletions")
    expect(console.page.get_by_text("There are no recent deletions.")).to_be_visible()

    listings = cursors.count(0)
    for _ in range(8):
        console.page.wait_for_event("response", lambda response: response.url.endswith("/health"))
    assert cursors.count(0) == listings


@pytest.mark.slow
def test_a_damaged_record_is_not_shown_as_a_deletion_of_all_keys(
    open_console: ConsoleFactory, node: PoisonNode
) -> None:
    """Its empty prefix only stands in for one that is unknown."""
    times = {"time": "2030-01-01T00:00:00Z", "expires_at": "2030-01-02T00:00:00Z"}
    record = {"id": "0" * 24, "prefix": "", "author": DAMAGED_RECORD, "keys": 0, "restored": 0, "complete": False}
    page = {"data": [record | times], "cursor": None, "enabled": True}
    console = open_console(node.url, "deletions")
    console.page.route("**/deletions?*", lambda route: route.fulfill(json=page))
    console.press("Reload")
    expect(get_row(console, "unknown").get_by_role("cell").first).to_have_text("unknown")
