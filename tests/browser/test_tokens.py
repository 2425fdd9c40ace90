"""Tokens in the console: asked for when needed, and kept for the tab alone."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client
from tests.browser.console import Console, ConsoleFactory
from tests.support.tokens import hash_token, new_token

pytestmark = pytest.mark.slow

READER, ADMIN, TEAM = new_token(), new_token(), new_token()
SCOPES = {READER: ["read"], ADMIN: ["read", "write", "admin"], TEAM: ["read", "write"]}
DUMP_STORAGE = """async () => JSON.stringify([
    {...localStorage}, document.cookie, document.documentElement.outerHTML, location.href, history.state, window.name,
    await indexedDB.databases(), await caches.keys(),
])"""


@pytest.fixture(scope="module")
def auth_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Provide a node with three tokens."""
    file = tmp_path_factory.mktemp("tokens") / "tokens.toml"
    entries = (
        f'[[tokens]]\nname = "{scopes[-1]}"\nsha256 = "{hash_token(token).hex()}"\nscopes = {scopes}\n'
        + ('prefixes = ["team/"]\n' if token == TEAM else "")
        for token, scopes in SCOPES.items()
    )
    file.write_text("\n".join(entries), encoding="utf-8")
    with running_node({"profile": "memory", "auth.file": str(file)}) as node:
        yield node


@pytest.fixture
def auth_console(open_console: ConsoleFactory, auth_node: NodeProcess) -> Console:
    """Provide a console that asks for a token."""
    console = open_console(auth_node.url)
    expect(console.dialog("Token")).to_be_visible()
    return console


def enter_token(console: Console, token: str) -> None:
    """Enter a token."""
    console.dialog("Token").get_by_label("Token", exact=True).fill(token)
    console.press("Use token")


def test_a_valid_token_is_needed(auth_console: Console) -> None:
    """The console asks until it has a valid token, and then works."""
    enter_token(auth_console, "wrong")
    expect(auth_console.dialog("Token").get_by_role("alert")).to_contain_text("not valid")
    enter_token(auth_console, ADMIN)
    expect(auth_console.dialog("Token")).to_be_hidden()
    expect(auth_console.watch_status).to_have_text("Live")
    auth_console.create("tokens/a", "1")
    auth_console.save()
    auth_console.find("tokens/")
    expect(auth_console.item("a")).to_be_visible()


def test_a_token_with_a_prefix_sees_its_changes(auth_console: Console) -> None:
    """The console is live once the user has entered that prefix."""
    enter_token(auth_console, TEAM)
    expect(auth_console.alert).to_contain_text("prefixes")
    expect(auth_console.watch_status).to_have_text("No live updates")
    auth_console.find("team/")
    expect(auth_console.page.get_by_text("No key starts with")).to_be_visible()
    with Client(auth_console.url, token=ADMIN) as client:
        client.put("team/a", 1)
    expect(auth_console.item("a")).to_be_visible()


def test_a_missing_scope_is_named(auth_console: Console) -> None:
    """A write with a token for reading is refused, and what was typed stays."""
    enter_token(auth_console, READER)
    expect(auth_console.dialog("Token")).to_be_hidden()
    auth_console.create("tokens/b", "1")
    auth_console.press("Save")
    expect(auth_console.alert).to_contain_text("“write”")
    auth_console.expect_value("1")
    expect(auth_console.dialog("Token")).to_be_hidden()


def test_a_token_stays_in_its_tab_until_it_is_removed(auth_console: Console) -> None:
    """It survives a reload, is in no other storage and no address, and other tabs do not have it."""
    urls: list[str] = []
    auth_console.page.context.on("request", lambda request: urls.append(request.url))
    enter_token(auth_console, ADMIN)
    expect(auth_console.dialog("Token")).to_be_hidden()
    auth_console.page.reload()
    expect(auth_console.tree).to_be_visible()
    expect(auth_console.dialog("Token")).to_be_hidden()
    assert ADMIN not in auth_console.page.evaluate(DUMP_STORAGE)
    assert ADMIN not in str(auth_console.page.context.storage_state(indexed_db=True))
    assert ADMIN not in str(urls)

    other = Console(auth_console.page.context.new_page(), auth_console.url)
    other.open("keys")
    expect(other.dialog("Token")).to_be_visible()
    other.page.close()

    auth_console.press("Token")
    auth_console.press("Remove token")
    assert ADMIN not in auth_console.page.evaluate("JSON.stringify({...sessionStorage})")
    expect(auth_console.dialog("Token")).to_be_visible()
