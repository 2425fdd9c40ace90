"""The console's times, errors and results are true, and do not get in the way."""

import json
import re
from datetime import UTC, datetime, timedelta
from typing import Final

import pytest
from playwright.sync_api import Locator, Route, expect

from deploy.nginx.error_pages import ERROR_PAGES
from kvcore.client import Client
from tests.browser.console import Console, ConsoleFactory
from tests.support.poison_node import PoisonNode

pytestmark = pytest.mark.slow

PHONE_WIDTH: Final = 390
IS_UNCOVERED: Final = """(button) => {
    const { x, width, top, bottom } = button.getBoundingClientRect();
    return [top + 1, bottom - 1].every((y) => document.elementFromPoint(x + width / 2, y) === button);
}"""


def expect_uncovered(button: Locator) -> None:
    """Wait until a button can be pressed without scrolling."""
    button.page.wait_for_function(IS_UNCOVERED, arg=button.element_handle())


def save_in_vain(console: Console, error: str) -> None:
    """Save, and wait for an error."""
    console.press("Save")
    expect(console.alert).to_contain_text(error)


def test_the_time_left_is_neither_halved_nor_overstated(console: Console, client: Client, key: str) -> None:
    """A second after a write with a round time to live, the time left is shown in a smaller unit."""
    expires_at = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1000)
    client.put(key, 1, expires_at=expires_at)
    console.open_key(key)

    for ttl, text in (
        (timedelta(minutes=2), "in 119 seconds"),
        (timedelta(hours=2), "in 119 minutes"),
        (timedelta(days=2), "in 47 hours"),
        (timedelta(days=3), "in 71 hours"),
        (timedelta(days=30), "in 29 days"),
        (timedelta(days=90), "in 89 days"),
        (timedelta(days=730), "in 23 months"),
    ):
        console.set_node_time(expires_at - ttl)
        expect(console.get_property("Expires")).to_contain_text(text)


@pytest.mark.parametrize("has_codemirror", [True, False])
def test_a_syntax_error_stays_until_it_is_corrected(console: Console, key: str, *, has_codemirror: bool) -> None:
    """An edit, a switch to text and an upload can each correct the value."""
    if not has_codemirror:
        console.page.route("**/codemirror.js", lambda route: route.fulfill(body="", content_type="text/javascript"))
        console.page.reload()

    console.create(key, "[1]]]")
    save_in_vain(console, "not valid JSON")
    console.value.press("End")
    console.value.press("Backspace")
    expect(console.alert).to_be_visible()
    console.value.press("Backspace")
    expect(console.alert).to_be_hidden()

    console.enter_value("[")
    save_in_vain(console, "not valid JSON")
    console.edit_as("Text")
    expect(console.alert).to_be_hidden()

    console.edit_as("JSON")
    save_in_vain(console, "not valid JSON")
    console.file.set_input_files({"name": "a.json", "mimeType": "application/json", "buffer": b"[]"})
    console.confirm("Discard changes")
    expect(console.alert).to_be_hidden()


def test_other_errors_of_the_editor_go_with_their_cause(console: Console, client: Client, key: str) -> None:
    """A corrected charset, name or string removes its error. A conflict outlasts edits of the value."""
    client.put(key, 1, ack="stored")
    console.create(key, "é")
    console.media_type.fill("text/plain; charset=latin1")
    save_in_vain(console, "needs UTF-8")
    console.media_type.fill("application/json")
    expect(console.alert).to_be_hidden()

    console.enter_value(r'"a\r\nb\n"')
    console.edit_as("Text")
    expect(console.alert).to_contain_text("mixed line breaks")
    console.enter_value('"a"')
    expect(console.alert).to_be_hidden()

    console.key.fill("k" * 70_000)
    save_in_vain(console, "long")
    console.key.fill(key)
    expect(console.alert).to_be_hidden()

    save_in_vain(console, "already exists")
    console.enter_value("2")
    expect(console.alert).to_be_visible()
    console.key.fill(f"{key}2")
    expect(console.alert).to_be_hidden()


@pytest.mark.parametrize("height", [568, 664, 780])
def test_a_result_does_not_cover_save(open_console: ConsoleFactory, node: PoisonNode, key: str, height: int) -> None:
    """On a phone, both the result and the button are visible, even if the button was at the edge of the screen."""
    console = open_console(node.url, viewport={"width": PHONE_WIDTH, "height": height}, is_mobile=True)
    console.create(key, "1")

    for _ in ("new key", "existing key"):
        console.button("Save").evaluate("(button) => button.scrollIntoView(false)")
        console.save()
        expect_uncovered(console.button("Save"))
        expect(console.result).to_be_in_viewport(ratio=1)


def test_a_result_does_not_cover_the_buttons_for_dead_letters(
    open_console: ConsoleFactory, node: PoisonNode, key: str
) -> None:
    """The result and these buttons both stick to the bottom of the screen."""
    for number in range(8):
        node.dead_letter(f"{key}/{number}", number, "refused")
    console = open_console(node.url, "dead-letters", viewport={"width": PHONE_WIDTH, "height": 664})
    rows = console.page.get_by_role("row").filter(has_text=key)

    rows.first.get_by_role("button", name="Replay").click()
    expect(rows).to_have_count(7)
    rows.first.get_by_role("checkbox").check()
    expect(console.result).to_be_visible()
    expect_uncovered(console.button("Replay selected"))

    # Other tests share the node.
    for checkbox in rows.get_by_role("checkbox").all():
        checkbox.check()
    console.press("Replay selected")
    expect(rows).to_have_count(0)


def test_an_export_says_what_reads_its_file(console: Console, client: Client, key: str) -> None:
    """The result names the command, and the refusal of a second export goes when the first export ends."""
    client.put(f"{key}/a", 1, ack="stored")
    console.open(f"keys?prefix={key}/")
    expect(console.item("a")).to_be_visible()

    console.page.locator("#export-all").evaluate("(button) => { button.click(); button.click(); }")
    expect(console.result).to_contain_text("kvctl import")
    expect(console.alert).to_be_hidden()


def fail_as_proxy(route: Route) -> None:
    """Respond as our NGINX does when no node responds."""
    route.fulfill(status=503, json=json.loads(ERROR_PAGES[0].body) | {"outcome": "unknown"})


def test_a_failed_poll_asks_nothing_of_the_user(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """The user has sent no request, and has changed nothing."""
    console = open_console(node.url, "status", polls_fast=True)
    expect(console.verdict).to_contain_text("healthy")
    console.page.route(re.compile("/(health|metrics|admin)"), fail_as_proxy)
    expect(console.verdict).to_contain_text("No node responded")
    expect(console.page.locator("#live-note")).to_contain_text("no node responded")
    assert not re.search("again|change may", console.page.locator("#view-status").inner_text())


@pytest.mark.parametrize(("view", "target"), [("settings", "**/admin/config"), ("history", "**/history?*")])
def test_a_failed_read_can_be_repeated(console: Console, key: str, view: str, target: str) -> None:
    """These views have no "Reload". A read cannot have changed anything."""
    console.page.route(target, fail_as_proxy, times=1)
    if view == "settings":
        console.open(view)
    else:
        console.open_key(key)
        console.press("History")

    alert = console.alert.filter(has_text="no node responded")
    expect(alert).to_be_visible()
    expect(alert).not_to_contain_text("may have been made")
    console.press("Try again")
    expect(console.page.get_by_text("history.prefixes").first).to_be_visible()
    expect(alert).to_have_count(0)


def test_a_cut_response_is_not_shown_as_a_value(console: Console, client: Client, key: str) -> None:
    """A proxy has dropped the length, and has died within the body. Saving that value would cut the key for good."""
    client.put(key, 123456, ack="stored")
    console.page.route("**/raw?*", lambda route: route.fulfill(response=route.fetch(), body="123"))
    console.open_key(key)
    expect(console.alert).to_contain_text("Incomplete response")
