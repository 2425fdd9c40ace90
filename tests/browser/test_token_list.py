"""The Tokens view: creating, finding and revoking tokens."""

import re
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event
from typing import Any

import httpx
import pytest
from playwright.sync_api import Locator, Route, expect

from deploy.servers.nodes import running_node
from kvcore.model import TOKENS_ROW
from tests.browser.console import Console, ConsoleFactory
from tests.support.poison_node import PoisonNode
from tests.support.tokens import hash_token, new_token

OPERATOR = new_token()


def authorize(token: str) -> dict[str, str]:
    """Return the header for a token."""
    return {"Authorization": f"Bearer {token}"}


@contextmanager
def operate_node(folder: Path, operator_name: str = "operator") -> Iterator[httpx.Client]:
    """Run a node whose token file has one token, and yield a client with that token."""
    file = folder / "tokens.toml"
    digest = hash_token(OPERATOR).hex()
    file.write_text(f'[[tokens]]\nname = "{operator_name}"\nsha256 = "{digest}"\nscopes = ["read", "write", "admin"]')
    settings = {"auth.file": str(file), "store.sqlite.path": str(folder / "kvcore.db")}
    with running_node(settings) as node, httpx.Client(base_url=node.url, headers=authorize(OPERATOR)) as api:
        yield api


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    """Provide the operator's client for a node with tokens."""
    with operate_node(tmp_path_factory.mktemp("tokens")) as api:
        yield api


def log_in(open_console: ConsoleFactory, api: httpx.Client, token: str = OPERATOR, view: str = "tokens") -> Console:
    """Open a view with a token."""
    permissions = ["clipboard-read", "clipboard-write"]
    console = open_console(str(api.base_url).rstrip("/"), view, permissions=permissions, timezone_id="Asia/Tokyo")
    console.enter_token(token)
    return console


def create_token(api: httpx.Client, name: str, **fields: object) -> str:
    """Create a token without the console."""
    response = api.post("/admin/tokens", json={"name": name, "scopes": ["read"], **fields})
    return str(response.raise_for_status().json()["data"]["token"])


def find_token(api: httpx.Client, name: str) -> Any:
    """Return what the node says about a token."""
    return next(token for token in api.get("/admin/tokens").json()["data"] if token["name"] == name)


@contextmanager
def keep_reading(api: httpx.Client, path: str, headers: dict[str, str]) -> Iterator[None]:
    """Send up to 100 requests per second until the block ends."""
    is_done = Event()

    def read() -> None:
        while not is_done.wait(0.01):
            api.get(path, headers=headers)

    with ThreadPoolExecutor() as pool:
        reading = pool.submit(read)
        try:
            yield
        finally:
            is_done.set()
        reading.result()


def submit(console: Console) -> str:
    """Create the token of the open dialog, and return the token."""
    console.press("Create token")
    secret = console.dialog("Copy the token now").get_by_text("kvc_").inner_text()
    console.press("Done")
    return secret


def row(console: Console, name: str) -> Locator:
    """Return the row of a token."""
    return console.page.get_by_role("table", name="Tokens", exact=True).get_by_role("row", name=re.compile(f"^{name} "))


def test_a_token_is_created_copied_once_and_revoked(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """After "Done", the page no longer has the token."""
    console = log_in(open_console, api)
    console.fill_new_token("shop", "shop/\n\n<b>cart:\n").get_by_label("write").check()
    console.press("Create token")
    console.press("Copy token")
    expect(console.page.get_by_role("dialog")).to_contain_text("Copied.")
    token = console.page.evaluate("navigator.clipboard.readText()")
    caller = api.get("/whoami", headers=authorize(token)).json()["data"]
    del caller["store_id"]
    assert caller == {"name": "shop", "scopes": ["read", "write"], "prefixes": ["shop/", "<b>cart:"]}

    console.press("Done")
    expect(row(console, "shop")).to_contain_text("<b>cart:")
    expect(console.page.locator("body")).not_to_contain_text(token)
    lifetime = datetime.fromisoformat(find_token(api, "shop")["expires_at"]) - datetime.now(UTC)
    assert round(lifetime / timedelta(days=1)) == 90

    console.press("Revoke shop")
    console.confirm("Revoke")
    expect(row(console, "shop")).to_have_count(0)
    assert api.get("/whoami", headers=authorize(token)).status_code == 401


@pytest.mark.slow
@pytest.mark.parametrize("is_refused", [True, False], ids=["alert about refusals", "slow service"])
def test_an_operator_finds_and_revokes_the_abused_token(
    open_console: ConsoleFactory, tmp_path: Path, is_refused: bool
) -> None:
    """The operator knows no name, types nothing, and needs four clicks from the first page."""
    with operate_node(tmp_path) as api, ExitStack() as stack:
        quiet, abused = (authorize(create_token(api, name, prefixes=["a"])) for name in ("billing", "crawler"))
        console = log_in(open_console, api, view="keys")
        expect(console.watch_status).to_have_text("Live")
        api.get("/keys?prefix=a", headers=quiet)
        stack.enter_context(keep_reading(api, "/kv/b" if is_refused else "/kv/a", abused))

        console.status.click()
        busiest = console.page.get_by_role("table", name="Busiest tokens").get_by_role("link").first
        expect(busiest).to_have_text("crawler")
        link = console.verdict.get_by_role("link", name="Show the token") if is_refused else busiest
        link.click()
        rate = re.compile(r"^[1-9].*/s$")
        expect(row(console, "crawler").locator(".number")).to_have_text([rate, rate if is_refused else "0/s"])
        console.page.get_by_role("button", name="Revoke").click()
        console.confirm("Revoke")

        expect(console.result).to_have_text("Revoked the token “crawler”.")
        assert api.get("/keys?prefix=a", headers=abused).status_code == 401
        assert api.get("/keys?prefix=a", headers=quiet).status_code == 200


@pytest.mark.slow
def test_the_form_refuses_mistakes_and_keeps_its_fields(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """An empty prefix never means all keys. A chosen time is local."""
    console = log_in(open_console, api)
    dialog = console.fill_new_token("operator", "a/")
    for mistake in ("", "\n", "a/\n ", "a/*"):
        dialog.get_by_label("Prefixes").fill(mistake)
        expect(dialog.locator("textarea:invalid")).to_be_visible()

    dialog.get_by_label("All keys").check()
    dialog.get_by_label("Expires").select_option(label="At a chosen time")
    dialog.get_by_label("Local time").fill("2100-01-01T12:00")
    console.press("Create token")
    expect(console.alert).to_contain_text("is in use")

    dialog.get_by_label("Name").fill("dated")
    submit(console)
    assert find_token(api, "dated")["prefixes"] == [""]
    assert find_token(api, "dated")["expires_at"] == "2100-01-01T03:00:00Z"


@pytest.mark.slow
def test_a_lost_response_does_not_lose_the_token(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """The second attempt shows the token that the first attempt has created."""

    def lose_response(route: Route) -> None:
        route.fetch()
        route.abort()

    console = log_in(open_console, api)
    console.fill_new_token("retried", "a/").get_by_label("Expires").select_option(label="Never")
    console.page.route("**/admin/tokens", lose_response, times=1)
    console.press("Create token")
    expect(console.alert).to_contain_text("It is safe to press")
    expect(console.alert).not_to_contain_text("Reload")
    assert find_token(api, "retried")["expires_at"] is None

    assert api.get("/whoami", headers=authorize(submit(console))).is_success


@pytest.mark.slow
def test_a_new_token_is_not_dismissed_by_accident(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """The form waits for the response. Escape does not discard the token, but "Done" works without "Copy token"."""
    console = log_in(open_console, api)
    form = console.fill_new_token("delayed", "a/")
    held: list[Route] = []
    console.page.route(
        "**/admin/tokens", lambda route: held.append(route) if route.request.method == "POST" else route.continue_()
    )
    with console.page.expect_request(lambda request: request.method == "POST"):
        console.press("Create token")
    expect(form.get_by_role("button", name="Cancel")).to_be_disabled()
    for _ in range(2):
        console.page.keyboard.press("Escape")
        expect(form).to_be_visible()

    held[0].continue_()
    result = console.dialog("Copy the token now")
    result.get_by_text("kvc_").click()
    console.page.keyboard.press("Escape")
    expect(result).to_contain_text("To close, press “Done”.")
    for _ in range(3):
        console.page.keyboard.press("Escape")
        expect(result.get_by_text("kvc_")).to_be_visible()
    console.press("Done")
    expect(console.page.get_by_role("dialog")).to_have_count(0)


@pytest.mark.slow
def test_a_token_is_copied_without_the_clipboard_api(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """Browsers do not offer that API over plain HTTP."""
    console = log_in(open_console, api)
    console.page.evaluate("window.clipboard = navigator.clipboard; delete Navigator.prototype.clipboard")
    console.fill_new_token("plain", "a/")
    console.press("Create token")
    console.press("Copy token")
    expect(console.page.locator("#secret")).to_have_text(console.page.evaluate("clipboard.readText()"))


@pytest.mark.slow
def test_an_administrator_is_offered_only_its_own_rights(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """It can also revoke its own token, after a warning."""
    expires_at = (datetime.now(UTC) + timedelta(days=3)).isoformat()
    console = log_in(open_console, api, create_token(api, "deputy", scopes=["read", "admin"], expires_at=expires_at))
    dialog = console.fill_new_token("delegate", "a/")
    expect(dialog.get_by_label("write")).to_be_disabled()
    expect(dialog.get_by_role("option")).to_have_text(["In 1 day", "When your token expires", "At a chosen time"])
    submit(console)
    assert find_token(api, "delegate")["expires_at"] == find_token(api, "deputy")["expires_at"]

    console.press("Revoke deputy")
    expect(console.dialog("Revoke")).to_contain_text("You are using this token yourself")
    console.confirm("Revoke")
    console.enter_token(OPERATOR)
    expect(row(console, "deputy")).to_have_count(0)
    expect(row(console, "operator").get_by_text("you")).to_be_visible()


@pytest.mark.slow
@pytest.mark.parametrize(("scope", "prefix"), [("read", ""), ("admin", "a/")])
def test_the_view_needs_admin_for_all_keys(
    open_console: ConsoleFactory, api: httpx.Client, scope: str, prefix: str
) -> None:
    """Other callers get no link, and the address tells them what they lack."""
    console = log_in(open_console, api, create_token(api, f"only-{scope}", scopes=[scope], prefixes=[prefix]))
    expect(console.page.get_by_text("the scope “admin” for all keys. Your token")).to_be_visible()
    expect(console.page.get_by_role("link", name="Tokens")).to_have_count(0)


@pytest.mark.slow
def test_a_refusal_of_the_routes_names_the_remedy(open_console: ConsoleFactory, node: PoisonNode) -> None:
    """The node has no tokens, or a proxy blocks the routes."""
    console = open_console(node.url, "tokens")
    expect(console.page.get_by_text("kvctl token create operator")).to_be_visible()
    expect(console.button("New token")).to_have_count(0)

    console.page.route("**/admin/tokens", lambda route: route.fulfill(status=403))
    console.press("Reload")
    expect(console.alert).to_contain_text("A proxy may block /admin")


@pytest.mark.slow
def test_many_tokens_are_filtered_and_shown_in_pages(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """The filter also finds prefixes."""
    for number in range(105):
        create_token(api, f"z{number}", prefixes=[f"tenant/{number}/"])
    console = log_in(open_console, api)
    console.page.get_by_role("searchbox").fill("Tenant/")
    expect(console.page.get_by_role("rowheader")).to_have_count(100)
    console.press("Show more")
    expect(console.page.get_by_role("rowheader")).to_have_count(105)


@pytest.mark.slow
def test_a_token_of_the_file_wins_and_is_revoked_there(open_console: ConsoleFactory, tmp_path: Path) -> None:
    """Revoking the stored token with the same name does not claim to end its access."""
    with operate_node(tmp_path) as api:
        create_token(api, "twin")

    with operate_node(tmp_path, "twin") as api:
        console = log_in(open_console, api)
        expect(row(console, "twin")).to_contain_text(["From the token file", "Ignored"])
        console.press("Revoke twin")
        expect(console.dialog("Revoke")).to_contain_text("keeps working")
        console.confirm("Revoke")
        expect(row(console, "twin")).to_have_count(1)

        console.press("How to revoke twin")
        expect(console.dialog("How to revoke")).to_contain_text("kvctl token revoke twin --file")


@pytest.mark.slow
def test_damaged_tokens_are_reported_and_reset(open_console: ConsoleFactory, tmp_path: Path) -> None:
    """The operator gets in with the token of the file."""
    with operate_node(tmp_path) as api:
        create_token(api, "lost")
    with closing(sqlite3.connect(tmp_path / "kvcore.db")) as connection, connection:
        connection.execute("UPDATE kvcore_entries SET value = zeroblob(size) WHERE key = ?", [TOKENS_ROW])

    with operate_node(tmp_path) as api:
        console = log_in(open_console, api, view="keys")
        console.status.click()
        expect(console.verdict).to_contain_text("stored tokens are damaged")

        console.open("tokens")
        console.press("Reset stored tokens")
        console.confirm("Reset")
        console.fill_new_token("lost", "a/")
        assert api.get("/whoami", headers=authorize(submit(console))).is_success
        expect(console.button("Reset stored tokens")).to_have_count(0)


@pytest.mark.slow
def test_an_edit_removes_the_error_of_a_token_dialog(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """The errors are about a token and a name that the user has replaced."""
    console = log_in(open_console, api, new_token())
    expect(console.alert).to_contain_text("not valid")
    console.dialog("Token").get_by_label("Token", exact=True).fill(OPERATOR)
    expect(console.alert).to_be_hidden()
    console.press("Use token")

    dialog = console.fill_new_token("operator", "shop/")
    console.press("Create token")
    expect(console.alert).to_be_visible()
    dialog.get_by_label("Name").fill("another")
    expect(console.alert).to_be_hidden()


@pytest.mark.slow
@pytest.mark.parametrize("edit", ["name", "prefix", "reopen"])
def test_the_form_can_be_edited_after_a_lost_response(
    open_console: ConsoleFactory, api: httpx.Client, edit: str
) -> None:
    """The token of the first attempt, which nobody knows, neither blocks the second attempt nor stays behind."""
    name = f"lost-{edit}"
    console = log_in(open_console, api)
    dialog = console.fill_new_token(name, "a/")
    with console.lose_responses():
        console.press("Create token")
        expect(console.alert).to_contain_text("may have been created")

    if edit == "reopen":
        console.press("Cancel")
        console.fill_new_token(name, "a/")
    dialog.get_by_label("Name").fill(f"{name}-2" if edit == "name" else name)
    dialog.get_by_label("Prefixes").fill("b/")
    assert api.get("/whoami", headers=authorize(submit(console))).json()["data"]["prefixes"] == ["b/"]
    assert sum(token["name"].startswith(name) for token in api.get("/admin/tokens").json()["data"]) == 1


@pytest.mark.slow
def test_a_failed_listing_does_not_hide_a_doubtful_revocation(open_console: ConsoleFactory, api: httpx.Client) -> None:
    """The connection is lost during the revocation, so the listing after it fails too."""
    create_token(api, "doubtful")
    console = log_in(open_console, api)
    console.press("Revoke doubtful")
    with console.lose_responses(is_offline=True):
        console.confirm("Revoke")
        expect(console.page.get_by_role("table", name="Tokens")).to_be_hidden()
        expect(console.alert).to_contain_text("may have been made")
        expect(console.alert).not_to_contain_text("list")

    console.press("Try again")
    console.confirm("Revoke")
    expect(console.result).to_have_text("That token was already revoked.")
    expect(console.alert).to_have_count(0)
