"""Values in the console: only edits change their bytes."""

import base64
import json
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from kvcore.client import Client, Value
from tests.browser.console import Console
from tests.support.poison_node import PoisonNode

pytestmark = pytest.mark.slow

PRECISE = '{"b":1.00,"a":1e3,"big":12345678901234567890,"\\u00e9":"é\\n","twice":[]}'
EDITS = {
    "JSON on one line": (PRECISE, "application/json", "[]", "[1]"),
    "JSON on one line with spaces": ('{"a": [1, 2], "b": ", :"}\n', "application/json", "1", "3"),
    "JSON on several lines": ('{ "b":1.0,\n\t"a" : [ ] }', "application/json", "[ ]", "[ 1 ]"),
    "JSON on one line with CRLF": ('{"a":1}\r\n', "application/json", "1", "2"),
    "a string": (' "\ufeff$& \\"one\\"\\r\\n\\\\two\u2028\\r\\n"\n', "application/json", "two", "three"),
    "a string with mixed line breaks": (r'"one\r\ntwo\n"', "application/json", "two", "three"),
    "a string that holds JSON": (r'"{\"a\":1}"', "application/ld+json; profile=x", "1", "2"),
    "byte order mark and CRLF": ("\ufeffone\r\ntwo\r\n", "text/plain", "two", "three"),
    "text that is not JSON": ("# Grüße 🔑\n{oops", "text/markdown; charset=utf-8", "oops", "ouch"),
}
PNG = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)
UNTOUCHED = {
    "JSON": (PRECISE.encode(), "application/json"),
    "a string with escapes": (rb'"\u00e9\/"', "application/json"),
    "oddly spaced JSON": (b" [1 ,2,  3.0]", "application/json"),
    "invalid JSON that the node accepts": (b"{oops", "application/ld+json"),
    "not UTF-8": (b"\xff\xfe\x00\x01", "image/png"),
    "another charset": (b"abc", "text/plain; charset=utf-16"),
    "mixed line breaks": (b"a\r\nb\rc\n", "text/plain"),
    "NUL": (b"a\x00b", "text/plain"),
}


def replace_all(console: Console, old: str, new: str) -> None:
    """Replace text with the search panel of the editor."""
    console.value.press("Control+F")
    panel = console.editor.locator(".cm-search")
    panel.get_by_label("Find").fill(old)
    panel.get_by_label("Replace").fill(new)
    panel.get_by_role("button", name="replace all").click()


def read(client: Client, key: str) -> Value:
    """Return the value of a key that must exist."""
    value = client.get(key)
    assert value is not None
    return value


def test_an_edit_changes_nothing_else(console: Console, client: Client, key: str) -> None:
    """Spaces, numbers, escapes, line breaks and the media type stay as they were."""
    for number, (original, media_type, old, new) in enumerate(EDITS.values()):
        name = f"{key}/{number}"
        client.put(name, original.encode(), media_type=media_type)
        console.open_key(name)
        expect(console.heading).to_have_text(name)
        expect(console.media_type).to_have_value(media_type)
        replace_all(console, old, new)
        console.save()
        value = client.get(name)
        assert value is not None
        assert value.data == original.replace(old, new).encode()
        assert value.media_type == media_type


def test_a_value_that_was_not_edited_keeps_its_bytes(console: Console, client: Client, key: str) -> None:
    """A new time to live changes nothing else, however the editor shows the value."""
    for number, (original, media_type) in enumerate(UNTOUCHED.values()):
        name = f"{key}/{number}"
        client.put(name, original, media_type=media_type)
        console.open_key(name)
        expect(console.heading).to_have_text(name)
        expect(console.media_type).to_have_value(media_type)
        console.ttl.fill("1h")
        console.save()
        value = client.get(name)
        assert value is not None
        assert value.expires_at is not None
        assert value.data == original
        assert value.media_type == media_type


def test_a_value_of_1_mib_can_be_edited(console: Console, client: Client, key: str) -> None:
    """It is shown with a line for each member, and saved on one line."""
    rows = [{"row": row, "name": "x" * 40} for row in range(15_500)]
    original = json.dumps(rows).encode()
    assert 1_000_000 < len(original) <= 2**20
    client.put(key, original, media_type="application/json")
    console.open_key(key)
    expect(console.value).to_contain_text('"row": 1,')
    replace_all(console, '"row": 15499', '"row": "last"')
    console.save()
    value = client.get(key)
    assert value is not None
    assert value.data == original.replace(b'"row": 15499', b'"row": "last"')


def test_invalid_json_is_marked_and_refused(console: Console, client: Client, key: str) -> None:
    """The editor marks the line. The warning is shown until the next attempt, and the text stays."""
    console.create(key, '{\n"a": 1,\noops}')
    expect(console.editor.locator(".cm-lint-marker-error")).to_be_visible()
    console.press("Save")
    expect(console.alert).to_contain_text("JSON")
    assert client.get(key) is None
    console.enter_value("{}")
    console.save()
    expect(console.alert).to_have_count(0)


def test_a_value_is_edited_as_text_or_as_json(console: Console, client: Client, key: str) -> None:
    """A word that replaces a JSON value of another kind is probably a mistake, so the console asks."""
    console.create(key, "true")
    for kind, media_type in (("Text", "text/plain; charset=utf-8"), ("JSON", "application/json")):
        console.edit_as(kind)
        console.save(changes_media_type=kind == "JSON")
        assert read(client, key).data == b"true"
        assert read(client, key).media_type == media_type

    console.enter_value("False")
    console.press("Save")
    expect(console.alert).to_contain_text("not valid JSON")
    console.press("Save as text")
    console.confirm("Change media type")
    expect(console.result).to_contain_text("Saved")
    assert read(client, key).data == b"False"
    assert read(client, key).media_type == "text/plain; charset=utf-8"


def test_the_expiry_is_kept_exactly(console: Console, client: Client, key: str) -> None:
    """That holds for a save, a forced save after a renewal, and an undo, even if the browser's clock is wrong."""
    console.page.clock.set_fixed_time("2020-01-01")
    console.create(key, "1")
    console.ttl.fill("1h")
    console.save()
    expires_at = read(client, key).expires_at
    console.enter_value("2")
    console.save()
    assert read(client, key).expires_at == expires_at

    console.enter_value("3")
    client.put(key, 4, ttl_s=7200)
    expires_at = read(client, key).expires_at
    console.press("Save")
    console.press("Save anyway")
    expect(console.result).to_contain_text("Saved")
    console.delete()
    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    assert read(client, key).data == b"3"
    assert read(client, key).expires_at == expires_at


def test_an_edit_of_a_key_that_has_expired_can_be_saved(console: Console, client: Client, key: str) -> None:
    """With the old expiry, the value would vanish at once."""
    client.put(key, 1, ttl_s=3600)
    console.read(key, "1")
    console.enter_value("2")
    client.delete(key)
    console.set_node_time(datetime.now(UTC) + timedelta(days=1))
    console.press("Save")
    expect(console.alert).to_contain_text("has expired")
    console.press("Save anyway")
    expect(console.result).to_contain_text("Saved")
    assert read(client, key).expires_at is None


def test_a_forced_save_does_not_send_an_expiry_that_has_passed(console: Console, client: Client, key: str) -> None:
    """The expiry can pass while "Save anyway" is on the screen."""
    client.put(key, 1, ttl_s=3600)
    console.read(key, "1")
    console.enter_value("2")
    client.delete(key)
    console.press("Save")
    expect(console.alert).to_contain_text("Somebody else deleted")

    console.set_node_time(datetime.now(UTC) + timedelta(days=1))
    console.press("Save anyway")
    expect(console.alert).to_contain_text("has expired")
    assert client.get(key) is None

    console.press("Save anyway")
    expect(console.result).to_contain_text("Saved")
    assert read(client, key).data == b"2"
    assert read(client, key).expires_at is None


def test_a_switch_to_text_is_announced_and_keeps_line_breaks(console: Console, client: Client, key: str) -> None:
    """Only JSON goes back to one line."""
    client.put(key, b'{"a":1,"b":2}', media_type="application/json")
    console.open_key(key)
    expect(console.editor).to_contain_text("stored on one line")
    console.edit_as("Text")
    expect(console.editor).to_contain_text("Saving sets the media type to text/plain")

    console.enter_value("[1,\n2]")
    console.save(changes_media_type=True)
    assert read(client, key).data == b"[1,\n2]"
    expect(console.page.locator("#value-note")).to_be_empty()


@pytest.mark.parametrize(
    ("text", "media_type"),
    [('{"a": oops}', "application/ld+json"), ("False", "application/json"), ("None\n", "application/json")],
    ids=["suffix", "False", "None"],
)
def test_a_mistyped_new_value_is_refused(
    console: Console, client: Client, key: str, text: str, media_type: str
) -> None:
    """The node would accept the object as it is, and the words as strings."""
    console.create(key, text)
    console.media_type.fill(media_type)
    console.press("Save")
    expect(console.alert).to_contain_text("not valid JSON")
    assert client.get(key) is None


def test_enter_after_a_word_is_not_saved(console: Console, client: Client, key: str) -> None:
    """The word becomes a JSON string without the line break."""
    console.create(key, "hello")
    console.value.press("Enter")
    console.save()
    assert read(client, key).data == b'"hello"'


@pytest.mark.parametrize("media_type", ["image/png", "application/octet-stream"])
def test_an_image_is_shown(console: Console, client: Client, key: str, media_type: str) -> None:
    """One that the browser cannot read is shown as bytes."""
    client.put(key, PNG, media_type=media_type)
    console.open_key(key)
    expect(console.editor.get_by_role("img")).to_be_visible()
    expect(console.editor).to_contain_text("1 \N{MULTIPLICATION SIGN} 1 pixels")
    expect(console.editor.get_by_role("group", name="First bytes")).to_be_hidden()
    client.put(key, PNG[:12], media_type=media_type)
    expect(console.editor.get_by_role("group", name="First bytes")).to_be_visible()
    expect(console.editor.get_by_role("img")).to_have_count(0)


def test_an_svg_image_can_be_edited_and_runs_nothing(console: Console, client: Client, key: str) -> None:
    """It loads nothing from the node, and its URL does not have the origin of the console."""
    target = f"{console.url}/kv/from-svg"
    svg = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="40" height="20" onload="fetch(\'{target}\')">'
        f'<script>fetch("{target}")</script><image href="{target}"/></svg>'
    )
    urls: list[str] = []
    console.page.on("request", lambda request: urls.append(request.url))
    client.put(key, svg.encode(), media_type="image/svg+xml; charset=utf-8")
    console.read(key, svg)
    image = console.editor.get_by_role("img")
    expect(image).to_have_js_property("naturalWidth", 40)
    replace_all(console, '"40"', '"60"')
    console.save()
    expect(image).to_have_js_property("naturalWidth", 60)
    assert str(image.get_attribute("src")).startswith("data:image/svg+xml;")
    assert target not in urls


def test_a_dead_letter_shows_its_image_or_text(console: Console, node: PoisonNode, key: str) -> None:
    """Only other bytes are shown as a hex dump."""
    node.dead_letter(f"{key}/image", PNG, "refused")
    node.dead_letter(f"{key}/text", b"plain words", "refused")
    console.open("dead-letters")
    letter = console.page.get_by_role("region", name="Dead letter", exact=True)
    console.page.get_by_role("row", name=f"{key}/image").get_by_role("button", name="Show").click()
    expect(letter.get_by_role("img")).to_be_visible()
    console.page.get_by_role("row", name=f"{key}/text").get_by_role("button", name="Show").click()
    expect(letter.get_by_role("group", name="Value")).to_have_text("plain words")


def test_switching_between_text_and_json_keeps_a_string(console: Console, client: Client, key: str) -> None:
    """Ctrl+Z does not bring the quotes into the text. Only an edit as JSON gives the value another type."""
    client.put(key, rb'"\u00e9\nb"', media_type="application/json")
    console.read(key, "é\nb")
    console.edit_as("JSON")
    console.expect_value(r'"\u00e9\nb"')
    console.edit_as("Text")
    console.value.press("ControlOrMeta+Z")
    console.save()
    assert read(client, key).data == rb'"\u00e9\nb"'

    for text in ("false", '"quoted"', "{oops", "line\n", ""):
        console.enter_value(text)
        console.save()
        assert client.get_json(key) == text

    console.edit_as("JSON")
    console.enter_value("false")
    console.save()
    assert client.get_json(key) is False


def test_a_string_that_text_would_change_stays_json(console: Console, client: Client, key: str) -> None:
    """The editor knows only one kind of line break."""
    client.put(key, "a\rb")
    console.read(key, r'"a\rb"')
    console.edit_as("Text")
    expect(console.alert).to_contain_text("Edit it as JSON")
    expect(console.editor.get_by_role("radio", name="JSON")).to_be_checked()
    expect(console.media_type).to_have_value("application/json")


def test_a_new_media_type_keeps_the_text(console: Console, client: Client, key: str) -> None:
    """Plain text becomes a JSON string and plain text again, with its line break."""
    client.put(key, b"word\r\n", media_type="text/plain")
    console.read(key, "word\n")
    console.edit_as("JSON")
    console.save(changes_media_type=True)
    assert client.get_json(key) == "word\r\n"

    console.page.reload()
    console.expect_value("word\n")
    console.media_type.fill("text/plain")
    console.save(changes_media_type=True)
    assert read(client, key).data == b"word\r\n"


@pytest.mark.parametrize("cause", ["switch", "field", "upload", "conflict"])
def test_a_save_asks_before_it_changes_the_media_type(console: Console, client: Client, key: str, cause: str) -> None:
    """A lost parameter is a change too. "Cancel" writes nothing."""
    client.put(key, b"1", media_type="text/csv; header=present")
    console.read(key, "1")
    console.enter_value("2")
    if cause == "switch":
        console.edit_as("JSON")
    elif cause == "field":
        console.media_type.fill("")
    elif cause == "upload":
        console.file.set_input_files({"name": "a.csv", "mimeType": "text/csv", "buffer": b"3"})
        console.confirm("Discard changes")
        console.expect_value("3")
    else:
        client.put(key, 4)
        console.press("Save")
    before = read(client, key)

    console.press("Save anyway" if cause == "conflict" else "Save")
    expect(console.dialog("Change media type")).to_contain_text(f"from “{before.media_type}”")
    console.press("Cancel")
    expect(console.dialog("Change media type")).to_be_hidden()
    assert read(client, key) == before


def test_text_that_does_not_fit_the_charset_is_refused(console: Console, client: Client, key: str) -> None:
    """The console writes only UTF-8."""
    client.put(key, b"tea", media_type="text/plain; charset=us-ascii")
    console.read(key, "tea")
    console.enter_value("thé")
    console.press("Save")
    expect(console.alert).to_contain_text("charset=utf-8")
    assert read(client, key).data == b"tea"


def test_a_time_to_live_can_have_several_units(console: Console, key: str) -> None:
    """`kvctl put --ttl` takes the same form."""
    console.create(key, "1")
    console.ttl.fill("1h30m")
    with console.page.expect_request(lambda request: request.url.endswith("&ttl=5400")):
        console.save()


def test_a_string_is_copied_as_it_is_shown(console: Console, client: Client, key: str) -> None:
    """`kvctl get` prints no quotes either."""
    console.page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    client.put(key, 'a "b"')
    console.read(key, 'a "b"')
    console.choose("Copy value")
    expect(console.result).to_contain_text("Copied")
    assert console.page.evaluate("navigator.clipboard.readText()") == 'a "b"'


@pytest.mark.slow
def test_the_hex_view_fills_its_pane(console: Console, client: Client, key: str) -> None:
    """A row has as many bytes as fit."""
    client.put(key, bytes(range(256)) * 4, ack="stored")
    console.open_key(key)
    dump = console.editor.get_by_role("group", name="First bytes")
    for width, end_of_row in ((360, "06 07  ...."), (1920, "07 08 09 0a 0b 0c 0d 0e 0f  ....")):
        console.page.set_viewport_size({"width": width, "height": 700})
        expect(dump).to_contain_text(end_of_row)
        assert dump.evaluate("pane => pane.scrollWidth - pane.clientWidth") == 0


@pytest.mark.slow
def test_a_shortened_version_changes_with_each_write(console: Console, client: Client, key: str) -> None:
    """The versions of conditional writes all begin with the same 24 digits."""
    version = client.put(key, 0, ack="stored").version
    console.open_key(key)
    shown = set()
    for number in range(3):
        version = client.put(key, number, if_match=version).version
        expect(console.get_property("Version")).to_have_text(version)
        shown.add(console.get_property("Version").inner_text())
    assert len(shown) == 3
