"""With `auth.open_console = false`, a browser gets a form, and the console only after it has shown a token."""

import json
import re
from collections.abc import Iterator
from typing import Final

import httpx
import pytest
from playwright.sync_api import Browser, expect

from deploy.servers.nodes import NodeProcess, running_node
from tests.browser.console import Console, collect_errors
from tests.support.chromium import TIMEOUT_MS
from tests.support.tokens import hash_token, new_token

pytestmark = pytest.mark.slow

TOKEN: Final = new_token()


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    """Provide a node whose console, documentation and metrics need a token."""
    tokens = json.dumps([{"name": "all", "sha256": hash_token(TOKEN).hex(), "scopes": ["read", "write"]}])
    closed = dict.fromkeys(("auth.open_console", "auth.open_docs", "auth.open_metrics"), "false")
    with running_node({"profile": "memory", "auth.tokens": tokens} | closed) as node:
        yield node


def sign_in(console: Console, token: str) -> None:
    """Send the form."""
    console.page.get_by_label("Token").fill(token)
    console.press("Sign in")


@pytest.mark.parametrize(
    ("host", "pasted"), [("127.0.0.1", TOKEN), ("kv.test", f'export KVCORE_TOKEN="{TOKEN}"')], ids=["plain", "a line"]
)
def test_a_browser_signs_in_and_out(browser: Browser, node: NodeProcess, host: str, pasted: str) -> None:
    """The address survives, a reload does not ask again, and the token is in no cookie, which other ports would get."""
    url, errors = f"http://{host}:{node.port}", []
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT_MS)
        collect_errors(context, url, errors)
        console = Console(context.new_page(), url)
        console.open(f"keys?new={host}")
        sign_in(console, "wrong")
        expect(console.alert).to_contain_text("not valid")
        sign_in(console, pasted)
        console.enter_value("1")
        console.save()
        console.page.reload()
        console.expect_value("1")
        assert context.cookies() == []

        console.press("Sign out")
        expect(console.button("Sign in")).to_be_visible()
        assert console.page.evaluate("sessionStorage.length") == 0

    # Without HTTPS, Chromium remarks that it ignores a header.
    assert {error for error in errors if "Cross-Origin-Opener-Policy" not in error} == {f"status 401: {url}/"}


@pytest.fixture
def signed_in(browser: Browser, node: NodeProcess) -> Iterator[Console]:
    """Provide the console of a user who has sent the form."""
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT_MS)
        console = Console(context.new_page(), node.url)
        console.open("keys?prefix=secret/")
        sign_in(console, TOKEN)
        expect(console.page.get_by_text("No key starts with")).to_be_visible()
        yield console


def test_a_file_that_fails_to_load_is_no_sign_out(signed_in: Console) -> None:
    """The token and the address stay, until the user signs out."""
    page = signed_in.page
    for name, address in (("Try again", "keys?prefix=secret/"), ("Sign out", "keys")):
        page.route("**/tree.js", lambda route: route.abort(), times=1)
        page.reload()
        expect(signed_in.alert).to_contain_text("could not be loaded")
        expect(signed_in.button("Sign in")).to_be_hidden()
        signed_in.press(name)
        expect(signed_in.button("Find" if name == "Try again" else "Sign in")).to_be_visible()
        expect(page).to_have_url(f"{signed_in.url}/#{address}")
    assert page.evaluate("sessionStorage.length") == 0


def test_no_link_leads_to_a_page_that_needs_a_token(signed_in: Console) -> None:
    """A link cannot send the token, so the browser would show a problem document."""
    expect(signed_in.page.get_by_role("link", name=re.compile("API|Metrics"))).to_have_count(0)


def test_only_the_form_needs_no_token(node: NodeProcess) -> None:
    """It is a refusal too. Programs still get a problem document."""
    page = httpx.get(node.url, headers={"Authorization": f"Bearer {TOKEN}"}).text
    script = page.split('src=".')[1].split('"')[0]
    with httpx.Client(base_url=node.url, headers={"User-Agent": "Mozilla/5.0", "Accept": "text/html"}) as browser:
        form = browser.get("/")
        assert form.status_code == 401
        assert "Sign in" in form.text
        assert script not in form.text
        for path in (script, "/keys", "/whoami"):
            assert browser.get(path).json()["status"] == 401
    assert httpx.get(node.url).json()["status"] == 401
