"""The plain text area of a node that was installed without npm."""

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import Console, get_text


@pytest.mark.slow
def test_values_can_be_edited_without_codemirror(console: Console, client: Client, key: str) -> None:
    """The text area follows changes, formats JSON, and keeps the line breaks of a value."""
    console.page.route("**/codemirror.js", lambda route: route.fulfill(body="", content_type="text/javascript"))
    console.page.reload()
    field = console.editor.get_by_role("textbox", name="Value")

    client.put(key, b"a\r\nb", media_type="text/plain")
    console.open_key(key)
    expect(field).to_have_value("a\nb")
    field.fill("a\nb\n")
    console.page.keyboard.type("c/d")  # outside a field, "/" is a shortcut
    console.save()
    assert get_text(client, key) == "a\r\nb\r\nc/d"

    client.put(key, {"a": 1})
    expect(field).to_have_value('{\n  "a": 1\n}')
    field.fill('{"a":2}')
    console.choose("Format JSON")
    expect(field).to_have_value('{\n  "a": 2\n}')

    client.put(key, "a\r\nb")
    console.press("Discard my edits")
    expect(field).to_have_value("a\nb")
    field.fill("a\nc")
    console.save()
    assert client.get_json(key) == "a\r\nc"
