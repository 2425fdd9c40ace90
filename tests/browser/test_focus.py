"""The keyboard keeps its place when the button that it has pressed goes away."""

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import PHONE, Console, ConsoleFactory
from tests.support.poison_node import PoisonNode

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["Save anyway", "Discard my change", "Discard my edits"])
def test_the_focus_stays_with_the_key_after_a_conflict(console: Console, client: Client, key: str, name: str) -> None:
    """Each of these buttons removes itself."""
    client.put(key, "first")
    console.read(key, "first")
    console.enter_value("mine")
    client.put(key, "theirs")
    if name != "Discard my edits":
        console.press("Save")
    console.button(name).press("Enter")
    expect(console.heading).to_be_focused()
    expect(console.alert).to_have_count(0)


@pytest.mark.parametrize("options", [{}, PHONE], ids=["desktop", "phone"])
def test_the_focus_goes_to_the_next_key_after_a_deletion(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str, options: dict
) -> None:
    """It returns to the tree after "Undo" too."""
    client.put_many({f"{key}/{name}": 1 for name in "abc"}, ack="stored")
    console = open_console(node.url, f"keys?prefix={key}/&key={key}/b", **options)
    expect(console.page.locator("#tree [aria-selected=true]")).to_have_count(1)
    console.delete()
    expect(console.item("c")).to_be_focused()
    console.button("Undo").press("Enter")
    expect(console.item("b")).to_be_visible()
    expect(console.item("c")).to_be_focused()


def test_the_focus_stays_in_a_dialog_and_in_the_list(console: Console, client: Client, key: str) -> None:
    """No code of these buttons moves the focus."""
    client.put_many({f"{key}/{name}": 1 for name in "ab"}, ack="stored")
    console.open(f"keys?prefix={key}/&key={key}/a")
    console.copy_key("Rename", f"{key}/b")
    expect(console.alert).to_contain_text("already exists")
    with console.delay_requests("POST"):
        console.button("Replace that key").press("Enter")
        expect(console.page.get_by_label("New name")).to_be_focused()
    expect(console.result).to_contain_text("Renamed")

    console.search("b")
    expect(console.page.locator("#search-status")).to_contain_text("1 key found")
    with console.delay_requests("GET"):
        with console.page.expect_request("**/keys?*"):
            console.page.get_by_role("link", name="Clear").press("Enter")
        # Anything may draw the tree again while it is still empty, such as a change from the feed.
        console.page.locator("#show-values").dispatch_event("change")
    expect(console.item("b")).to_be_focused()


def test_a_key_named_like_its_folder_keeps_the_focus(console: Console, client: Client, key: str) -> None:
    """Otherwise Delete would ask for the whole folder."""
    client.put_many({f"{key}/a/": 1, f"{key}/a/b": 1}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.item("a/").click()
    console.item(f"{key}/a/").focus()
    client.put(f"{key}/a/c", 1, ack="stored")
    expect(console.item("c")).to_be_visible()
    console.page.keyboard.press("Delete")
    expect(console.dialog("Delete")).to_contain_text("Delete 1 key?")


def test_a_cancelled_delete_leaves_no_key_selected(console: Console, client: Client, key: str) -> None:
    """Otherwise the next Delete would ask for that key again, and not for the key with the focus."""
    client.put_many({f"{key}/{name}": 1 for name in "ab"}, ack="stored")
    console.open(f"keys?prefix={key}/")
    for name in "ab":
        console.item(name).press("Delete")
        expect(console.dialog("Delete").get_by_role("listitem")).to_have_text([f"{key}/{name}"])
        console.press("Cancel")
        expect(console.button("Delete selected")).to_be_hidden()
