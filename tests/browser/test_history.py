"""The history of a key, and undoing a deletion."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Locator, Route, expect

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client
from tests.browser.console import Console, get_text

HOSTILE = "<img src=x onerror=alert(1)>\u202e"
HOSTILE_VERSIONS = (
    (HOSTILE.encode(), "text/html", "<img src=x onerror=alert(1)>‹U+202E›"),
    (b"\xff\x00", "image/png", "not text"),
    (b"\x01" * 60_000, "text/plain", "U+0001"),
    (b"a\n" * 30_000, "text/plain", "not shown"),
    (b"[" * 30_000 + b"]" * 30_000, "application/deep+json", "[[[["),
)
"""A value, its media type, and a text that the dialog shows for it."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Provide a node on SQLite whose keys in config/ have a history."""
    settings = {"history.prefixes": '["config/"]', "history.max_bytes": "2000000", "history.versions": "20"}
    with running_node(settings | {"store.sqlite.path": str(tmp_path_factory.mktemp("history") / "kv.db")}) as node:
        yield node


def open_history(console: Console, key: str) -> Locator:
    """Open the history of a key, and return the dialog."""
    console.open_key(key)
    console.press("History")
    return console.page.get_by_role("dialog", name="History of")


@pytest.mark.slow
def test_a_version_is_compared_and_restored_with_the_keyboard(console: Console, client: Client, key: str) -> None:
    """Only the members that differ are marked."""
    key = f"config/{key}"
    for first, last in ((1, 1), (2, 3), (2, 4)):
        client.put(key, {"first": first, **dict.fromkeys("abcdefghij", 0), "last": last})
    dialog = open_history(console, key)
    expect(dialog.get_by_role("radio").first).to_be_focused()
    expect(dialog.get_by_role("insertion")).to_have_text(['"last": 4'])
    expect(console.button("Restore")).to_be_disabled()
    keyboard = console.page.keyboard
    keyboard.press("ArrowDown")
    expect(dialog.get_by_role("deletion")).to_have_text(['"first": 1,', '"last": 1'])
    expect(dialog).to_contain_text("4 lines unchanged")
    for name in ("Tab", "ArrowDown"):
        keyboard.press(name)
    expect(dialog.get_by_role("deletion")).to_have_text(['"last": 4'])
    for name in ("Tab", "Enter"):
        keyboard.press(name)
    expect(console.value).to_contain_text('"last": 3')
    expect(console.button("History")).to_be_focused()


@pytest.mark.slow
def test_a_restore_overwrites_no_unseen_change(console: Console, client: Client, key: str) -> None:
    """A deleted key has its history too."""
    key = f"config/{key}"
    client.put(key, 1)
    client.delete(key)
    dialog = open_history(console, key)
    dialog.get_by_role("radio").last.check()
    client.put(key, 2)
    console.press("Restore")
    expect(dialog.get_by_role("alert")).to_contain_text("Somebody else")
    expect(dialog.get_by_role("radio")).to_have_count(3)
    assert get_text(client, key) == "2"
    dialog.get_by_role("radio").last.check()
    console.press("Restore")
    console.expect_value("1")


@pytest.mark.slow
def test_a_hostile_version_is_only_text(console: Console, client: Client, key: str) -> None:
    """The dialog shows it, or says why not."""
    key = f"config/{key}{HOSTILE}&version=#"
    for value, media_type, _ in reversed(HOSTILE_VERSIONS):
        client.put(key, b"b\n" * 3, media_type="text/plain")
        client.put(key, value, media_type=media_type)
    client.delete(key)
    dialog = open_history(console, key)
    for index, (_, _, text) in enumerate(HOSTILE_VERSIONS):
        dialog.get_by_role("radio").nth(1 + 2 * index).check()
        expect(dialog.get_by_role("group", name="Lines")).to_contain_text(text)
        expect(dialog.locator("img")).to_have_count(0)


@pytest.mark.slow
def test_a_key_without_a_history_names_the_setting(console: Console, client: Client, key: str) -> None:
    """Escape closes the dialog."""
    client.put(key, 1)
    dialog = open_history(console, key)
    expect(dialog).to_contain_text("history.prefixes")
    console.page.keyboard.press("Escape")
    expect(console.button("History")).to_be_focused()


@pytest.mark.slow
def test_folders_and_keys_come_back(console: Console, client: Client, key: str) -> None:
    """Later writes stay and are reported. The button outlasts a look at another view, and a failed attempt."""
    client.put_many({f"{key}/{name}": 1 for name in ("a/1", "a/2", "b", "c")}, ttl_s=600)
    console.open(f"keys?prefix={key}/")
    for name in ("a/", "b", "c"):
        console.check(name)
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 4 keys.")
    client.put_many({f"{key}/a/2": 2, f"{key}/c": 2})
    console.page.get_by_role("link", name="Status").click()
    console.page.route("**/undo", lambda route: route.abort(), times=1)
    console.press("Undo")
    expect(console.alert).to_contain_text("No response")
    console.press("Undo")
    expect(console.result).to_have_text("Restored 2 keys.")
    expect(console.alert.get_by_role("listitem")).to_contain_text(["/a/2: It was written", "/c: It was written"])
    expect(console.tree.get_by_role("treeitem")).to_have_text(["a/", "b", "c"])
    values = client.get_many(f"{key}/{name}" for name in ("a/1", "a/2", "b", "c")).values()
    assert [(value.json(), bool(value.expires_at)) for value in values] == [(1, True), (2, False)] * 2


@pytest.mark.slow
def test_the_open_key_comes_back(console: Console, client: Client, key: str) -> None:
    """It has its media type."""
    client.put(key, b"text", media_type="text/x-note")
    console.read(key, "text")
    console.delete()
    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
    value = client.get(key)
    assert value
    assert value.data == b"text"
    assert value.media_type == "text/x-note"


@pytest.mark.slow
def test_a_folder_that_does_not_fit_is_deleted_only_without_undo(console: Console, client: Client, key: str) -> None:
    """That needs a second confirmation."""
    client.put_many({f"{key}/a/{number}": bytes(60_000) for number in range(40)})
    console.open(f"keys?prefix={key}/")
    console.check("a/")
    console.press("Delete selected")
    console.confirm("Delete")
    console.press("Delete without undo")
    expect(console.dialog("Delete")).to_contain_text("That is 40 keys. You cannot undo this.")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 40 keys.")
    expect(console.button("Undo")).to_have_count(0)


@pytest.mark.slow
def test_the_question_warns_if_the_node_keeps_no_deletions(console: Console, client: Client, key: str) -> None:
    """That is the response of a node with `history.undo_s = 0`."""
    client.put(f"{key}/a/1", 1)
    page: dict[str, object] = {"data": [], "cursor": None, "enabled": False}
    console.page.route("**/deletions?*", lambda route: route.fulfill(json=page))
    console.open(f"keys?prefix={key}/")
    console.check("a/")
    console.press("Delete selected")
    expect(console.dialog("Delete")).to_contain_text("That is 1 key. You cannot undo this.")


@pytest.mark.slow
def test_a_restore_asks_before_it_changes_the_media_type(console: Console, client: Client, key: str) -> None:
    """The version then comes back with its own media type."""
    key = f"config/{key}"
    client.put(key, b"old", media_type="text/plain")
    client.put(key, "new")
    open_history(console, key).get_by_role("radio").last.check()
    console.press("Restore")
    console.confirm("Change media type")
    expect(console.media_type).to_have_value("text/plain")


@pytest.mark.slow
def test_a_restore_says_which_expiry_the_key_will_have(console: Console, client: Client, key: str) -> None:
    """A version comes back with the time to live that it was written with."""
    key = f"config/{key}"
    for value, ttl_s in enumerate((None, 7200, 86_400)):
        client.put(key, value, ttl_s=ttl_s)
    dialog = open_history(console, key)
    dialog.get_by_role("radio").nth(2).check()
    expect(dialog).to_contain_text("the key never expires, instead of on")
    dialog.get_by_role("radio").nth(1).check()
    expect(dialog).to_contain_text("the key expires in 2 hours, instead of on")

    console.press("Restore")
    expect(console.get_property("Expires")).to_contain_text(re.compile("in (119|120) minutes"))


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["select", "restore", "conflict"])
def test_a_version_that_has_dropped_out_is_not_offered(console: Console, client: Client, key: str, cause: str) -> None:
    """Newer versions push it out while the dialog is open."""

    def push_out() -> None:
        for value in range(20):
            client.put(key, value)

    def push_out_first(route: Route) -> None:
        client.put(key, "other")
        response = route.fetch()
        push_out()
        route.fulfill(response=response)

    key = f"config/{key}"
    for value in ("first", "second"):
        client.put(key, value)
    dialog = open_history(console, key)
    expect(dialog.get_by_role("insertion")).to_have_text('"second"')
    if cause == "select":
        push_out()
    dialog.get_by_role("radio").last.click()
    if cause != "select":
        expect(dialog.get_by_role("group", name="Lines")).not_to_contain_text("second")
        if cause == "restore":
            push_out()
        else:
            console.page.route("**/history/revert", push_out_first)
        console.press("Restore")

    expect(dialog.get_by_role("alert")).to_contain_text("no longer kept")
    expect(dialog.get_by_role("radio")).to_have_count(20)
    expect(console.button("Restore anyway")).to_have_count(0)


@pytest.mark.slow
def test_a_version_that_cannot_be_shown_can_be_downloaded(console: Console, client: Client, key: str) -> None:
    """Otherwise the user would have to restore it in order to see it."""
    key = f"config/{key}"
    client.put(key, b"\xff\x00")
    client.put(key, 1)
    dialog = open_history(console, key)
    dialog.get_by_role("radio").last.check()
    expect(dialog).to_contain_text("It has 2 B.")
    assert console.download("Download") == b"\xff\x00"
