"""The page does not freeze, and the user keeps their place."""

from typing import Final

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import Console

pytestmark = pytest.mark.slow

WATCH_TASKS: Final = """() => {
    window.longestMs = 0;
    new PerformanceObserver((list) => (longestMs = Math.max(longestMs, ...list.getEntries().map((task) => task.duration))))
        .observe({entryTypes: ["longtask"]});
}"""
READ_LONGEST: Final = (
    "() => new Promise((resolve) => requestAnimationFrame(() => setTimeout(() => resolve(longestMs), 100)))"
)
"""The browser reports a task a moment after the frame that follows it."""
MAX_TASK_MS: Final = 4000
"""Leaves room for a busy machine. Each value below has blocked an idle one for much longer."""


@pytest.mark.parametrize(
    ("value", "media_type"),
    [(b"\x01" * 20_000, "text/plain"), (b"\t" * 120_000, "text/plain"), (b"[" * 30_000 + b"]" * 30_000, "a/b+json")],
    ids=["control characters", "tabs", "nested"],
)
def test_no_value_freezes_the_page(console: Console, client: Client, key: str, value: bytes, media_type: str) -> None:
    """The user opens the value, types into it, and looks at its history."""
    client.put(key, value, media_type=media_type, ack="stored")
    console.page.evaluate(WATCH_TASKS)
    console.open_key(key)
    expect(console.heading).to_have_text(key)
    console.value.press("a")
    console.press("History")
    console.page.locator("#diff:not([aria-busy]) > div").wait_for()
    assert console.page.evaluate(READ_LONGEST) < MAX_TASK_MS


def test_pasted_control_characters_do_not_freeze_the_page(console: Console, key: str) -> None:
    """A few of them are still marked."""
    console.create(key, "")
    paste = """(field, text) => {
        const clipboardData = new DataTransfer();
        clipboardData.setData("text/plain", text);
        field.dispatchEvent(new ClipboardEvent("paste", {clipboardData}));
    }"""
    console.page.evaluate(WATCH_TASKS)
    console.value.evaluate(paste, "\x01" * 20_000)
    for name in ("ControlOrMeta+Home", "a"):
        console.value.press(name)
    assert console.page.evaluate(READ_LONGEST) < MAX_TASK_MS

    console.enter_value("")
    console.value.evaluate(paste, "a\x01")
    expect(console.value.locator(".cm-specialChar")).to_have_count(1)


def test_a_file_above_the_limit_is_not_read(console: Console, key: str) -> None:
    """The message names the setting."""
    expect(console.status).not_to_be_empty()
    console.create(key, "")
    console.file.set_input_files({"name": "large", "mimeType": "text/plain", "buffer": b"a" * (2 << 20)})
    expect(console.alert).to_contain_text("limits.max_value_bytes")


def test_an_undo_keeps_the_pages_of_the_list(console: Console, client: Client, key: str) -> None:
    """The count of all keys does not outlive the deletion."""
    client.put_many({f"{key}/{number:03}": 1 for number in range(150)}, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.item("Show more (100 shown)").click()
    console.press("Count all keys")
    expect(console.page.locator("#count-all")).to_contain_text("150 keys,")
    console.check("140")
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.item("140")).to_have_count(0)
    expect(console.button("Count all keys")).to_be_visible()
    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    expect(console.item("140")).to_be_in_viewport()


def test_a_search_keeps_the_place_in_the_value(console: Console, client: Client, key: str) -> None:
    """The open key is read again, but it has not changed."""
    client.put(key, "abc", ack="stored")
    console.read(key, "abc")
    console.value.press("End")
    with console.page.expect_response("**/raw?*"):
        console.search(key)
    expect(console.search_status).to_contain_text("1 key found")
    console.value.press("d")
    console.expect_value("abcd")


def test_opening_a_key_keeps_a_typed_search(console: Console, client: Client, key: str) -> None:
    """The search then ends a selection, and says so."""
    client.put(f"{key}/a", 1, ack="stored")
    console.open(f"keys?prefix={key}/")
    console.check("a")
    field = console.page.get_by_role("searchbox", name="Search keys")
    field.fill("half a na")
    console.item("a").click()
    console.expect_value("1")
    expect(field).to_have_value("half a na")
    console.press("Find")
    expect(console.result).to_contain_text("your selection of 1 item has ended")
