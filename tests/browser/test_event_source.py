"""The change feed with the browser's own `EventSource`."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest
from playwright.sync_api import Browser, Page, expect

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client
from tests.support.tokens import hash_token, new_token

pytestmark = pytest.mark.slow

LISTEN: Final = """() => new Promise((resolve) => {
    const output = document.body.appendChild(document.createElement("output"));
    window.source = new EventSource("/changes?prefix=config/&values=true");
    source.onmessage = (event) => {
        const {key, value, deleted} = JSON.parse(event.data);
        output.append(`${key}=${deleted ? "deleted" : value} `);
    };
    source.addEventListener("heartbeat", () => resolve(true));
    source.onerror = () => resolve(false);
})"""
"""Writes the changes into the page. Returns whether the stream has started."""


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """Provide a tab in which a refused stream does not count as an error."""
    with browser.new_context() as context:
        yield context.new_page()


@pytest.mark.parametrize("end", [NodeProcess.stop, NodeProcess.kill])
def test_it_resumes_after_a_restart(page: Page, tmp_path: Path, end: Callable[[NodeProcess], object]) -> None:
    """It gets the changes from before, during and after the time without its node."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    events = page.locator("output")
    with running_node(settings) as first, Client(first.url) as client:
        page.goto(f"{first.url}/#status")
        assert page.evaluate(LISTEN)
        client.put("elsewhere", 0)
        client.put("config/a", 1)
        expect(events).to_have_text("config/a=1")
        end(first)
    with running_node(settings) as other, Client(other.url) as client:
        client.put("config/b", 2)
        client.delete("config/a")
    with running_node(settings | {"http.port": str(first.port)}), Client(first.url) as client:
        client.put("config/c", 3)
        expect(events).to_have_text("config/a=1 config/b=2 config/a=deleted config/c=3")


def test_it_sends_the_token_in_a_cookie(page: Page, tmp_path: Path) -> None:
    """Without the cookie it is refused."""
    token, file = new_token(), tmp_path / "tokens.toml"
    file.write_text(f'[[tokens]]\nname = "app"\nsha256 = "{hash_token(token).hex()}"\nscopes = ["read", "write"]\n')
    with running_node({"profile": "memory", "auth.file": str(file)}) as node, Client(node.url, token=token) as client:
        page.goto(f"{node.url}/#status")
        assert not page.evaluate(LISTEN)
        page.evaluate(f"document.cookie = 'kvcore_token={token}; Path=/changes; SameSite=Strict; Secure'")
        assert page.evaluate(LISTEN)
        client.put("config/a", 1)
        expect(page.locator("output").last).to_have_text("config/a=1")
