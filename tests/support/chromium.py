"""Chromium, driven by Playwright, and an empty page of another origin."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from playwright.sync_api import Browser, sync_playwright

from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from tests.support.fixtures import required, skip_or_fail

TIMEOUT_MS: Final = 60_000
_EXECUTABLES: Final = ("chromium", "chromium-browser", "google-chrome")
_FLAGS: Final = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    # Neither a page nor the browser reaches another host.
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


@contextmanager
def running_chromium() -> Iterator[Browser]:
    """Run Chromium, or skip the test. The sandbox is off for root."""
    executable = next(filter(None, map(shutil.which, _EXECUTABLES)), None)
    if executable is None:
        skip_or_fail("Chromium is not installed (Debian: sudo apt install chromium)")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=executable, args=_FLAGS, chromium_sandbox=os.geteuid() != 0, timeout=TIMEOUT_MS
        )
        yield browser
        browser.close()


def empty_site() -> NginxProxy:
    """Return a web server with an empty page, not started yet."""
    port = free_port()
    configuration = f"server {{ listen {HOST}:{port}; default_type text/html; return 200 '<body>'; }}"
    return required(lambda: NginxProxy(configuration, port=port))
