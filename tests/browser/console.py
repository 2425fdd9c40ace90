"""The console as people use it: its parts are found by their names."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from email.utils import format_datetime
from typing import Any, Final
from urllib.parse import quote

from playwright.sync_api import BrowserContext, ConsoleMessage, Locator, Page, Request, Response, Route, expect

from kvcore.client import Client
from tests.support.installation import require_editor

VIEWS: Final = ("keys", "deletions", "status", "tokens", "dead-letters", "settings")

PHONE: Final[dict[str, Any]] = {"viewport": {"width": 360, "height": 740}, "is_mobile": True, "has_touch": True}

BLOCKS_UNLOAD: Final = "() => !dispatchEvent(new Event('beforeunload', {cancelable: true}))"
"""Whether the browser would ask before it leaves the page."""

_SET_DATE_HEADER: Final = """date => new Promise(resolve => {
    window.getHeader ??= Headers.prototype.get;
    Headers.prototype.get = function (name) {
        if (name !== "date") return getHeader.call(this, name);
        resolve();
        return date;
    };
})"""


class Console:
    """A tab with the console."""

    def __init__(self, page: Page, url: str) -> None:
        self.page = page
        self.url = url
        self.status = page.get_by_role("banner").get_by_role("status").locator("a")
        self.verdict = page.get_by_role("region", name="Summary")
        self.watch_status = page.locator("#watching")
        self.search_status = page.locator("#search-status")
        self.notice = page.locator("#newer-text")
        self.result = page.locator("#result")
        self.alert = page.get_by_role("alert").filter(visible=True)
        self.tree = page.get_by_role("tree", name="Keys")
        self.editor = page.get_by_role("region", name="Key", exact=True)
        self.heading = self.editor.get_by_role("heading", level=2)
        self.key = self.editor.get_by_role("textbox", name="Key", exact=True)
        self.media_type = self.editor.get_by_label("Media type", exact=True)
        self.ttl = self.editor.get_by_label("Time to live")
        self.file = self.editor.get_by_label("Upload")

    @property
    def value(self) -> Locator:
        """CodeMirror's field. A test that uses it is skipped if CodeMirror was not built."""
        require_editor()
        return self.editor.get_by_role("textbox", name="Value")

    def open(self, address: str) -> None:
        """Open an address of the console, such as a view."""
        self.page.goto(f"{self.url}/#{address}")

    def open_key(self, key: str) -> None:
        """Open the address of a key."""
        self.open(f"keys?key={quote(key, safe='')}")

    def read(self, key: str, text: str) -> None:
        """Open a key, and wait until its value is shown."""
        self.open_key(key)
        self.expect_value(text)

    def expect_value(self, text: str) -> None:
        """Wait until the editor shows a string. Spaces at the ends of lines are not compared."""
        expect(self.value.locator(".cm-line")).to_have_text(text.split("\n"))

    def enter_value(self, text: str) -> None:
        """Replace the text in the editor."""
        # Not `fill`: it selects through the DOM, and an update of CodeMirror at that moment resets the selection.
        self.value.press("ControlOrMeta+A")
        if text:
            self.page.keyboard.insert_text(text)
        else:
            self.value.press("Delete")

    def button(self, name: str) -> Locator:
        """Return the button with a name."""
        return self.page.get_by_role("button", name=name, exact=True)

    def press(self, name: str) -> None:
        """Press the button with a name."""
        self.button(name).click()

    def choose(self, name: str) -> None:
        """Choose an item in the menu of the key."""
        self.press("More")
        self.page.get_by_role("menuitem", name=name, exact=True).click()

    def download(self, name: str) -> bytes:
        """Press the button with a name, and return the file that the browser saves."""
        with self.page.expect_download() as download:
            self.press(name)
        return download.value.path().read_bytes()

    def dialog(self, name: str) -> Locator:
        """Return the dialog with a name."""
        return self.page.get_by_role("dialog", name=name, exact=True)

    def confirm(self, name: str) -> None:
        """Press the button that a dialog is named after."""
        self.dialog(name).get_by_role("button", name=name, exact=True).click()

    def enter_token(self, token: str) -> None:
        """Enter a token in the dialog that asks for it, and wait until the console accepts, refuses or asks."""
        self.dialog("Token").get_by_label("Token", exact=True).fill(token)
        self.press("Use token")
        outcomes = "body:not(:has(#token-dialog[open])) > header, #token-alert, #confirm"
        self.page.locator(outcomes).filter(visible=True).first.wait_for()

    def fill_new_token(self, name: str, prefixes: str) -> Locator:
        """Open the dialog for a new token, fill in what it requires, and return the dialog."""
        self.press("New token")
        dialog = self.dialog("New token")
        dialog.get_by_label("Name").fill(name)
        dialog.get_by_label("Prefixes").fill(prefixes)
        return dialog

    def create(self, key: str, text: str) -> None:
        """Fill in the form for a new key."""
        self.page.get_by_role("link", name="New key").click()
        self.key.fill(key)
        self.enter_value(text)

    def edit_as(self, kind: str) -> None:
        """Choose "JSON" or "Text"."""
        self.editor.get_by_role("radio", name=kind).click()

    def save(self, *, changes_media_type: bool = False) -> None:
        """Save, and wait until the console shows success."""
        self.press("Save")
        if changes_media_type:
            self.confirm("Change media type")
        expect(self.result).to_contain_text("Saved")

    def delete(self) -> None:
        """Delete the key and confirm it."""
        self.choose("Delete")
        self.confirm("Delete")

    def find(self, prefix: str) -> None:
        """Show the keys with a prefix."""
        self.search(prefix, mode="Starts with")

    def search(self, text: str, *, mode: str = "Contains") -> None:
        """Search the names of the keys."""
        self.page.get_by_label("How to match names").select_option(label=mode)
        self.page.get_by_role("searchbox", name="Search keys").fill(text)
        self.press("Find")

    def copy_key(self, action: str, name: str) -> None:
        """Choose "Rename" or "Duplicate", and confirm a new name."""
        self.choose(action)
        self.dialog(action).get_by_label("New name").fill(name)
        self.confirm(action)

    def item(self, name: str) -> Locator:
        """Return the key or folder with a name in the tree."""
        return self.tree.get_by_role("treeitem", name=name, exact=True)

    def row(self, name: str) -> Locator:
        """Return the row of a key or folder, with its checkbox and columns."""
        return self.item(name).locator("..")

    def preview(self, name: str) -> Locator:
        """Return what the list shows of the value of a key."""
        return self.row(name).locator(".preview")

    def check(self, name: str, *, is_range: bool = False) -> None:
        """Click the checkbox of a key or folder."""
        self.row(name).locator(".checkbox").click(modifiers=["Shift"] if is_range else [])

    def get_property(self, name: str, *, parent: Locator | None = None) -> Locator:
        """Return what the editor, or another part of the page, shows under a name, such as "Version"."""
        term = self.page.locator("dt").get_by_text(name, exact=True)
        return (parent or self.editor).locator("dl > div", has=term).locator("dd")

    def set_node_time(self, time: datetime) -> None:
        """Make each response say that it has this time, and wait until the page has read one."""
        self.page.evaluate(_SET_DATE_HEADER, format_datetime(time, usegmt=True))

    @contextmanager
    def delay_responses(self, target: str) -> Iterator[None]:
        """Hold back the responses for a path and query until the block ends."""
        routes: list[Route] = []
        url = re.compile(re.escape(f"{self.url}{target}") + "$")
        self.page.route(url, lambda route: routes.append(route))
        yield
        for route in routes:
            route.continue_()
        self.page.unroute(url)

    @contextmanager
    def delay_requests(self, method: str) -> Iterator[None]:
        """Hold back the requests with a method, except those that read values, until the block ends."""
        routes: list[Route] = []

        def hold(route: Route) -> None:
            if route.request.method == method and not _is_preview(route.request) and is_holding:
                routes.append(route)
            else:
                route.fallback()

        is_holding = True
        self.page.route("**/*", hold)
        yield
        is_holding = False
        for route in routes:
            route.fallback()

    @contextmanager
    def lose_responses(self, *, is_offline: bool = False) -> Iterator[None]:
        """Let the node make each change, and lose its response. With `is_offline`, all later reads fail too."""
        has_lost = False

        def lose(route: Route) -> None:
            nonlocal has_lost
            is_change = route.request.method != "GET" and not _is_preview(route.request)
            if is_losing and is_change:
                has_lost = True
                route.fetch()
            if is_losing and (is_change or (has_lost and is_offline)):
                route.abort()
            else:
                route.fallback()

        is_losing = True
        self.page.route("**/*", lose)
        yield
        is_losing = False

    def refuse_feed(self) -> None:
        """Load the page again without live updates, so that it learns only what its own requests say."""
        self.page.route("**/changes?*", lambda route: route.fulfill(status=501, json={"title": "Unsupported"}))
        self.page.reload()


def _is_preview(request: Request) -> bool:
    return request.url.endswith("/batch")


ConsoleFactory = Callable[..., Console]
"""`open_console(url, view, polls_fast=False, **options)`. The options are those of a browser context."""


def get_text(client: Client, key: str) -> str | None:
    """Return the value of a key as text; None if the key does not exist."""
    value = client.get(key)
    return None if value is None else value.text()


def collect_errors(context: BrowserContext, url: str, errors: list[str]) -> None:
    """Add the errors of all pages of a context to a list.

    These are errors and warnings in the browser's console, which include violations of the Content-Security-Policy,
    uncaught exceptions, requests to other hosts, and missing files of the page.
    """

    def on_console(message: ConsoleMessage) -> None:
        is_response = message.text.startswith("Failed to load resource")  # an error of the API, which the page handles
        if message.type in ("error", "warning") and not is_response:
            errors.append(f"{message.type}: {message.text}")

    def on_request(request: Request) -> None:
        if not request.url.startswith((f"{url}/", "data:", "blob:")):
            errors.append(f"request to another host: {request.url}")

    def on_response(response: Response) -> None:
        if response.status >= 400 and response.request.resource_type != "fetch":
            errors.append(f"status {response.status}: {response.url}")

    def on_failure(request: Request) -> None:
        if request.resource_type in ("script", "stylesheet") and request.failure != "net::ERR_ABORTED":
            errors.append(f"{request.failure}: {request.url}")

    context.on("console", on_console)
    context.on("weberror", lambda error: errors.append(f"uncaught: {error.error}"))
    context.on("request", on_request)
    context.on("requestfailed", on_failure)
    context.on("response", on_response)
