"""The Keys view shows changes as they happen."""

import re
from pathlib import Path
from typing import Final
from urllib.parse import quote

import pytest
from playwright.sync_api import Request, Route, expect

from deploy.servers.nodes import running_node
from kvcore.client import Client, Put
from tests.browser.console import Console, ConsoleFactory
from tests.support.poison_node import PoisonNode

SET_HIDDEN: Final = """hidden => {
    Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
    document.dispatchEvent(new Event("visibilitychange"));
}"""
"""Playwright keeps every tab visible."""
RECORD_NOTICES: Final = """notice => {
    window.notices = [];
    new MutationObserver(() => notices.push(notice.textContent)).observe(notice, {childList: true});
}"""


def open_live_console(open_console: ConsoleFactory, url: str, prefix: str) -> Console:
    """Open a console that is live for a prefix."""
    console = open_console(url, f"keys?prefix={prefix}")
    expect(console.watch_status).to_have_text("Live")
    return console


@pytest.mark.slow
def test_a_change_in_one_window_appears_in_another(open_console: ConsoleFactory, node: PoisonNode, key: str) -> None:
    """The other window shows that a key is created, changed and deleted."""
    first, second = (open_live_console(open_console, node.url, f"{key}/") for _ in range(2))
    first.create(f"{key}/a", "1")
    first.save()
    second.item("a").click()
    second.expect_value("1")
    first.enter_value("222")
    first.save()
    second.expect_value("222")
    expect(second.tree).to_contain_text("3 B")
    first.delete()
    expect(second.item("a")).to_have_count(0)
    expect(second.value).to_be_hidden()


@pytest.mark.slow
def test_unsaved_edits_stay(console: Console, client: Client, key: str) -> None:
    """A notice offers the newest value, also for a key outside the tree."""
    client.put(key, 1)
    console.open(f"keys?prefix=other/&key={key}")
    console.expect_value("1")
    console.enter_value("2")
    client.delete(key)
    expect(console.notice).to_contain_text("deleted")
    client.put(key, 3)
    expect(console.notice).to_contain_text("changed")
    console.expect_value("2")
    expect(console.value).to_be_focused()
    console.press("Discard my edits")
    console.expect_value("3")
    expect(console.notice).to_be_empty()


@pytest.mark.slow
def test_an_own_save_gives_no_notice(console: Console, client: Client, key: str) -> None:
    """That holds even if the feed is faster than the response."""
    console.open(f"keys?prefix={key}&key={key}")
    expect(console.alert).to_be_visible()
    client.put(key, 1)
    console.expect_value("1")
    console.notice.evaluate(RECORD_NOTICES)
    routes: list[Route] = []
    path = re.compile(re.escape(f"/raw?key={quote(key, safe='')}") + "$")
    console.page.route(path, lambda route: routes.append(route) if route.request.method == "PUT" else route.continue_())
    console.enter_value("22")
    with console.page.expect_request(path):
        console.press("Save")
    console.enter_value("333")
    response = routes[0].fetch()
    expect(console.tree).to_contain_text("2 B")
    client.put(f"{key}-later", 1)
    expect(console.tree).to_contain_text("-later")
    routes[0].fulfill(response=response)
    expect(console.result).to_contain_text("Saved")
    client.delete(key)
    expect(console.notice).to_contain_text("deleted")
    assert len(console.page.evaluate("notices")) == 1


@pytest.mark.slow
def test_the_editor_keeps_its_position(console: Console, client: Client, key: str) -> None:
    """The caret and the scroll position stay, and the old value cannot come back with undo."""
    client.put(key, [1, *range(1000, 1300), 1])
    console.open_key(key)
    console.value.press("Control+End")
    for _ in range(60):
        console.page.keyboard.press("ArrowUp")
    expect(console.value.get_by_text("1245")).to_be_in_viewport()
    expect(console.get_property("Version")).to_contain_text(client.put(key, [2, *range(1000, 1300), 2]).version)
    console.page.evaluate("new Promise(requestAnimationFrame)")
    expect(console.value.get_by_text("1245")).to_be_in_viewport()
    console.page.keyboard.press("Control+Z")
    console.page.keyboard.type("0,")
    console.save()
    saved = client.get(key)
    assert saved is not None
    assert saved.json() == [2, *range(1000, 1241), 0, *range(1241, 1300), 2]


@pytest.mark.slow
def test_the_tree_keeps_its_position_in_a_flood(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str
) -> None:
    """Focus, scroll position and open folders stay, and a folder does not grow beyond its page."""
    client.batch([Put(f"{key}/{name}", 1) for name in ("a/first", *(f"b/{n:02}" for n in range(90)))], ack="stored")
    console = open_live_console(open_console, node.url, f"{key}/")
    console.item("a/").click()
    console.item("b/").click()
    console.item("50").focus()
    position = console.item("50").bounding_box()
    for batch in range(10):
        client.batch([Put(f"{key}/a/n{batch}-{number}", 1) for number in range(1000)], ack="stored")
    client.put(f"{key}/last", 1)
    expect(console.item("last")).to_be_attached()
    expect(console.item("Show more (100 shown)")).to_be_attached()
    expect(console.item("50")).to_be_focused()
    assert console.item("50").bounding_box() == pytest.approx(position, abs=2)
    client.delete(f"{key}/b/50")
    expect(console.item("51")).to_be_focused()


@pytest.mark.slow
def test_closed_folders_follow_their_keys(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str
) -> None:
    """A folder comes with its first key, goes with its last, and is up to date when it is opened again."""
    console = open_live_console(open_console, node.url, f"{key}/")
    items = console.tree.get_by_role("treeitem")
    client.batch([Put(f"{key}/a/1", 1), Put(f"{key}/b/1", 1)])
    console.item("a/").click()
    expect(items).to_have_text(["a/", "1", "b/"])
    console.item("a/").click()
    client.put(f"{key}/a/2", 1, ack="stored")
    client.delete(f"{key}/b/1")
    expect(items).to_have_text(["a/"])
    console.item("a/").click()
    expect(items).to_have_text(["a/", "1", "2"])


@pytest.mark.slow
def test_a_hidden_tab_gives_up_its_connection(console: Console, client: Client, key: str) -> None:
    """It shows what it has missed when it is visible again."""
    with console.page.expect_request(lambda request: "hidden_tab" in request.url and "wait=25" in request.url) as poll:
        console.find(f"{key}/")
    with console.page.expect_event("requestfailed", lambda request: request == poll.value):
        console.page.evaluate(SET_HIDDEN, arg=True)
    expect(console.watch_status).to_be_empty()
    client.put(f"{key}/a", 1, ack="stored")
    console.page.evaluate(SET_HIDDEN, arg=False)
    expect(console.item("a")).to_be_visible()


@pytest.mark.slow
def test_many_visible_windows_leave_connections_free(console: Console, client: Client, key: str) -> None:
    """No request has to wait for the end of a long poll, and every window is live."""
    context = console.page.context
    unfinished: set[Request] = set()
    context.on("request", lambda request: unfinished.add(request))  # Playwright takes no built-in method
    context.on("requestfinished", lambda request: unfinished.discard(request))
    context.on("requestfailed", lambda request: unfinished.discard(request))

    client.put(key, 1)
    windows = [Console(context.new_page(), console.url) for _ in range(6)]
    for window in windows:
        window.read(key, "1")

    # Once the long polls are used up, a window polls without waiting. A browser has six connections to a node.
    context.wait_for_event("request", lambda request: "wait=0" in request.url and "after=now" not in request.url)
    long_polls = [request for request in unfinished if re.search("wait=[1-9]", request.url)]
    assert len(long_polls) < 6

    client.put(key, 2)
    for window in windows:
        window.expect_value("2")


@pytest.mark.slow
def test_the_console_reconnects_after_a_restart(open_console: ConsoleFactory, tmp_path: Path) -> None:
    """It shows what another node has changed in the meantime."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    with running_node(settings) as first, Client(first.url) as client:
        client.put("a", 1)
        console = open_live_console(open_console, first.url, "")
        console.read("a", "1")
    expect(console.watch_status).to_contain_text("Reconnecting")
    with running_node(settings) as second, Client(second.url) as client:
        client.batch([Put("a", 2), Put("b", 1)])
    with running_node(settings | {"http.port": str(first.port)}):
        console.expect_value("2")
        expect(console.item("b")).to_be_visible()
        expect(console.watch_status).to_have_text("Live")


@pytest.mark.slow
def test_an_expired_cursor_loses_nothing(console: Console, client: Client, key: str) -> None:
    """The console lists the keys again."""
    console.page.route("**/changes?*wait=25", lambda route: route.fulfill(status=410, json={"title": "Expired"}))
    console.find(f"{key}/")
    expect(console.page.get_by_text("No key starts with")).to_be_visible()
    client.put(f"{key}/a", 1)
    expect(console.item("a")).to_be_visible()
    expect(console.alert).to_have_count(0)


@pytest.mark.slow
def test_the_console_works_without_a_feed(console: Console, key: str) -> None:
    """It says that it is not live, and shows its own changes."""
    console.page.route("**/changes?*", lambda route: route.fulfill(status=501, json={"title": "Not supported"}))
    console.find(f"{key}/")
    expect(console.watch_status).to_have_text("No live updates")
    console.create(f"{key}/a", "1")
    console.save()
    expect(console.item("a")).to_be_visible()
    expect(console.alert).to_have_count(0)
