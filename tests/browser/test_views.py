"""Accessibility of each view, in light and dark mode, on a desktop and on a phone.

A screenshot of each is kept in .screenshots.
"""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Literal

import pytest
from playwright.sync_api import Route, ViewportSize, expect

from kvcore.client import Client, Put
from tests.browser.console import VIEWS, Console, ConsoleFactory
from tests.support.fixtures import require_tool, skip_or_fail
from tests.support.poison_node import PoisonNode, poison_node

pytestmark = pytest.mark.slow

SCREENSHOTS: Final = Path(__file__).parents[2] / ".screenshots"
AXE: Final = "axe-core@4.14.1"
SIZES: Final[dict[str, ViewportSize]] = {
    "desktop": {"width": 1280, "height": 800},
    "phone": {"width": 360, "height": 740},
}
SCHEMES: Final[tuple[Literal["light", "dark"], ...]] = ("light", "dark")
NOTE: Final = "orders/2026/note"
SVG: Final = (
    b'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 8 8"><circle cx="4" cy="4" r="3" style="fill:teal"/></svg>'
)
LONG: Final = "orders/2026/" + "-a-long-name-without-a-space" * 4
FIND_COLLISIONS: Final = """() => {
    const selector = "h1, h2, h3, dt, thead th, nav a, #tree-columns span:not(.details)";
    const headings = [...(document.querySelector("dialog[open]") ?? document).querySelectorAll(selector)]
        .filter(heading => heading.checkVisibility() && !heading.matches(".visually-hidden"))
        .map(heading => {
            const range = new Range();
            range.selectNodeContents(heading);
            return {text: heading.textContent, ...range.getBoundingClientRect().toJSON()};
        });
    const touch = (a, b) => a.left < b.right + 8 && b.left < a.right + 8 && a.top < b.bottom && b.top < a.bottom;
    return headings.flatMap((a, index) => headings.slice(0, index).filter(b => touch(a, b)).map(b => [b.text, a.text]));
}"""
"""Returns the pairs of headings whose texts are less than 8 pixels apart on one line."""


@pytest.fixture(scope="module")
def axe(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Provide the source of axe-core, which npm fetches."""
    npm = require_tool("npm")
    folder = tmp_path_factory.mktemp("axe")
    command = [npm, "install", "--ignore-scripts", "--no-audit", "--prefer-offline", "--prefix", str(folder), AXE]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if result.returncode:
        skip_or_fail(f"npm cannot fetch {AXE}: {result.stderr.strip()}")
    return (folder / "node_modules" / "axe-core" / "axe.min.js").read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def populated_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoisonNode]:
    """Provide a node that has something to show in each view."""
    with poison_node(tmp_path_factory.mktemp("populated")) as node, Client(node.url) as client:
        client.batch([Put(f"orders/2026/{number:04}", {"total": number}, ttl_s=86_400) for number in range(20)])
        client.put(LONG, [LONG], ack="stored")
        client.put(NOTE, b"two\nlines", media_type="text/plain", ack="stored")
        client.put("photos/🔑.png", bytes(range(256)) * 40, media_type="image/png", ack="stored")
        client.put("photos/logo.svg", SVG, media_type="image/svg+xml", ack="stored")
        for prefix, count in (("imports/2025/", 240), ("session:", 12), (f"{LONG}/", 1)):
            client.put_many({f"{prefix}{number}": 1 for number in range(count)})
            client.delete_prefix(prefix)
        for number in range(3):
            node.dead_letter(
                f"orders/2025/{number}", {"total": number}, "the value breaks the rule orders_total_positive"
            )
        yield node


def make_edit_stale(console: Console) -> None:
    """Edit a key that another writer then changes."""
    console.read(NOTE, "two\nlines")
    console.enter_value("three\nlines")
    with Client(console.url) as client:
        client.put(NOTE, b"two\nlines", media_type="text/plain")
    expect(console.notice).to_be_visible()


def conflict(console: Console) -> None:
    """Lose an edit against another writer."""
    make_edit_stale(console)
    console.press("Save")
    expect(console.button("Save anyway")).to_be_visible()


def show_bytes(console: Console) -> None:
    """Show a value that is not text."""
    console.open_key("photos/🔑.png")
    expect(console.editor).to_contain_text("00 01 02")


def delete_several(console: Console) -> None:
    """Ask to delete a range of keys."""
    console.find("orders/2026/")
    console.check("0001")
    console.check("0009", is_range=True)
    console.press("Delete selected")


def show_history(console: Console) -> None:
    """Show the versions of a key."""
    console.open_key(LONG)
    console.press("History")
    expect(console.page.get_by_role("group", name="Lines")).to_contain_text(LONG)


def offer_undo(console: Console) -> None:
    """Delete a folder."""
    with Client(console.url) as client:
        client.put("drafts/1", 1, ack="stored")
    console.check("drafts/")
    console.press("Delete selected")
    console.confirm("Delete")
    expect(console.button("Undo")).to_be_visible()


def check_keys(console: Console) -> None:
    """Check some keys in a folder."""
    console.item("orders/2026/").click()
    expect(console.row("orders/2026/")).to_contain_text("22 keys")  # a row that has left the screen is not counted
    console.check("0001")
    console.check("photos/")
    console.row("orders/2026/").get_by_text("22 keys").click()
    expect(console.row("orders/2026/")).to_contain_text("22 keys,")


def rename_to_existing_key(console: Console) -> None:
    """Rename a key to a name that is taken."""
    console.read(NOTE, "two\nlines")
    console.copy_key("Rename", "orders/2026/0001")
    expect(console.alert).to_be_visible()


def show_nothing(console: Console, path: str) -> None:
    """Reload a view while its list is empty."""
    console.page.route(f"**{path}?*", lambda route: route.fulfill(json={"data": [], "cursor": None, "enabled": True}))
    console.page.reload()
    expect(console.page.get_by_text("There are no")).to_be_visible()


def open_menu(console: Console) -> None:
    """Open the menu of a key."""
    console.read("orders/2026/0001", '{\n"total": 1\n}')
    console.press("More")


def limit_token(console: Console, address: str, text: str) -> None:
    """Open an address with a token that may only read two prefixes, and wait for a text."""
    caller = {"name": "reports", "scopes": ["read"], "prefixes": ["orders/", "photos/"]}
    console.page.route("**/whoami", lambda route: route.fulfill(json={"data": caller}))
    console.page.evaluate("sessionStorage.setItem('kvcore.token:/', 'any')")
    console.open(address)
    console.page.reload()
    expect(console.page.get_by_text(text).first).to_be_visible()


def show_image(console: Console) -> None:
    """Show an image and its text."""
    console.open_key("photos/logo.svg")
    expect(console.editor.get_by_role("img")).to_be_visible()


def disconnect_node(console: Console) -> None:
    """Open a key while the node does not respond."""
    expect(console.item("orders/2026/")).to_be_visible()
    console.page.route("**/*", lambda route: route.abort())
    console.open_key(NOTE)
    expect(console.editor.get_by_role("alert")).to_contain_text("No response")
    expect(console.status).to_have_text("Unreachable")


def list_tokens(console: Console, **fields: object) -> None:
    """Show a token of each kind. A new token is accepted too."""
    common: dict[str, object] = {"scopes": ["read", "write"], "prefixes": [""], "expires_at": None, "created_at": None}
    stored = common | {"source": "store", "created_at": "2026-01-01T00:00:00Z", "created_by": "operator"}
    tokens: list[dict[str, object]] = [
        common | {"name": "operator", "source": "file"},
        stored | {"name": "operator", "shadowed": True},
        stored | {"name": "x" * 100, "prefixes": [LONG, "a/"], "expires_at": "2026-01-02T00:00:00Z", "expired": True},
    ]
    responses = {"GET": {"data": tokens, **fields}, "POST": {"data": tokens[0] | {"token": "kvc_" + "x" * 43}}}
    console.page.route("**/admin/tokens", lambda route: route.fulfill(json=responses[route.request.method]))
    console.press("Reload")
    expect(console.button("Revoke operator")).to_be_visible()


def fill_new_token(console: Console) -> None:
    """Show every field of a new token."""
    list_tokens(console)
    dialog = console.fill_new_token("shop", "shop/")
    dialog.get_by_label("admin").check()
    dialog.get_by_label("Expires").select_option(label="At a chosen time")
    dialog.get_by_label("Local time").fill("2100-01-01T12:00")


def show_secret(console: Console) -> None:
    """Create a token."""
    fill_new_token(console)
    console.press("Create token")
    expect(console.button("Copy token")).to_be_visible()


def explain_revocation(console: Console) -> None:
    """Ask how to revoke a token of the file."""
    list_tokens(console)
    console.press("How to revoke operator")


def show_busy_tokens(console: Console) -> None:
    """Show many tokens with refusals. An identity provider can choose any name."""

    def add_tokens(route: Route) -> None:
        document = route.fetch().json()
        names = ["<img src=x>", LONG, *"abcde"]
        document["data"]["tokens"] = [{"name": name, "requests_per_s": 12_345, "refusals_per_s": 3} for name in names]
        route.fulfill(json=document)

    console.page.route("**/admin/cluster", add_tokens)
    console.press("Show more tokens")
    expect(console.page.get_by_role("table", name="Busiest tokens").get_by_role("link")).to_have_count(7)


STATES: Final[dict[str, tuple[str, Callable[[Console], object]]]] = {
    **{
        view: (view, lambda console: expect(console.page.get_by_text("Loading").filter(visible=True)).to_have_count(0))
        for view in VIEWS
    },
    "empty": ("keys?prefix=none/", lambda console: expect(console.page.get_by_text("No key starts")).to_be_visible()),
    "no-deletions": ("deletions", lambda console: show_nothing(console, "/deletions")),
    "no-letters": ("dead-letters", lambda console: show_nothing(console, "/admin/dead-letters")),
    "search": ("keys?prefix=orders/&search=01", lambda console: expect(console.tree).to_contain_text("0019")),
    "flat": ("keys", lambda console: console.page.get_by_label("Flat list").check()),
    "no-match": ("keys?search=none", lambda console: expect(console.page.get_by_text("No name")).to_be_visible()),
    "rename": ("keys", rename_to_existing_key),
    "menu": ("keys", open_menu),
    "prefixes": ("keys", lambda console: limit_token(console, "keys", "2026/")),
    "read-only": ("keys", lambda console: limit_token(console, f"keys?key={NOTE}", "lines")),
    "denied": ("keys", lambda console: limit_token(console, "settings", "This view needs")),
    "long": ("keys", lambda console: console.read(LONG, f'[\n"{LONG}"\n]')),
    "unreachable": ("keys", disconnect_node),
    "new": ("keys", lambda console: console.create("orders/", "{oops")),
    "outdated": ("keys", make_edit_stale),
    "conflict": ("keys", conflict),
    "bytes": ("keys", show_bytes),
    "image": ("keys", show_image),
    "checked": ("keys", check_keys),
    "delete": ("keys", delete_several),
    "history": ("keys", show_history),
    "undo": ("keys", offer_undo),
    "token": ("keys", lambda console: console.press("Token")),
    "token-list": ("tokens", list_tokens),
    "damaged-tokens": ("tokens", lambda console: list_tokens(console, damaged=True, detail="the tokens are damaged")),
    "new-token": ("tokens", fill_new_token),
    "token-secret": ("tokens", show_secret),
    "file-token": ("tokens", explain_revocation),
    "busy-tokens": ("status", show_busy_tokens),
    "limited-status": ("keys", lambda console: limit_token(console, "status", "This node is healthy")),
    "letter": ("dead-letters", lambda console: console.button("Show").first.click()),
    "discard": ("dead-letters", lambda console: console.button("Discard").first.click()),
}


@pytest.mark.parametrize("state", STATES)
def test_a_view_is_accessible(open_console: ConsoleFactory, populated_node: PoisonNode, axe: str, state: str) -> None:
    """The view has no violation that axe-core calls serious, no headings that collide, and no scrolling sideways."""
    view, prepare = STATES[state]
    console = open_console(populated_node.url, view, reduced_motion="reduce", viewport=SIZES["desktop"])
    prepare(console)
    page = console.page
    page.evaluate(axe)
    SCREENSHOTS.mkdir(exist_ok=True)
    for name, size in SIZES.items():
        page.set_viewport_size(size)
        for scheme in SCHEMES:
            page.emulate_media(color_scheme=scheme)
            page.screenshot(path=SCREENSHOTS / f"{state}-{name}-{scheme}.png")
            if (name, scheme) != ("phone", "dark"):
                # Dark mode changes only colours, so the other rules would find the same again.
                options = {"resultTypes": ["violations"]} | (
                    {"runOnly": ["color-contrast"]} if scheme == "dark" else {}
                )
                violations = page.evaluate("async options => (await axe.run(document, options)).violations", options)
                assert [each for each in violations if each["impact"] in ("serious", "critical")] == [], (name, scheme)
        assert page.evaluate("document.scrollingElement.scrollWidth - innerWidth") <= 0, name

    page.set_viewport_size({"width": 390, "height": 780})
    assert page.evaluate(FIND_COLLISIONS) == []


@pytest.mark.parametrize("width", [320, 390])
def test_no_tab_is_cut_off_on_a_phone(open_console: ConsoleFactory, populated_node: PoisonNode, width: int) -> None:
    """A node with a queue has the most tabs."""
    console = open_console(populated_node.url, viewport={"width": width, "height": 640})
    tabs = console.page.get_by_role("navigation", name="Main").get_by_role("link")
    expect(tabs).to_have_count(len(VIEWS))
    SCREENSHOTS.mkdir(exist_ok=True)
    console.page.screenshot(path=SCREENSHOTS / f"tabs-{width}.png")

    edges = tabs.evaluate_all("tabs => tabs.map(tab => tab.getBoundingClientRect().right)")
    assert max(edges) <= width
