"""The tree of keys: folders, links, columns, and deleting several keys."""

from datetime import UTC, datetime
from urllib.parse import quote

import pytest
from playwright.sync_api import Route, expect

from kvcore.client import Client, Put
from tests.browser.console import Console, ConsoleFactory
from tests.support.poison_node import PoisonNode


def fill(console: Console, client: Client, key: str, *names: str) -> None:
    """Write keys in the folder of the test, and show that folder."""
    client.batch([Put(f"{key}/{name}", 1) for name in names], ack="stored")
    console.open(f"keys?prefix={key}/")
    expect(console.item(names[0])).to_be_visible()


def list_names(client: Client, key: str) -> list[str]:
    """Return the keys in the folder of the test."""
    return [item.key.removeprefix(f"{key}/") for item in client.page(f"{key}/").items]


@pytest.mark.slow
def test_colons_and_slashes_form_folders(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str
) -> None:
    """One request lists the folders, however many keys they have. New keys go to the right folder."""
    names = [f"{folder}{number}" for folder in ("a:", "b:x/", "c/x:") for number in range(250)] + ["b:z", "c/z"]
    client.batch([Put(f"{key}/{name}", 1) for name in names], ack="stored")
    console = open_console(node.url, "status")
    urls: set[str] = set()
    console.page.on("request", lambda request: urls.add(request.url))
    console.open(f"keys?prefix={key}/")
    items = console.tree.get_by_role("treeitem")
    expect(items).to_have_text(["a:", "b:", "c/"])
    assert len([url for url in urls if "delimiter" in url]) == 1
    console.item("b:").click()
    console.item("c/").click()
    client.put(f"{key}/b:y:1", 1)
    expect(items).to_have_text(["a:", "b:", "x/", "y:", "z", "c/", "x:", "z"])
    console.item("y:").click()
    console.item("1").click()
    expect(console.heading).to_have_text(f"{key}/b:y:1")
    console.page.get_by_role("link", name="New key").click()
    expect(console.key).to_have_value(f"{key}/b:y:")


def test_a_chain_of_folders_is_one_row(console: Console, client: Client, key: str) -> None:
    """The row splits when the chain gets a branch, and deleting a row deletes only what its name covers."""
    client.put(f"{key}/redis/1/:1:session", 1, ack="stored")
    console.open(f"keys?prefix={key}/")
    items = console.tree.get_by_role("treeitem")
    console.item("redis/1/:1:").click()
    expect(items).to_have_text(["redis/1/:1:", "session"])
    expect(console.item("session")).to_have_attribute("aria-level", "2")

    console.check("redis/1/:1:")
    client.put(f"{key}/redis/2/job", 1, ack="stored")
    expect(items).to_have_text(["redis/", "1/:1:", "session", "2/"])
    expect(console.item("session")).to_have_attribute("aria-level", "3")

    console.press("Delete selected")
    console.confirm("Delete")
    expect(items).to_have_text(["redis/2/"])
    assert list_names(client, key) == ["redis/2/job"]


@pytest.mark.parametrize("width", [360, 800, 1200])
@pytest.mark.slow
def test_a_long_name_keeps_the_columns_in_place(console: Console, client: Client, key: str, width: int) -> None:
    """Its end stays visible, because that is where generated names differ."""
    long_name = "django.contrib.sessions.cache0054sn7k2m9x4q8w1e5r3t6y0uabcdefgh"
    console.page.set_viewport_size({"width": width, "height": 700})
    fill(console, client, key, "a", long_name)

    for column in (".preview", ".details"):
        short, long = (console.row(name).locator(column).bounding_box() for name in ("a", long_name))
        assert short
        assert long
        assert (long["x"], long["height"]) == (short["x"], short["height"])
    expect(console.item(long_name).get_by_text("abcdefgh", exact=True)).to_be_in_viewport(ratio=1)


@pytest.mark.parametrize("width", [360, 1280])
@pytest.mark.slow
def test_a_link_reveals_a_key_beyond_the_first_pages(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, width: int
) -> None:
    """The pages before it are not loaded, and it keeps its row when the folder changes."""
    folder = f"far{width}:"
    names = [f"{folder}{number:03}/x" for number in range(300)] + [f"{folder}299/{number:03}" for number in range(300)]
    client.batch([Put(name, 1) for name in names], ack="stored")
    console = open_console(node.url, f"keys?key={folder}299/250", viewport={"width": width, "height": 700})
    selected = console.page.locator("[aria-selected=true]")
    expect(selected).to_have_text("250")
    if width == 360:
        console.page.get_by_role("link", name="All keys").click()
    expect(console.item("250")).to_be_in_viewport()
    expect(console.item("Show more (100 shown)")).to_have_count(2)
    if width != 360:
        client.put(f"{folder}299/!", 1)
        expect(console.item("!")).to_be_attached()
        expect(selected).to_be_in_viewport()


@pytest.mark.slow
def test_a_link_to_a_missing_key_adds_no_folder(console: Console, client: Client, key: str) -> None:
    """The editor says that the key does not exist."""
    client.put(f"{key}/a", 1, ack="stored")
    with console.page.expect_response(lambda response: response.url.endswith("&limit=1")):
        console.open(f"keys?prefix={key}/&key={key}/b/c")
    expect(console.alert).to_contain_text("does not exist")
    expect(console.tree.get_by_role("treeitem")).to_have_text(["a"])


@pytest.mark.slow
def test_a_folder_is_counted_on_request(console: Console, client: Client, key: str) -> None:
    """The count covers all pages and subfolders. A click, the key C and the button below the tree start it."""
    for folder in "xy":
        client.batch([Put(f"{key}/b/{folder}/{number}", 10) for number in range(768)], ack="stored")
    fill(console, client, key, "a", "c/1")
    console.row("b/").get_by_text("1,000+ keys").click()
    expect(console.row("b/")).to_contain_text("1,536 keys, 3 KiB")
    expect(console.item("b/")).to_have_attribute("aria-expanded", "false")
    console.item("c/").press("c")
    expect(console.page.get_by_role("status").filter(has_text="/c/ has 1 key, 1 B.")).to_be_attached()
    console.press("Count all keys")
    expect(console.button("1,538 keys, 3 KiB")).to_be_visible()


@pytest.mark.slow
def test_only_visible_folders_are_counted(console: Console, client: Client, key: str) -> None:
    """A folder is counted when it scrolls into view, and again when it changes."""
    urls: list[str] = []
    console.page.on("request", lambda request: urls.append(request.url))
    fill(console, client, key, "!", *(f"{number:02}/a" for number in range(90)))
    expect(console.row("00/")).to_contain_text("1 key")
    client.put(f"{key}/00/deep/b", 1)
    expect(console.row("00/")).to_contain_text("2 keys")

    console.item("89/").focus()
    expect(console.item("89/")).to_have_accessible_description("1 key")
    assert [url for url in urls if "%2F45%2F" in url] == []


@pytest.mark.slow
def test_a_folder_is_opened_alone(console: Console, client: Client, key: str) -> None:
    """The path above the tree leads back."""
    fill(console, client, key, "a", "b/1")
    console.item("b/").press("o")
    expect(console.tree.get_by_role("treeitem")).to_have_text(["1"])
    console.page.get_by_role("group", name="Current folder").get_by_role("link").last.click()
    expect(console.tree.get_by_role("treeitem")).to_have_text(["a", "b/"])


@pytest.mark.slow
def test_a_count_can_be_stopped(console: Console, client: Client, key: str) -> None:
    """It then shows a lower bound."""
    for folder in "xy":
        client.batch([Put(f"{key}/b/{folder}/{number}", 10) for number in range(768)], ack="stored")
    fill(console, client, key, "a")
    expect(console.row("b/")).to_contain_text("1,000+ keys")
    with console.delay_responses(f"/keys?prefix={quote(f'{key}/b/', safe='')}&limit=1000"):
        console.row("b/").get_by_text("1,000+ keys").click()
        console.row("b/").get_by_text("Counting").click()
    expect(console.row("b/")).to_contain_text("at least 1,000 keys")


@pytest.mark.slow
def test_the_tree_shows_when_keys_expire(console: Console, client: Client, key: str) -> None:
    """The column follows changes and the time."""
    fill(console, client, key, "a")
    expect(console.row("a")).to_contain_text("never")
    client.put(f"{key}/a", 1, ttl_s=12_600)
    expect(console.row("a")).to_contain_text("in 3h")
    console.set_node_time(datetime(2100, 1, 1, tzinfo=UTC))
    expect(console.row("a")).to_contain_text("expired")


@pytest.mark.slow
def test_keys_and_folders_are_deleted_after_a_confirmation(console: Console, client: Client, key: str) -> None:
    """A folder goes with all its pages. The editor closes if its key is among them."""
    client.batch([Put(f"{key}/e/{number}", 1) for number in range(600)], ack="stored")
    client.batch([Put(f"{key}/e/x{number}", 1) for number in range(600)], ack="stored")
    fill(console, client, key, "a", "b", "c", "d", "e0")
    console.item("b").click()
    console.check("a")
    console.check("c", is_range=True)
    console.check("e/")
    console.press("Delete selected")
    expect(console.dialog("Delete")).to_contain_text(
        "Delete 1 folder with all keys in it, and 3 keys? That is 1,203 keys."
    )
    expect(console.dialog("Delete").get_by_role("listitem")).to_have_text(
        [f"{key}/{n}" for n in ("a", "b", "c", f"e/ (1,200 keys) {key}/e/0 {key}/e/1 {key}/e/10 …")]
    )
    console.press("Cancel")
    assert list_names(client, key)[:4] == ["a", "b", "c", "d"]
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 1,203 keys.")
    expect(console.tree.get_by_role("treeitem")).to_have_text(["d", "e0"])
    expect(console.editor.get_by_text("Select a key")).to_be_visible()
    expect(console.alert).to_have_count(0)
    assert list_names(client, key) == ["d", "e0"]


@pytest.mark.slow
def test_several_keys_are_deleted_with_the_keyboard(console: Console, client: Client, key: str) -> None:
    """Ctrl+A takes no folder. A key that is unchecked in a checked folder stays."""
    fill(console, client, key, "a", "b/1", "b/2", "c")
    keyboard = console.page.keyboard
    console.item("a").press("Control+A")
    expect(console.tree.get_by_role("treeitem", checked=True)).to_have_text(["a", "c"])
    for name in ("Escape", "Space", "ArrowDown", "Space", "ArrowRight"):
        keyboard.press(name)
    expect(console.tree.get_by_role("treeitem", checked=True)).to_have_text(["a", "b/", "1", "2"])
    for name in ("ArrowDown", "Space", "Delete"):
        keyboard.press(name)
    expect(console.button("Cancel")).to_be_focused()
    keyboard.press("Shift+Tab")
    keyboard.press("Enter")
    expect(console.result).to_have_text("Deleted 2 keys.")
    expect(console.item("1")).to_be_focused()
    assert list_names(client, key) == ["b/1", "c"]


@pytest.mark.slow
def test_keys_that_were_not_deleted_are_reported(console: Console, client: Client, key: str) -> None:
    """A changed key stays, and an outage ends the attempt. A second attempt deletes the rest."""

    def fail(route: Route) -> None:
        route.fulfill(status=503, json={"title": "Unavailable", "detail": "the store is down"})

    fill(console, client, key, "a", "b", "c", "d", "e")
    console.page.get_by_role("checkbox", name="Select the keys").check()
    console.press("Delete selected")
    client.put(f"{key}/b", 2, ack="stored")
    client.delete(f"{key}/c", ack="stored")
    console.page.route("**/kv?key=*%2Fd", fail, times=1)
    console.confirm("Delete")
    expect(console.alert).to_contain_text("Could not delete 3 of 5.")
    expect(console.alert.get_by_role("listitem")).to_contain_text(
        ["/b: Somebody else", "/d: Unavailable", "remaining 1"]
    )
    expect(console.result).to_have_text("Deleted 1 key.")
    assert list_names(client, key) == ["b", "d", "e"]
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.result).to_have_text("Deleted 3 keys.")
    expect(console.page.get_by_role("searchbox", name="Search keys")).to_be_focused()
