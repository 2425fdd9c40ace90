"""Chromium, a node, and its console."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, Final

import pytest
from playwright.sync_api import Browser, expect, sync_playwright

from kvcore.client import Client
from tests.browser.console import Console, ConsoleFactory, collect_errors
from tests.support.fixtures import skip_or_fail
from tests.support.poison_node import PoisonNode, poison_node

TIMEOUT_MS: Final = 60_000
CHROMIUM: Final = ("chromium", "chromium-browser", "google-chrome")
FLAGS: Final = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",  # neither a page nor the browser reaches another host
)

expect.set_options(timeout=TIMEOUT_MS)


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """Provide Chromium. The sandbox is off for root."""
    executable = next(filter(None, map(shutil.which, CHROMIUM)), None)
    if executable is None:
        skip_or_fail("Chromium is not installed (Debian: apt install chromium)")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=executable, args=FLAGS, chromium_sandbox=os.geteuid() != 0, timeout=TIMEOUT_MS
        )
        yield browser
        browser.close()


@pytest.fixture
def open_console(browser: Browser) -> Iterator[ConsoleFactory]:
    """Provide a function that opens a console with a new browser profile. At the end no page may have errors."""
    errors: list[str] = []
    with ExitStack() as stack:

        def open_console(url: str, view: str = "keys", **options: Any) -> Console:
            context = stack.enter_context(browser.new_context(**options))
            context.set_default_timeout(TIMEOUT_MS)
            collect_errors(context, url, errors)
            console = Console(context.new_page(), url)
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
