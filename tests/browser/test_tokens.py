"""Tokens in the console: asked for when needed, and kept for the tab alone."""

import os
import re
import subprocess
from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client
from tests.browser.console import Console, ConsoleFactory
from tests.support.fixtures import require_tool
from tests.support.tokens import hash_token, new_token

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
        + ('prefixes = ["team/", "user-"]\n' if token == TEAM else "")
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


@pytest.mark.slow
def test_a_valid_token_is_needed(auth_console: Console) -> None:
    """The console asks until it has a valid token, and then works."""
    auth_console.enter_token("wrong")
    expect(auth_console.dialog("Token").get_by_role("alert")).to_contain_text("not valid")
    auth_console.enter_token(ADMIN)
    expect(auth_console.dialog("Token")).to_be_hidden()
    expect(auth_console.watch_status).to_have_text("Live")
    auth_console.create("tokens/a", "1")
    auth_console.save()
    auth_console.find("tokens/")
    expect(auth_console.item("a")).to_be_visible()


@pytest.mark.slow
def test_a_token_for_some_prefixes_opens_on_them(auth_console: Console) -> None:
    """Each prefix has a link and live updates. Nothing is forbidden until the user asks for another prefix."""
    console, page = auth_console, auth_console.page
    refused: list[str] = []
    page.on("response", lambda response: refused.append(response.url) if response.status == 403 else None)
    console.enter_token(TEAM)
    expect(page.get_by_text("No key starts with “team/”")).to_be_visible()
    with Client(console.url, token=ADMIN) as client:
        client.put_many({"team/a": 1, "user-1": 2})
    expect(console.item("a")).to_be_visible()
    page.get_by_role("group", name="Prefixes of your token").get_by_role("link", name="user-").click()
    expect(console.item("user-1")).to_be_visible()
    page.get_by_role("link", name="New key").click()
    expect(console.key).to_have_value("user-")
    console.read("user-1", "2")
    expect(console.tree.locator("[aria-selected=true]")).to_have_text("user-1")
    assert refused == []
    console.open("keys?prefix=other/")
    expect(console.alert).to_contain_text("keys that begin with “team/” or “user-”")


@pytest.mark.slow
@pytest.mark.parametrize("token", [READER, TEAM], ids=["read-only", "some prefixes"])
def test_a_limited_token_counts_exports_and_searches(auth_console: Console, token: str) -> None:
    """A rename to a name outside the prefixes is refused as a whole."""
    console = auth_console
    with Client(console.url, token=ADMIN) as client:
        client.put("user-x/needle", 1)
        console.enter_token(token)
        expect(console.watch_status).to_have_text("Live")
        console.find("user-")
        expect(console.row("user-x/")).to_contain_text("1 key")
        with console.page.expect_download() as download:
            console.item("user-x/").press("e")
        assert b"needle" in download.value.path().read_bytes()

        console.search("eedl")
        expect(console.preview("user-x/needle")).to_have_text("1")
        console.item("user-x/needle").click()
        if token == TEAM:
            console.copy_key("Rename", "other/needle")
            expect(console.alert).to_contain_text("keys that begin with “team/” or “user-”")
            assert client.get("user-x/needle") is not None


@pytest.mark.slow
def test_a_read_only_token_is_offered_nothing_that_would_fail(auth_console: Console) -> None:
    """It cannot edit, delete, restore or undo. A link to a view for administrators says which scope is missing."""
    console, page = auth_console, auth_console.page
    with Client(console.url, token=ADMIN) as client:
        client.put_many({"read/a": 1, "gone/a": 1})
        client.delete_prefix("gone/")
    console.enter_token(READER)
    expect(page.get_by_role("banner")).to_contain_text("read (read-only)")
    console.read("read/a", "1")
    expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["Keys", "Deletions", "Status"])
    expect(page.get_by_role("main").get_by_role("button")).to_have_text(
        ["Find", "Count all keys", "Export all keys", "History", "More"]
    )
    expect(page.get_by_role("link", name="New key")).to_have_count(0)
    console.enter_value("2")
    console.expect_value("1")
    console.item("a").press("Delete")
    console.press("More")
    expect(page.get_by_role("menuitem")).to_have_text([re.compile("^(Copy|Download)")] * 5)
    console.press("History")
    expect(page.get_by_role("radio")).to_be_visible()
    expect(console.button("Restore")).to_have_count(0)
    console.open("deletions")
    expect(page.get_by_role("rowheader")).to_have_text(["gone/"])
    expect(console.button("Undo")).to_have_count(0)
    console.open("settings")
    expect(page.get_by_text("This view needs a token with the scope “admin”")).to_be_visible()
    console.press("Enter a token")
    console.enter_token(ADMIN)
    expect(page.get_by_role("table", name="Limits")).to_be_visible()


@pytest.mark.slow
def test_a_token_stays_in_its_tab_until_it_is_removed(auth_console: Console) -> None:
    """It survives a reload, is in no other storage and no address, and other tabs do not have it."""
    urls: list[str] = []
    auth_console.page.context.on("request", lambda request: urls.append(request.url))
    auth_console.enter_token(ADMIN)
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

    auth_console.press("Sign out")
    assert ADMIN not in auth_console.page.evaluate("JSON.stringify({...sessionStorage})")
    expect(auth_console.dialog("Token")).to_be_visible()


@pytest.mark.slow
@pytest.mark.parametrize(("token", "text"), [(READER, "This node: healthy"), (ADMIN, "Healthy")], ids=["read", "admin"])
def test_the_badge_covers_what_the_token_may_see(auth_console: Console, token: str, text: str) -> None:
    """Only an administrator sees the cluster."""
    auth_console.enter_token(token)
    expect(auth_console.page.locator("#caller")).not_to_be_empty()
    expect(auth_console.status).to_have_text(text)

    auth_console.status.click()
    expect(auth_console.page.get_by_role("region", name="Store")).to_contain_text("Circuit breaker")
    expect(auth_console.page.locator("#figures")).to_contain_text("Hit rate")
    expect(auth_console.page.get_by_role("region", name="Nodes")).to_have_count(int(token == ADMIN))


def run_curl(command: str) -> str:
    """Run a command with curl, and return its output. Fail if curl gets the token as an argument."""
    require_tool("curl")
    script = f'curl() {{ echo "$@" >&2; command curl --fail "$@"; }}\n{command}'
    environment = os.environ | {"KVCORE_TOKEN": ADMIN}
    result = subprocess.run(["bash", "-c", script], env=environment, capture_output=True, text=True, check=True)

    assert ADMIN not in result.stderr
    return result.stdout


@pytest.mark.slow
def test_no_curl_command_has_the_token_as_an_argument(auth_console: Console) -> None:
    """The console and Swagger UI show commands that take the token from a variable."""
    page = auth_console.page
    auth_console.enter_token(ADMIN)
    snippet = page.get_by_role("group", name="curl")
    expect(snippet).to_contain_text("KVCORE_TOKEN")
    run_curl(snippet.inner_text())

    page.goto(f"{auth_console.url}/docs")
    page.locator("button.authorize").click()
    page.locator("#auth-bearer-value").fill(ADMIN)
    page.keyboard.press("Enter")
    page.locator(".close-modal").click()
    page.locator('.opblock-get [data-path="/whoami"]').click()
    auth_console.press("Execute")
    assert "admin" in run_curl(page.locator("pre.curl").inner_text())


@pytest.mark.slow
@pytest.mark.parametrize("pasted", ["Bearer {}", '"Authorization: bearer {}"', "export KVCORE_TOKEN='{}' "])
def test_a_token_is_taken_with_what_surrounds_it(auth_console: Console, pasted: str) -> None:
    """People copy it from a header or a file of variables."""
    auth_console.enter_token(pasted.format(READER))
    expect(auth_console.page.get_by_role("banner")).to_contain_text("read (read-only)")


@pytest.mark.slow
def test_a_link_outside_the_prefixes_says_why_it_fails(auth_console: Console) -> None:
    """The token has the scope, so the scope is not the reason."""
    console = auth_console
    console.enter_token(TEAM)
    for address in ("key=other/a", "new=other/", "prefix=other/"):
        console.open(f"keys?{address}")
        console.page.reload()
        expect(console.alert).to_contain_text("outside the prefixes of your token")
        expect(console.alert).to_contain_text("“team/” or “user-”")
        expect(console.alert).not_to_contain_text("needs the scope")

    console.open("keys?prefix=te")
    expect(console.page.get_by_text("Your token may read only some of the keys that start with “te”.")).to_be_visible()
