"""Chromium, a node, and its console."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, Final

import pytest
from playwright.sync_api import Browser, Page, expect

from kvcore.client import Client
from tests.browser.console import Console, ConsoleFactory, collect_errors
from tests.support.chromium import TIMEOUT_MS, running_chromium
from tests.support.poison_node import PoisonNode, poison_node

expect.set_options(timeout=TIMEOUT_MS)

POLL_FAST: Final = """{
    const original = setTimeout;
    window.setTimeout = (callback, ms) => original(callback, ms >= 1000 ? ms / 5 : ms);
}"""
"""Shortens the pauses between polls, for tests that wait for several of them."""


def stop_routing(page: Page) -> None:
    """Keep a poll that is intercepted while its page closes from failing the next test."""
    if not page.is_closed():
        page.unroute_all(behavior="ignoreErrors")


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """Provide Chromium."""
    with running_chromium() as browser:
        yield browser


@pytest.fixture
def open_console(browser: Browser) -> Iterator[ConsoleFactory]:
    """Provide a function that opens a console with a new browser profile. At the end no page may have errors."""
    errors: list[str] = []
    with ExitStack() as stack:

        def open_console(url: str, view: str = "keys", *, polls_fast: bool = False, **options: Any) -> Console:
            context = stack.enter_context(browser.new_context(**options))
            context.set_default_timeout(TIMEOUT_MS)
            collect_errors(context, url, errors)
            if polls_fast:
                context.add_init_script(POLL_FAST)
            console = Console(context.new_page(), url)
            stack.callback(stop_routing, console.page)
            console.open(view)
            return console

        yield open_console
        assert errors == []


@pytest.fixture(scope="package")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoisonNode]:
    """Provide a node that needs no token."""
    with poison_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def console(open_console: ConsoleFactory, node: PoisonNode) -> Console:
    """Provide the Keys view."""
    return open_console(node.url)


@pytest.fixture
def client(node: PoisonNode) -> Iterator[Client]:
    """Provide another user of the same node."""
    with Client(node.url) as client:
        yield client


@pytest.fixture
def key(request: pytest.FixtureRequest) -> str:
    """Provide a key that no other test uses."""
    return f"test/{request.node.name}"
