"""What a page of another origin can do with a node."""

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from typing import Final

import pytest
from playwright.sync_api import Browser

from deploy.servers import NginxProxy
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import Client
from tests.browser.console import Console, get_text
from tests.support.chromium import empty_site
from tests.support.tokens import hash_token, new_token

pytestmark = pytest.mark.slow

TOKEN: Final = new_token()
PASSWORD: Final = {"Authorization": f"Basic {b64encode(f':{TOKEN}'.encode()).decode()}"}
OPEN: Final = {"profile": "memory", "auth.mode": "none", "http.hosts": '["kv.test"]'}
ATTACK: Final = """(url) => {
    document.body.innerHTML = `<img src="${url}"><iframe name="a"></iframe><iframe name="b"></iframe>
        <form method="post" action="${url}" target="a"></form><a referrerpolicy="no-referrer" href="${url}" target="b"></a>`;
    document.forms[0].submit();
    document.links[0].click();
    window.source = new EventSource(url, {withCredentials: true});
    fetch(url, {method: "POST", mode: "no-cors", credentials: "include", body: "{}"}).catch(() => {});
}"""
"""Sends five requests: an image, a form, a link, an event stream and a fetch."""


@pytest.fixture(scope="module")
def site() -> Iterator[NginxProxy]:
    """Provide another origin."""
    with empty_site() as site:
        yield site


@pytest.fixture(scope="module")
def auth_node() -> Iterator[NodeProcess]:
    """Provide a node that asks for the token, and logs each request."""
    tokens = json.dumps([{"name": "all", "sha256": hash_token(TOKEN).hex(), "scopes": ["read", "write"]}])
    with running_node({"profile": "memory", "log.requests": "true", "auth.tokens": tokens}) as node:
        yield node


@pytest.mark.parametrize(
    ("page_host", "node_host"),
    [("127.0.0.1", "127.0.0.1"), ("evil.test", "127.0.0.1"), ("evil.test", "kv.test"), ("kv.test", "kv.test")],
)
def test_a_page_cannot_use_the_password_of_the_browser(
    browser: Browser, site: NginxProxy, auth_node: NodeProcess, page_host: str, node_host: str
) -> None:
    """The browser adds the password to every request. It sends `Sec-Fetch-Site` to the address, but not to the name."""
    before = len(auth_node.lines)

    def get_statuses() -> list[str]:  # the browser hides these responses from the page
        return re.findall(r" returned (\d+)", "\n".join(auth_node.lines[before:]))

    with browser.new_page(extra_http_headers=PASSWORD) as page:
        page.goto(f"http://{page_host}:{site.port}/")
        page.evaluate(ATTACK, f"http://{node_host}:{auth_node.port}/cache/stats")
        wait_until(lambda: len(get_statuses()) >= 5, timeout_s=60, what="the node has all requests")
    assert get_statuses() == ["401"] * 5


@pytest.mark.parametrize(
    ("node_host", "status"),
    [("127.0.0.1", "403"), ("kv.test", "403"), ("evil.test", "421")],
)
def test_a_page_cannot_use_a_node_without_tokens(
    browser: Browser, site: NginxProxy, node_host: str, status: str
) -> None:
    """That includes a link that hides its page, to an address for which the browser sends no `Sec-Fetch-Site`."""
    with running_node(OPEN | {"log.requests": "true"}) as node, browser.new_page() as page:

        def get_statuses() -> list[str]:
            return re.findall(r" returned (\d+)", "\n".join(node.lines))

        page.goto(f"http://evil.test:{site.port}/")
        page.evaluate(ATTACK, f"http://{node_host}:{node.port}/cache/stats")
        wait_until(lambda: len(get_statuses()) >= 5, timeout_s=60, what="the node has all requests")
        assert get_statuses()[:5] == [status] * 5


def test_the_own_pages_work_without_https(browser: Browser) -> None:
    """Under a name, the browser sends no `Sec-Fetch-Site`. The console and Swagger UI can still use the node."""
    with running_node(OPEN) as node, Client(node.url) as client, browser.new_page() as page:
        console = Console(page, f"http://kv.test:{node.port}")
        console.open("keys")
        console.create("a", "1")
        console.save()
        assert get_text(client, "a") == "1"
        console.page.goto(f"{console.url}/docs")
        console.page.locator('.opblock-get [data-path="/keys"]').click()
        with console.page.expect_response("**/keys*") as listed:
            console.press("Execute")
        assert listed.value.status == 200


def test_a_stored_page_is_another_origin(browser: Browser, auth_node: NodeProcess) -> None:
    """Its links do not get the password, although the user has opened the page with it."""
    with Client(auth_node.url, token=TOKEN) as client:
        client.put("page", b"<a href='/keys'>keys</a>", media_type="text/html")
    with browser.new_page(extra_http_headers=PASSWORD) as page:
        page.goto(f"{auth_node.url}/kv/page")
        with page.expect_response("**/keys") as followed:
            page.get_by_role("link").click()
        assert followed.value.status == 401


@pytest.mark.parametrize("host", ["127.0.0.1", "kv.test"])
def test_the_api_page_opens_no_login_dialog(browser: Browser, auth_node: NodeProcess, host: str) -> None:
    """A request without a token gets no challenge for Basic."""
    with browser.new_page() as page:
        page.goto(f"http://{host}:{auth_node.port}/docs")
        page.locator('.opblock-get [data-path="/keys"]').click()
        with page.expect_response("**/keys*") as refused:
            page.get_by_role("button", name="Execute").click()
        assert refused.value.header_values("www-authenticate") == ['Bearer realm="kvcore"']
