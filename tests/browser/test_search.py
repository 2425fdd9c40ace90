"""Searching for any part of a name, and for a pattern."""

import random
import re

import pytest
from playwright.sync_api import Route, expect

from kvcore.cli._glob import compile_glob
from kvcore.client import Client, Put
from tests.browser.console import Console

FILTER_NAMES = """async ([patterns, names]) => {
    const {Glob} = await import(new URL("glob.js", document.querySelector("script[src]").src));
    const globs = patterns.map(pattern => new Glob(pattern));
    return globs.map(glob => names.filter(name => name.startsWith(glob.prefix) && glob.test(name)));
}"""


def fill(console: Console, client: Client, key: str, names: list[str]) -> None:
    """Write keys in the folder of the test, and show that folder."""
    for start in range(0, len(names), 1000):
        client.batch([Put(f"{key}/{name}", 1) for name in names[start : start + 1000]], ack="stored")
    console.open(f"keys?prefix={key}/")
    expect(console.page.get_by_role("group", name="Current folder")).to_be_visible()


@pytest.mark.slow
def test_any_part_of_a_name_is_found(console: Console, client: Client, key: str) -> None:
    """The list is flat, case does not matter, and no character has a special meaning."""
    fill(console, client, key, ["a/b:É.(1", "c/é.(/d", "éx("])
    console.search("é.(")
    expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/a/b:É.(1", f"{key}/c/é.(/d"])
    expect(console.tree.locator("mark")).to_have_text(["É.(", "é.("])
    expect(console.search_status).to_have_text("2 keys found, 3 searched")
    expect(console.tree.locator(".preview")).to_have_text(["1", "1"])

    console.search("nothing")
    expect(console.page.get_by_text("No name contains “nothing”")).to_be_visible()


@pytest.mark.slow
def test_matches_work_like_the_keys_of_the_tree(console: Console, client: Client, key: str) -> None:
    """They can be opened and deleted, follow changes, and survive a reload."""
    fill(console, client, key, ["a/x1", "b/x2", "c"])
    console.search("x")
    console.item(f"{key}/a/x1").click()
    console.expect_value("1")
    console.page.reload()
    expect(console.search_status).to_have_text("2 keys found, 3 searched")

    client.put_many({f"{key}/d/x3": 1, f"{key}/d/y": 1})
    console.check(f"{key}/b/x2")
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/a/x1", f"{key}/d/x3"])

    console.page.get_by_role("link", name="Clear").click()
    expect(console.tree.get_by_role("treeitem")).to_have_text(["a/", "x1", "c", "d/"])


@pytest.mark.slow
def test_a_search_is_stopped_and_continued(console: Console, client: Client, key: str) -> None:
    """A key that begins with the text is found before its page. A rate limit only delays the search."""
    fill(console, client, key, [*(f"{number:04}" for number in range(1500)), "y-z", "z"])
    held: list[Route] = []
    next_page = re.compile(r"limit=1000&cursor=")
    console.page.route(next_page, lambda route: held.append(route))
    console.search("z")
    expect(console.search_status).to_have_text("1 key found, 1,000 searched so far")
    console.press("Stop")
    expect(console.button("Continue")).to_be_focused()

    console.page.unroute(next_page)
    console.page.route(next_page, lambda route: route.fulfill(status=429, json={"title": "Too many"}), times=1)
    console.press("Continue")
    expect(console.search_status).to_have_text("2 keys found, 1,502 searched")
    expect(console.alert).to_have_count(0)


@pytest.mark.slow
def test_a_search_pauses_after_many_matches(console: Console, client: Client, key: str) -> None:
    """It continues in the middle of a page, and skips no key."""
    names = [f"{number:03}x" for number in range(150)]
    fill(console, client, key, names)
    console.search("x")
    expect(console.search_status).to_have_text("100 keys found, 100 searched so far")
    console.press("Continue")
    expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/{name}" for name in names])


@pytest.mark.slow
def test_a_search_after_starts_with_covers_the_folder(console: Console, client: Client, key: str) -> None:
    """The beginning of a name does not limit the next search."""
    fill(console, client, key, ["checkout", "new-checkout"])
    console.find(f"{key}/checkout")
    expect(console.tree.get_by_role("treeitem")).to_have_text(["checkout"])
    console.search("checkout")
    expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/checkout", f"{key}/new-checkout"])


@pytest.mark.slow
def test_a_wildcard_makes_a_pattern(console: Console, client: Client, key: str) -> None:
    """Only the keys with the beginning of the pattern are listed. "Contains" still finds the wildcard itself."""
    fill(console, client, key, ["user:7:profile", "user:7:profiles", "user:8:Profile", "a*b"])
    console.page.get_by_role("searchbox", name="Search keys").fill(f"{key}/user:*:profile")
    console.press("Find")
    expect(console.search_status).to_have_text("1 key found, 3 searched")

    console.item(f"{key}/user:7:profile").click()
    console.page.reload()
    expect(console.search_status).to_have_text("1 key found, 3 searched")
    client.put_many({f"{key}/user:9:cart": 1, f"{key}/user:9:profile": 1})
    expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/user:7:profile", f"{key}/user:9:profile"])

    console.search("user:*", mode="Pattern")
    expect(console.page.get_by_text("A pattern must match the whole name")).to_contain_text("Begin the pattern with")
    expect(console.search_status).to_have_text("0 keys found, 0 searched")
    console.search("*", mode="Contains")
    expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/a*b"])


@pytest.mark.slow
def test_only_a_star_makes_a_pattern(console: Console, client: Client, key: str) -> None:
    """A pasted name with brackets or a question mark is found."""
    names = ["items[0]", "page?id=1"]
    fill(console, client, key, names)
    for name in names:
        console.page.get_by_role("searchbox", name="Search keys").fill(name)
        console.press("Find")
        expect(console.tree.get_by_role("treeitem")).to_have_text([f"{key}/{name}"])


@pytest.mark.slow
def test_patterns_select_the_same_names_as_in_kvctl(console: Console) -> None:
    """That includes malformed patterns. Many stars do not freeze the page."""
    choices = random.Random(0)
    characters = [*"abcA/.*?[]^!-\\\n\uffff🔑"]
    parts = [*characters, "*", "*", "]", "]", "[", "[^", "[!", "[a-", "-a]"]
    patterns = ["".join(choices.choices(parts, k=choices.randint(1, 6))) for _ in range(5000)]
    names = characters + ["".join(choices.choices(characters, k=choices.randint(2, 4))) for _ in range(100)]

    for pattern, found in zip(patterns, console.page.evaluate(FILTER_NAMES, [patterns, names]), strict=True):
        assert found == list(filter(compile_glob(pattern).fullmatch, names)), pattern
    assert console.page.evaluate(FILTER_NAMES, [["*a" * 20 + "b"], ["a" * 65_536]]) == [[]]


@pytest.mark.slow
def test_a_finished_search_offers_the_matches_that_it_has_no_room_for(
    console: Console, client: Client, key: str
) -> None:
    """The keys are written after the search has ended."""
    fill(console, client, key, ["x"])
    console.search("x")
    expect(console.search_status).to_have_text("1 key found, 1 searched")
    client.put_many({f"{key}/{number:03}x": 1 for number in range(149)}, ack="stored")
    expect(console.search_status).to_have_text("More keys match than these 100")
    console.press("Continue")
    expect(console.search_status).to_have_text("150 keys found, 150 searched")


@pytest.mark.slow
def test_starts_with_stays_in_the_open_folder(console: Console, client: Client, key: str) -> None:
    """So do an empty text, and the link that creates a missing key."""
    fill(console, client, key, ["apple", "banana"])
    items = console.tree.get_by_role("treeitem")
    for text, names in (("a", ["apple"]), (f"{key}/b", ["banana"]), ("", ["apple", "banana"])):
        console.find(text)
        expect(items).to_have_text(names)

    console.open(f"keys?prefix={key}/&key={key}/cherry")
    console.page.get_by_role("link", name="Create it").click()
    expect(console.page).to_have_url(f"{console.url}/#keys?prefix={key}/&new={key}/cherry")
