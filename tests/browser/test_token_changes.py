"""Nothing of one token reaches the next, and the console shows the true state of its token."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import httpx
import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import PHONE, Console, ConsoleFactory
from tests.browser.test_token_list import OPERATOR, create_token, operate_node

KEY: Final = "payroll/salaries"
SECRETS: Final = ("payroll", "salaries", "ninety-thousand", "my-edit")


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    """Provide the operator's client for a node with tokens."""
    with operate_node(tmp_path_factory.mktemp("tokens")) as api:
        yield api


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """Provide a name for a token."""
    return f"user-{abs(hash(request.node.name))}"


def open_salaries(open_console: ConsoleFactory, api: httpx.Client, token: str, **options: Any) -> Console:
    """Sign in, and open a key that a token for shop/ may not read."""
    url = str(api.base_url).rstrip("/")
    with Client(url, token=OPERATOR) as client:
        client.put_many({KEY: "ninety-thousand", "payroll/bonus": "none", "shop/tea": 1})
    console = open_console(url, f"keys?key={KEY}", **options)
    console.enter_token(token)
    console.expect_value("ninety-thousand")
    return console


def create_writer(api: httpx.Client, name: str, prefix: str = "") -> str:
    """Create a token that may read and write."""
    return create_token(api, name, scopes=["read", "write"], prefixes=[prefix])


def revoke(api: httpx.Client, name: str) -> None:
    """Revoke a token."""
    api.delete("/admin/tokens", params={"name": name}).raise_for_status()


def expect_only_the_shop(console: Console) -> None:
    """Wait for the keys of shop/, and check that neither the page nor its address has anything else."""
    expect(console.tree.get_by_role("treeitem")).to_have_text(["tea"])
    for secret in SECRETS:
        expect(console.page.get_by_text(secret)).to_have_count(0)  # this also looks into the editor
        assert secret not in console.page.content() + console.page.url


def test_signing_out_asks_about_an_edit_and_leaves_nothing(
    open_console: ConsoleFactory, api: httpx.Client, name: str
) -> None:
    """A user who keeps editing also keeps the token."""
    console = open_salaries(open_console, api, create_writer(api, name))
    console.enter_value("my-edit")
    for button in ("Token", "Sign out", "Keep editing"):
        console.press(button)
    console.expect_value("my-edit")
    expect(console.page.get_by_role("banner")).to_contain_text(name)

    console.press("Sign out")
    with console.page.expect_event("load"):
        console.confirm("Discard changes")
    console.enter_token(create_writer(api, f"{name}-shop", "shop/"))
    expect_only_the_shop(console)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["prompt", "button", "reload"])
def test_the_next_token_sees_only_its_own_keys(
    open_console: ConsoleFactory, api: httpx.Client, name: str, way: str
) -> None:
    """That includes the "Undo" of the first token, which holds a value."""
    console = open_salaries(open_console, api, create_writer(api, name))
    console.delete()
    expect(console.button("Undo")).to_be_visible()
    console.read("payroll/bonus", "none")

    if way == "button":
        console.press("Token")
    else:
        revoke(api, name)
        expect(console.page.get_by_role("banner")).to_contain_text("revoked")
        console.open_key(KEY) if way == "prompt" else console.page.reload()
    console.enter_token(create_writer(api, f"{name}-shop", "shop/"))
    if way != "reload":
        console.confirm("Discard changes")
    expect_only_the_shop(console)
    expect(console.button("Undo")).to_have_count(0)


@pytest.mark.slow
@pytest.mark.parametrize("is_renewed", [True, False], ids=["renewed", "another"])
def test_only_a_renewed_token_finishes_a_save(
    open_console: ConsoleFactory, api: httpx.Client, name: str, is_renewed: bool
) -> None:
    """A token with another name must not write the edit of the first, even if it has the right."""
    console = open_salaries(open_console, api, create_writer(api, name))
    console.enter_value("my-edit")
    revoke(api, name)
    expect(console.page.get_by_role("banner")).to_contain_text("revoked")
    console.press("Save")
    console.enter_token(create_writer(api, name if is_renewed else f"{name}-next"))

    if is_renewed:
        expect(console.result).to_contain_text("Saved")
        expect(console.page.get_by_role("banner")).not_to_contain_text("revoked")
    else:
        console.confirm("Discard changes")
        expect(console.page.get_by_role("banner")).to_contain_text(f"{name}-next")
    assert api.get(f"/raw?key={KEY}").json() == ("my-edit" if is_renewed else "ninety-thousand")


@pytest.mark.slow
@pytest.mark.parametrize("status", [502, 429, 200])
def test_a_token_that_cannot_be_checked_is_not_used(
    open_console: ConsoleFactory, api: httpx.Client, status: int
) -> None:
    """The response with 200 is a page of a proxy."""
    console = open_console(str(api.base_url).rstrip("/"))
    expect(console.dialog("Token")).to_be_visible()
    console.page.route("**/whoami", lambda route: route.fulfill(status=status, body="<html>"))
    console.enter_token("wrong")
    expect(console.dialog("Token").get_by_role("alert")).to_contain_text("could not be checked")
    assert console.page.evaluate("sessionStorage.length") == 0


@pytest.mark.slow
def test_a_late_response_does_not_make_a_revoked_token_valid_again(open_console, api, name):
    console = open_console(str(api.base_url).rstrip("/"), "deletions", polls_fast=True)
    console.enter_token(create_token(api, name))
    expect(console.page.get_by_role("banner")).to_contain_text(name)

    routes = []
    console.page.route("**/whoami", lambda route: routes.append(route))

    def wait_for_requests(count):
        while len(routes) < count:
            console.page.wait_for_timeout(10)  # lets Playwright call the handler

    wait_for_requests(1)
    response = routes[0].fetch()
    revoke(api, name)
    expect(console.page.get_by_role("banner")).to_contain_text("revoked")
    console.page.route(lambda url: "/whoami" not in url, lambda _: None)  # no further refusal hides the fault
    console.page.wait_for_timeout(500)  # nor does one that is on its way
    routes[0].fulfill(response=response)
    wait_for_requests(2)  # the console has handled the first
    assert "revoked" in console.page.get_by_role("banner").inner_text()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["expiry", "revocation"])
def test_a_token_that_has_ended_is_not_shown_as_valid(
    open_console: ConsoleFactory, api: httpx.Client, name: str, end: str
) -> None:
    """The user does nothing meanwhile, in a view that does not watch keys."""
    console = open_console(str(api.base_url).rstrip("/"), "deletions", polls_fast=True)
    expect(console.dialog("Token")).to_be_visible()
    lifetime = timedelta(seconds=6 if end == "expiry" else 3600)
    console.enter_token(create_token(api, name, expires_at=(datetime.now(UTC) + lifetime).isoformat()))
    expect(console.page.get_by_role("banner")).to_contain_text(name)
    if end == "revocation":
        revoke(api, name)

    expect(console.page.get_by_role("banner")).to_contain_text(f"{name} (expired or revoked)")
    console.press("Token")
    expect(console.dialog("Token")).to_contain_text("has expired or was revoked")


@pytest.mark.slow
def test_a_phone_says_that_a_token_may_only_read(open_console: ConsoleFactory, api: httpx.Client, name: str) -> None:
    """A long name does not push the notice off the screen."""
    console = open_salaries(open_console, api, create_token(api, name + "x" * 60), **PHONE)
    expect(console.page.get_by_text("(read-only)")).to_be_in_viewport(ratio=1)


@pytest.mark.slow
def test_another_token_does_not_discard_an_undo_unasked(
    open_console: ConsoleFactory, api: httpx.Client, name: str
) -> None:
    """The page has the only copy of the value."""
    console = open_salaries(open_console, api, create_writer(api, name))
    console.delete()
    expect(console.button("Undo")).to_be_visible()
    console.press("Token")
    console.enter_token(OPERATOR)
    expect(console.dialog("Discard changes")).to_contain_text(f"Undo: Deleted {KEY}.")
    console.dialog("Discard changes").get_by_role("button", name="Cancel").click()
    console.press("Undo")
    expect(console.result).to_have_text("Restored 1 key.")
