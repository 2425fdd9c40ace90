"""The pages of a node that is served below a path."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Browser, expect

from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from kvcore.asgi import create_app
from tests.browser.console import ConsoleFactory
from tests.support.fixtures import require_tool, required
from tests.support.mounted import mount, serve
from tests.support.poison_node import PoisonNode

NGINX_PAGE = Path(__file__).parents[2] / "docs/deploy/nginx.md"


@pytest.mark.slow
def test_the_pages_work_below_a_path(open_console: ConsoleFactory) -> None:
    """The console works with a key and the API page lists it, without a request outside the path."""
    with serve(mount(create_app({"store": {"backend": "memory"}}), "/apps", "/store")) as origin:
        console = open_console(f"{origin}/apps/store")
        with console.page as page:
            console.create("greeting", '{"n": 1}')
            console.save()
            console.copy_key("Rename", "a/greeting")
            expect(console.row("a/")).to_contain_text("1 key")
            with page.expect_download():
                console.press("Export all keys")
            console.search("eet")
            expect(console.item("a/greeting")).to_be_visible()
            page.get_by_role("link", name="API documentation").click()
            page.locator('.opblock-get [data-path="/keys"]').click()
            page.get_by_role("button", name="Execute").click()
            expect(page.locator(".live-responses-table")).to_contain_text("greeting")
            expect(page.get_by_role("link", name="openapi.json")).to_be_visible()


@pytest.fixture
def proxy(node: PoisonNode) -> Iterator[NginxProxy]:
    """Provide NGINX with the documented lines for a path. Like Traefik, it also serves `/bare` without a redirect."""
    (location,) = re.findall(r"```nginx\n(location /kvcore/.*?)```", NGINX_PAGE.read_text(), re.DOTALL)
    location, port = location.replace("http://127.0.0.1:8000", node.url), free_port()
    bare = f"{location.partition('location /problems/')[0].replace('/kvcore/', '/bare/')} location = /bare {{ proxy_pass {node.url}/; }}"
    configuration = f"server {{ listen {HOST}:{port}; location / {{ return 404; }} {location} {bare} }}"
    with required(lambda: NginxProxy(configuration, port=port)) as proxy:
        yield proxy


@pytest.mark.slow
def test_the_pages_work_behind_a_proxy_that_removes_a_prefix(open_console: ConsoleFactory, proxy: NginxProxy) -> None:
    """A key that the proxy would change in a path arrives unchanged, also from the curl commands of both pages."""
    require_tool("curl")
    key, url = "prefix/eve/..//bob +'&", f"{proxy.url}/kvcore"

    def run(command: str) -> str:
        return subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=True, timeout=60).stdout

    console = open_console(url, permissions=["clipboard-read", "clipboard-write"])
    with console.page as page:
        console.create(key, "4711")
        console.save()
        console.choose("Copy as curl")
        expect(console.result).to_contain_text("Copied")
        assert run(page.evaluate("navigator.clipboard.readText()")) == "4711"
        for address in ("docs", "docs/"):
            page.goto(f"{url}/{address}")
            page.locator('.opblock-get [data-path="/raw"]').click()
            page.get_by_placeholder("key", exact=True).fill(key)
            page.get_by_role("button", name="Execute").click()
            expect(page.locator(".live-responses-table")).to_contain_text("4711")
            assert run(page.locator("pre.curl").inner_text()) == "4711"
        console.read(key, "4711")
        console.delete()
        expect(console.result).to_contain_text("Deleted")


@pytest.mark.slow
def test_a_problem_opens_its_explanation_below_a_path(open_console: ConsoleFactory, proxy: NginxProxy) -> None:
    """Its type does, as a URL that is relative to the request, and so does its title in the console."""
    response = httpx.get(f"{proxy.url}/kvcore/kv?key=missing")
    assert httpx.get(response.url.join(response.json()["type"])).text.startswith("Key not found")
    console = open_console(f"{proxy.url}/kvcore")
    console.open_key("a\0")
    expect(console.alert).to_contain_text("Invalid key")
    with console.page.expect_popup() as popup:
        console.alert.get_by_role("link").click()
    expect(popup.value.locator("body")).to_contain_text("must be valid UTF-8")


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["kvcore", "bare"])
def test_the_console_starts_without_a_final_slash(browser: Browser, proxy: NginxProxy, prefix: str) -> None:
    """The proxy or the page adds the slash, and the view stays."""
    with browser.new_page() as page:
        page.goto(f"{proxy.url}/{prefix}#status", wait_until="commit")
        expect(page.locator("#headline")).to_contain_text("healthy")
        assert page.url == f"{proxy.url}/{prefix}/#status"
