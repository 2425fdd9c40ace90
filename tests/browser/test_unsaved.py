"""Unsaved edits: the console asks before it replaces them."""

from collections.abc import Callable
from typing import Final
from urllib.parse import quote

import pytest
from playwright.sync_api import FilePayload, expect

from kvcore.client import Client
from tests.browser.console import BLOCKS_UNLOAD, Console, get_text

pytestmark = pytest.mark.slow

FILE: Final[FilePayload] = {"name": "notes.txt", "mimeType": "text/plain", "buffer": b"from a file"}

EDITS: Final[dict[str, Callable[[Console], object]]] = {
    "another text": lambda console: console.enter_value("mine"),
    "no text": lambda console: console.enter_value(""),
    "another media type": lambda console: console.media_type.fill("text/plain"),
    "another time to live": lambda console: console.ttl.fill("60"),
    "a file": lambda console: console.file.set_input_files(FILE),
}


def keep_editing(console: Console) -> None:
    """Choose to keep editing, which has the focus."""
    expect(console.button("Keep editing")).to_be_focused()
    console.page.keyboard.press("Enter")
    expect(console.dialog("Discard changes")).to_be_hidden()


def test_every_kind_of_edit_is_protected_until_it_is_saved(console: Console, client: Client, key: str) -> None:
    """The console and the browser ask from the first change until it is saved, and not before or after."""
    for number, edit in enumerate(EDITS.values()):
        name = f"{key}/{number}"
        client.put(name, "a")
        console.read(name, "a")
        expect(console.heading).to_have_text(name)
        assert not console.page.evaluate(BLOCKS_UNLOAD)
        edit(console)
        console.page.get_by_role("link", name="New key").click()
        keep_editing(console)
        expect(console.heading).to_have_text(name)
        assert console.page.evaluate(BLOCKS_UNLOAD)
        console.media_type.fill("text/plain")
        console.save(changes_media_type=True)
        assert not console.page.evaluate(BLOCKS_UNLOAD)


def test_going_back_keeps_an_edit_or_discards_it(console: Console, client: Client, key: str) -> None:
    """The address always names the key in the editor."""
    for name in ("a", "b"):
        client.put(f"{key}/{name}", name)
        console.read(f"{key}/{name}", name)
    console.enter_value("mine")
    console.page.go_back()
    keep_editing(console)
    console.expect_value("mine")
    expect(console.page).to_have_url(f"{console.url}/#keys?key={key}/b")
    console.open_key(f"{key}/a")
    console.confirm("Discard changes")
    console.expect_value("a")
    assert get_text(client, f"{key}/b") == '"b"'


def test_a_late_response_does_not_replace_what_was_typed(console: Console, client: Client, key: str) -> None:
    """Before the value of a slow read replaces newer text, the console asks."""
    client.put(f"{key}/a", "a")
    client.put(f"{key}/b", "b")
    console.read(f"{key}/a", "a")
    with console.delay_responses(f"/raw?key={quote(f'{key}/b', safe='')}"):
        console.open_key(f"{key}/b")
        console.enter_value("mine")
    keep_editing(console)
    console.expect_value("mine")


def test_what_is_typed_during_a_save_is_still_unsaved(console: Console, client: Client, key: str) -> None:
    """Only what was sent counts as saved."""
    console.create(key, '"sent"')
    with console.delay_responses(f"/raw?key={quote(key, safe='')}"):
        console.press("Save")
        console.enter_value('"and more"')
    expect(console.result).to_contain_text("Saved")
    assert console.page.evaluate(BLOCKS_UNLOAD)
    console.save()
    assert get_text(client, key) == '"and more"'


def test_the_name_of_a_new_key_is_an_edit(console: Console, client: Client, key: str) -> None:
    """A search leaves it alone, and opening another key asks first."""
    client.put(key, "a")
    console.page.get_by_role("link", name="New key").click()
    console.key.fill("a/long/name")
    console.search(key)
    console.item(key).wait_for()
    expect(console.key).to_have_value("a/long/name")
    console.item(key).click()
    keep_editing(console)
    expect(console.key).to_have_value("a/long/name")


def test_an_upload_asks_before_it_replaces_an_edit(console: Console, client: Client, key: str) -> None:
    """Ctrl+Z could not bring the edit back."""
    client.put(key, "a")
    console.read(key, "a")
    console.enter_value("mine")
    console.file.set_input_files(FILE)
    keep_editing(console)
    console.expect_value("mine")


def test_the_browser_asks_before_it_drops_an_undo_or_running_work(console: Console, client: Client, key: str) -> None:
    """It stops asking when both are gone."""
    client.put_many({f"{key}/a": "a", f"{key}/b": "b"}, ack="stored")
    console.read(f"{key}/a", "a")
    console.delete()
    expect(console.button("Undo")).to_be_visible()
    assert console.page.evaluate(BLOCKS_UNLOAD)
    console.press("Dismiss")
    assert not console.page.evaluate(BLOCKS_UNLOAD)

    console.page.route("**/keys?*values=true*", lambda _: None)
    console.press("Export all keys")
    assert console.page.evaluate(BLOCKS_UNLOAD)
    console.press("Stop export")
    expect(console.result).to_contain_text("No file was saved")
    assert not console.page.evaluate(BLOCKS_UNLOAD)
