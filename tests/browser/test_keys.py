"""Keys in the console: finding, reading, creating and deleting them."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import Request, expect

from kvcore.client import Client, Put
from tests.browser.console import Console, ConsoleFactory, get_text
from tests.support.fixtures import require_tool
from tests.support.poison_node import PoisonNode

ODD_KEYS = {
    "slashes": "odd/a/b/",
    "empty segments": "odd//a///b",
    "leading slashes": "//odd",
    "only dots": "..",
    "dots": "odd/../../etc/./passwd",
    "percent": "odd/100%/%2F/%00",
    "query and fragment": "odd/?key=b&prefix=c#keys",
    "plus and spaces": "odd/ a+b  c ",
    "quotes and backslash": "odd/\"a\"\\'b'",
    "markup": "<img src=/console/x onerror=alert(1)><b>odd</b>",
    "emoji": "odd/🔑/👩‍👩‍👧",
    "several scripts": "odd/ключ/鍵/مفتاح",
    "control character": "odd/\x01",
    "10 KB": "odd/" + "long/" * 2048,
}


@pytest.mark.slow
def test_any_key_can_be_created_found_read_and_deleted(console: Console, client: Client) -> None:
    """The console uses a key exactly as it was typed, whatever it would mean in a URL or in HTML."""
    for odd_key in ODD_KEYS.values():
        console.create(odd_key, "1")
        console.save()
        assert get_text(client, odd_key) == "1"

        console.open("keys")
        console.find(odd_key)
        item = console.tree.get_by_role("treeitem")
        expect(item).to_have_count(1)
        item.click()
        console.expect_value("1")
        console.delete()
        expect(console.result).to_contain_text("Deleted")
        assert client.get(odd_key) is None


@pytest.mark.slow
def test_a_key_with_a_line_feed_is_not_confused_with_another(console: Console, client: Client, key: str) -> None:
    """Invisible characters are shown by name."""
    client.put(f"{key}\nx", "this", ack="stored")
    client.put(f"{key}x", "that", ack="stored")
    console.find(key)
    console.item(f"{key.removeprefix('test/')}‹LF›x").click()
    console.expect_value("this")
    console.delete()
    expect(console.result).to_contain_text("Deleted")
    assert get_text(client, f"{key}\nx") is None
    assert get_text(client, f"{key}x") == '"that"'


@pytest.mark.slow
def test_a_key_is_deleted_only_after_confirmation(console: Console, client: Client, key: str) -> None:
    """Enter and Escape close the dialog without deleting."""
    client.put(key, 1)
    console.read(key, "1")
    for press in ("Enter", "Escape"):
        console.choose("Delete")
        expect(console.button("Cancel")).to_be_focused()
        console.page.keyboard.press(press)
        expect(console.dialog("Delete")).to_be_hidden()
    expect(console.result).to_be_empty()
    assert get_text(client, key) == "1"


@pytest.mark.slow
def test_a_folder_is_listed_without_reading_the_folders_in_it(console: Console, client: Client, key: str) -> None:
    """One request lists the folders, although each has several pages of keys."""
    names = [f"{key}/{folder}/{number:03}" for folder in "abc" for number in range(250)]
    client.batch([Put(name, 1) for name in [*names, f"{key}/b", f"{key}/c0"]], ack="stored")
    urls: list[str] = []

    def on_request(request: Request) -> None:
        # Leave out counts, and the folders above this one, which the console may still be loading.
        if f"/keys?prefix={key.replace('/', '%2F')}" in request.url and "delimiter" in request.url:
            urls.append(request.url)

    console.page.on("request", on_request)
    console.find(f"{key}/")
    expect(console.tree.get_by_role("treeitem")).to_have_text(["a/", "b", "b/", "c/", "c0"])
    assert len(set(urls)) == 1
    assert len(urls) <= 2  # the writes may arrive from the change feed, and cause a reload

    console.item("b/").click()
    more = console.tree.get_by_role("treeitem", name="Show more")
    children = console.tree.locator("[aria-level='2']")
    expect(more).to_have_text("Show more (100 shown)")
    more.click()
    expect(more).to_have_text("Show more (200 shown)")
    more.click()
    expect(more).to_have_count(0)
    assert children.all_text_contents() == [f"{number:03}" for number in range(250)]


@pytest.mark.slow
def test_addresses_and_the_back_button_work(console: Console, client: Client, key: str) -> None:
    """The address of a key opens its folders. Going back shows the key before."""
    for name in ("a", "b"):
        client.put(f"{key}/folder/{name}", name, ack="stored")
    console.read(f"{key}/folder/a", "a")
    expect(console.tree.locator("[aria-selected=true]")).to_have_text("a")
    console.item("b").click()
    console.expect_value("b")
    console.page.reload()
    console.expect_value("b")
    console.page.go_back()
    console.expect_value("a")


@pytest.mark.slow
def test_a_key_is_shown_with_its_properties(console: Console, client: Client, key: str) -> None:
    """The editor shows version, size, media type, and when the key was modified and will expire."""
    console.create(key, "hello, world")
    console.media_type.fill("text/plain")
    console.ttl.fill("1h")
    started_at = datetime.now(UTC)
    console.save()
    value = client.get(key)
    assert value is not None
    assert value.expires_at is not None
    assert started_at < value.expires_at - timedelta(seconds=3599) < datetime.now(UTC) + timedelta(seconds=1)

    console.page.reload()
    expect(console.get_property("Version")).to_contain_text(value.version)
    expect(console.get_property("Size")).to_have_text("12 B")
    expect(console.get_property("Modified")).to_contain_text("ago")
    expect(console.get_property("Expires")).to_contain_text("in 59 minutes")
    expect(console.media_type).to_have_value("text/plain")


@pytest.mark.slow
def test_the_keyboard_is_enough(console: Console, client: Client, key: str) -> None:
    """A slash goes to the search, arrows move in the tree, Enter opens, Ctrl+S saves, and Tab leaves the editor."""
    client.put(f"{key}/folder/a", "a", ack="stored")
    keyboard = console.page.keyboard
    expect(console.tree.get_by_role("treeitem").first).to_be_visible()
    for name in ("/", "Shift+Tab", "s", "Tab"):  # chooses "Starts with"
        keyboard.press(name)
    keyboard.type(f"{key}/")
    keyboard.press("Enter")
    expect(console.tree.get_by_role("treeitem")).to_have_text(["folder/"])
    for _ in range(7):  # over "Find", "New key", two folders above and two options; "Select" is disabled without keys
        keyboard.press("Tab")
    expect(console.item("folder/")).to_be_focused()
    keyboard.press("ArrowRight")
    expect(console.item("a")).to_be_visible()
    keyboard.press("ArrowDown")
    keyboard.press("Enter")
    console.expect_value("a")
    expect(console.item("a")).to_be_focused()

    console.value.focus()
    keyboard.press("Control+A")
    keyboard.type("b")
    keyboard.press("Control+S")
    expect(console.result).to_contain_text("Saved")
    assert get_text(client, f"{key}/folder/a") == '"b"'
    keyboard.press("Tab")
    expect(console.media_type).to_be_focused()


@pytest.mark.slow
def test_copying(open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str) -> None:
    """The console copies the key, the version, the value as it is stored, and a curl command that works."""
    name = f"{key}/it's [a] {{key}}"
    version = client.put(name, {"n": 1}).version
    console = open_console(node.url, permissions=["clipboard-read", "clipboard-write"])
    console.read(name, '{\n"n": 1\n}')

    def copy(button: str) -> str:
        console.choose(button)
        expect(console.result).to_contain_text("Copied")
        return str(console.page.evaluate("navigator.clipboard.readText()"))

    assert [copy(f"Copy {label}") for label in ("key", "version", "value")] == [name, version, '{"n":1}']
    require_tool("curl")
    command = copy("Copy as curl")
    assert subprocess.run(command, shell=True, capture_output=True, text=True, check=True).stdout == '{"n":1}'  # noqa: S602 - it is for a shell


@pytest.mark.slow
def test_rare_actions_are_in_a_menu(console: Console, client: Client, key: str) -> None:
    """The pane has three buttons. The menu works with the keyboard, and gives the focus back."""
    client.put(key, 1)
    console.read(key, "1")
    expect(console.editor.get_by_role("button")).to_have_text(["History", "More", "Save"])
    items, keyboard = console.page.get_by_role("menuitem"), console.page.keyboard
    console.button("More").press("ArrowDown")
    expect(items.first).to_be_focused()
    keyboard.press("Escape")
    expect(items).to_have_count(0)
    for name in ("Enter", "ArrowUp", "Enter"):
        keyboard.press(name)
    expect(console.dialog("Delete")).to_be_visible()
    keyboard.press("Escape")
    expect(console.button("More")).to_be_focused()
    console.press("More")
    console.heading.click()
    expect(items).to_have_count(0)
    with console.page.expect_file_chooser():
        console.choose("Upload a file")


@pytest.mark.slow
def test_the_empty_pane_shows_how_to_write_a_first_key(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str
) -> None:
    """Both examples work as they are, whatever the prefix would mean in a shell."""
    prefix = f"{key}/it's $a/"
    console = open_console(node.url, f"keys?prefix={prefix}")
    expect(console.heading).to_have_text("Write your first key", use_inner_text=True)
    require_tool("curl")
    for name, interpreter in (("curl", "sh"), ("Python", sys.executable)):
        client.delete(f"{prefix}greeting")
        code = console.editor.get_by_role("group", name=name).inner_text()
        subprocess.run([interpreter, "-c", code], capture_output=True, check=True)
        assert get_text(client, f"{prefix}greeting") == '"Hello"'
    expect(console.item("greeting")).to_be_visible()
    expect(console.editor.get_by_text("Select a key")).to_be_visible()
