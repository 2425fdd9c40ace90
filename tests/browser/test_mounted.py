"""The pages of a node that is served below a path."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from kvcore.asgi import create_app
from tests.browser.console import ConsoleFactory
from tests.support.mounted import mount, serve


@pytest.mark.slow
def test_the_pages_work_below_a_path(open_console: ConsoleFactory) -> None:
    """The console writes a key and the API page lists it, without a request outside the path."""
    with serve(mount(create_app({"store": {"backend": "memory"}}), "/apps", "/store")) as origin:
        console = open_console(f"{origin}/apps/store")
        with console.page as page:
            console.create("greeting", '{"n": 1}')
            console.save()
            page.get_by_role("link", name="API documentation").click()
            page.locator('.opblock-get [data-path="/keys"]').click()
            page.get_by_role("button", name="Execute").click()
            expect(page.locator(".live-responses-table")).to_contain_text("greeting")
            expect(page.get_by_role("link", name="openapi.json")).to_be_visible()
