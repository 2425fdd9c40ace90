"""The values in the list of keys, and the flat list."""

import pytest
from playwright.sync_api import Request, Route, expect

from deploy.servers.nodes import running_node
from kvcore.client import Client
from tests.browser.console import Console, ConsoleFactory
from tests.support.poison_node import PoisonNode

PREVIEWS = [
    (b'"false"', "application/json", '"false"'),
    (b"null", "application/json", "null"),
    (b'{\n  "value": 12345678901234567890\n}\n', "application/json", '{ "value": 12345678901234567890 }'),
    (b"<img src=x onerror=alert(1)>", "text/html", "<img src=x onerror=alert(1)>"),
    ("a\u202eb\nc".encode(), "text/plain", "a\u2039U+202E\u203ab\u2039LF\u203ac"),
    (b"caf\xe9", "text/plain; charset=iso-8859-1", "café"),
    (b"a", "text/plain; charset=none", "text/plain"),
    (b"\x89PNG", "image/png", "binary"),
    (b"\x80" * 2000, "application/octet-stream", "binary"),
    (b"", "text/plain", "empty"),
    ("🔑".encode() * 256, "text/plain", "🔑" * 120 + "…"),
    (b"1.10", "application/json", "1.10"),
]
"""A value, its media type, and what the list shows."""


def record_reads(console: Console) -> list[str]:
    """Return a list that receives each key that the page reads in a batch."""
    keys: list[str] = []

    def record(request: Request) -> None:
        if request.url.endswith("/batch") and request.post_data_json:
            keys.extend(operation["key"] for operation in request.post_data_json["operations"])

    console.page.on("request", record)
    return keys


@pytest.mark.slow
def test_a_flat_list_shows_values_and_follows_changes(console: Console, client: Client, key: str) -> None:
    """The list has no folders until the user asks for them again."""
    client.put(f"{key}/user:7:active", value=True)
    console.open(f"keys?prefix={key}/")
    console.page.get_by_label("Flat list").check()
    expect(console.preview("user:7:active")).to_have_text("true")

    client.put_many({f"{key}/user:7:active": False, f"{key}/user:8:name": "a"})
    expect(console.tree.locator(".preview")).to_have_text(["false", '"a"'])
    console.page.get_by_label("Flat list").uncheck()
    expect(console.tree.get_by_role("treeitem")).to_have_text(["user:"])


@pytest.mark.slow
def test_a_flat_list_has_pages_and_is_remembered(console: Console, client: Client, key: str) -> None:
    """A key beyond the first page can be opened, and deleted."""
    names = [f"user:{number:03}:profile" for number in range(120)]
    client.put_many({f"{key}/{name}": 1 for name in names})
    console.page.get_by_label("Flat list").check()
    console.open(f"keys?prefix={key}/&key={key}/{names[-1]}")
    console.page.reload()
    expect(console.tree.get_by_role("treeitem")).to_have_text([*names[:100], "Show more (100 shown)", names[-1]])

    console.delete()
    console.item("Show more (100 shown)").click()
    expect(console.tree.get_by_role("treeitem")).to_have_text(names[:-1])


@pytest.mark.slow
def test_a_preview_is_exact_and_harmless(console: Console, client: Client, key: str) -> None:
    """Numbers keep their digits, markup stays text, and invisible characters get names."""
    for number, (value, media_type, _) in enumerate(PREVIEWS):
        client.put(f"{key}/{number:02}", value, media_type=media_type)
    console.open(f"keys?prefix={key}/")
    expect(console.tree.locator(".preview")).to_have_text([text for _, _, text in PREVIEWS])


@pytest.mark.slow
def test_only_small_values_on_the_screen_are_read(console: Console, client: Client, key: str) -> None:
    """Without "Show values", no value is read at all."""
    client.put(f"{key}/00", b"x" * 1025, media_type="text/csv")
    client.put_many({f"{key}/{number:02}": number for number in range(1, 100)})
    console.page.get_by_label("Show values").uncheck()
    console.page.reload()
    reads = record_reads(console)
    console.open(f"keys?prefix={key}/")
    console.check("01")
    assert reads == []

    console.page.get_by_label("Show values").check()
    expect(console.preview("01")).to_have_text("1")
    expect(console.preview("00")).to_have_text("text/csv")
    assert f"{key}/00" not in reads
    assert f"{key}/99" not in reads

    console.item("99").scroll_into_view_if_needed()
    expect(console.preview("99")).to_have_text("99")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["rate limit", "queued write"])
def test_a_failed_preview_is_tried_again(
    open_console: ConsoleFactory, node: PoisonNode, client: Client, key: str, fault: str
) -> None:
    """Meanwhile, the list does not show the old value as if it were current."""

    def fail(route: Route) -> None:
        if fault == "rate limit":
            route.fulfill(status=429)
        else:
            route.fulfill(json={"data": [{"status": 200, "value": 1, "version": "0" * 24}]})

    client.put(f"{key}/a", 1)
    console = open_console(node.url, f"keys?prefix={key}/", polls_fast=True)
    expect(console.preview("a")).to_have_text("1")

    console.page.route("**/batch", fail)
    client.put(f"{key}/a", 2)
    expect(console.preview("a")).to_have_text("not loaded")
    console.page.unroute("**/batch")
    expect(console.preview("a")).to_have_text("2")


@pytest.mark.slow
def test_a_grown_value_does_not_hide_its_neighbours(console: Console, client: Client, key: str) -> None:
    """A value that has become large since the listing shows its media type."""

    def grow(route: Route) -> None:
        if f"{key}/b" in (route.request.post_data or ""):
            route.fulfill(json={"data": [{"status": 200, "value": "x" * 1_000_000}]})
        else:
            route.continue_()

    client.put_many({f"{key}/{name}": 1 for name in "abc"})
    console.page.route("**/batch", grow)
    console.open(f"keys?prefix={key}/")
    expect(console.tree.locator(".preview")).to_have_text(["1", "application/json", "1"])


@pytest.mark.slow
def test_previews_respect_a_low_limit_for_batches(open_console: ConsoleFactory) -> None:
    """The console makes its batches smaller."""
    with running_node({"profile": "memory", "limits.batch_operations": "2"}) as node, Client(node.url) as client:
        for name in "abc":
            client.put(name, 1)
        console = open_console(node.url, polls_fast=True)
        expect(console.tree.locator(".preview")).to_have_text(["1"] * 3)


@pytest.mark.slow
def test_the_version_is_short_until_it_is_clicked(console: Console, client: Client, key: str) -> None:
    """A click shows and selects the whole version."""
    written = client.put(key, 1)
    console.open_key(key)
    version = console.editor.get_by_text(written.version)
    assert len(version.inner_text()) == 10

    version.click()
    assert version.inner_text() == written.version
    assert console.page.evaluate("getSelection().toString().trim()") == written.version
