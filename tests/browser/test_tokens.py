"""Tokens in the console: asked for when needed, and kept for the tab alone."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.auth.tokens import digest_of, new_token
from kvcore.client import Client
from tests.browser.console import Console, Opened

pytestmark = pytest.mark.slow

READER, ADMIN, TEAM = new_token(), new_token(), new_token()
SCOPES = {READER: ["read"], ADMIN: ["read", "write", "admin"], TEAM: ["read", "write"]}
EVERYTHING_KEPT = """async () => JSON.stringify([
    {...localStorage}, document.cookie, document.documentElement.outerHTML, location.href, history.state, window.name,
    await indexedDB.databases(), await caches.keys(),
])"""


@pytest.fixture(scope="module")
def guarded_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Give a node with three tokens."""
    file = tmp_path_factory.mktemp("tokens") / "tokens.toml"
    entries = (
        f'[[tokens]]\nname = "{scopes[-1]}"\nsha256 = "{digest_of(token).hex()}"\nscopes = {scopes}\n'
        + ('prefixes = ["team/"]\n' if token == TEAM else "")
        for token, scopes in SCOPES.items()
    )
    file.write_text("\n".join(entries), encoding="utf-8")
    with running_node({"profile": "memory", "auth.file": str(file)}) as node:
        yield node


@pytest.fixture
def guarded(opened: Opened, guarded_node: NodeProcess) -> Console:
    """Give a console that asks for a token."""
    console = opened(guarded_node.url)
    expect(console.dialog("Token")).to_be_visible()
    return console


def give(console: Console, token: str) -> None:
    """Enter a token."""
    console.dialog("Token").get_by_label("Token", exact=True).fill(token)
    console.press("Use token")


def test_a_valid_token_is_needed(guarded: Console) -> None:
    """The console asks until it has a valid token, and then works."""
    give(guarded, "wrong")
    expect(guarded.dialog("Token").get_by_role("alert")).to_contain_text("not valid")
    give(guarded, ADMIN)
    expect(guarded.dialog("Token")).to_be_hidden()
    expect(guarded.watching).to_have_text("Live")
    guarded.create("tokens/a", "1")
    guarded.save()
    guarded.find("tokens/")
    expect(guarded.item("a")).to_be_visible()


def test_a_token_with_a_prefix_sees_its_changes(guarded: Console) -> None:
    """The console is live once the user has entered that prefix."""
    give(guarded, TEAM)
    expect(guarded.alert).to_contain_text("prefixes")
    expect(guarded.watching).to_have_text("No live updates")
    guarded.find("team/")
    expect(guarded.page.get_by_text("No key starts with")).to_be_visible()
    with Client(guarded.url, token=ADMIN) as client:
        client.put("team/a", 1)
    expect(guarded.item("a")).to_be_visible()


def test_a_missing_scope_is_named(guarded: Console) -> None:
    """A write with a token for reading is refused, and what was typed stays."""
    give(guarded, READER)
    expect(guarded.dialog("Token")).to_be_hidden()
    guarded.create("tokens/b", "1")
    guarded.press("Save")
    expect(guarded.alert).to_contain_text("“write”")
    guarded.expect_value("1")
    expect(guarded.dialog("Token")).to_be_hidden()


def test_a_token_stays_in_its_tab_until_it_is_removed(guarded: Console) -> None:
    """It survives a reload, is in no other storage and no address, and other tabs do not have it."""
    requested: list[str] = []
    guarded.page.context.on("request", lambda request: requested.append(request.url))
    give(guarded, ADMIN)
    expect(guarded.dialog("Token")).to_be_hidden()
    guarded.page.reload()
    expect(guarded.tree).to_be_visible()
    expect(guarded.dialog("Token")).to_be_hidden()
    assert ADMIN not in guarded.page.evaluate(EVERYTHING_KEPT)
    assert ADMIN not in str(guarded.page.context.storage_state(indexed_db=True))
    assert ADMIN not in str(requested)

    other = Console(guarded.page.context.new_page(), guarded.url)
    other.open("keys")
    expect(other.dialog("Token")).to_be_visible()
    other.page.close()

    guarded.press("Token")
    guarded.press("Remove token")
    assert ADMIN not in guarded.page.evaluate("JSON.stringify({...sessionStorage})")
    expect(guarded.dialog("Token")).to_be_visible()
