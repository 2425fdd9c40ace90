"""Chromium, driven by Playwright, and an empty page of another origin."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from playwright.sync_api import Browser, Error, Playwright, sync_playwright

from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from tests.support.fixtures import required, skip_or_fail

TIMEOUT_MS: Final = 60_000
_EXECUTABLES: Final = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The headless shell comes first, because it builds no window, and so needs half the CPU time."""
_REMEDY: Final = "Debian: sudo apt install chromium; Ubuntu: install the .deb of Google Chrome, which needs no snap"
_FLAGS: Final = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    # Neither a page nor the browser reaches another host.
    "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


@contextmanager
def running_chromium() -> Iterator[Browser]:
    """Run Chromium. If it is missing or cannot start, skip the test, or fail it if `CI` is set."""
    executables = list(filter(None, map(shutil.which, _EXECUTABLES)))
    if not executables:
        skip_or_fail(f"Chromium is not installed ({_REMEDY})")

    with sync_playwright() as playwright:
        browser = _launch_any(playwright, executables)
        if browser is None:
            skip_or_fail(f"{' and '.join(executables)} cannot start ({_REMEDY}). To see why, run the test with CI=1")

        yield browser
        browser.close()


def _launch_any(playwright: Playwright, executables: list[str]) -> Browser | None:
    """Return the first browser that starts. The sandbox is off for root.

    In a container, Ubuntu's package of Chromium has only a script that asks for a snap.
    """
    for executable in executables:
        try:
            return playwright.chromium.launch(
                executable_path=executable, args=_FLAGS, chromium_sandbox=os.geteuid() != 0, timeout=TIMEOUT_MS
            )
        except Error as error:
            print(error)  # pytest shows the browser's log if the test fails

    return None


def empty_site() -> NginxProxy:
    """Return a web server with an empty page, not started yet."""
    port = free_port()
    configuration = f"server {{ listen {HOST}:{port}; default_type text/html; return 200 '<body>'; }}"
    return required(lambda: NginxProxy(configuration, port=port))
