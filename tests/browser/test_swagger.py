"""The examples that Swagger UI fills in work when they are sent unchanged."""

from collections.abc import Iterator
from typing import Any, Final

import httpx
import pytest
from playwright.sync_api import Browser, Page, Response

from deploy.servers.nodes import running_node
from kvcore.client import Client
from tests.support.chromium import TIMEOUT_MS
from tests.support.poison_node import PoisonNode

UNKNOWN_IDS: Final = {
    "getDeletion": "/problems/not-in-history",
    "undoDeletion": "/problems/not-in-history",
    "getDeadLetter": "/problems/no-such-dead-letter",
}
"""These operations need an id that the node has chosen, so their valid examples find nothing."""
NEED_TOKENS = dict.fromkeys(("listTokens", "createToken", "revokeToken", "resetTokens"), "/problems/unsupported")
"""A node without tokens refuses these operations."""


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """Provide an empty tab."""
    with browser.new_page() as page:
        page.set_default_timeout(TIMEOUT_MS)
        yield page


def execute(page: Page, operation_id: str) -> Response:
    """Open an operation, press "Execute" without changing anything, and close it again."""
    block = page.locator(f".opblock[id$='-{operation_id}']")
    # The clicks are dispatched, because waiting for each of them to be stable would take most of the time.
    block.locator(".opblock-summary-control").dispatch_event("click")
    block.locator(".responses-table").wait_for()  # the form is filled in by now
    with page.expect_response(lambda response: response.request.resource_type == "fetch") as response:
        # Close it in the same step, because showing a large response is slow.
        block.evaluate(
            "block => ['button.execute', '.opblock-summary-control'].forEach(part => block.querySelector(part).click())"
        )
    return response.value


@pytest.mark.slow
def test_a_first_key_lasts(page: Page, node: PoisonNode, client: Client) -> None:
    """The example of `GET /kv` reads what the example of `PUT /kv` has written, and that key does not expire."""
    page.goto(f"{node.url}/docs")
    key = execute(page, "putValue").json()["data"]["key"]
    response = execute(page, "getValue")
    assert response.status == 200
    assert response.header_value("expires-at") is None
    client.delete(key)


@pytest.mark.slow
def test_every_example_works_and_does_no_damage(page: Page) -> None:
    """Keys outside `example/` keep their values and their history."""

    def rank(method: str, operation_id: str) -> int:
        """Write first, then read and change, and delete last."""
        return 0 if operation_id == "restoreEntries" else ["put", "get", "post", "patch", "delete"].index(method)

    with running_node({"profile": "memory", "history.prefixes": '[""]'}) as node, Client(node.url) as client:
        keys = ("example", "foo", "string", "visits")
        for value in (1, 2):
            client.put_many(dict.fromkeys(keys, value))
        before = [httpx.get(f"{node.url}/history?key={key}").json() for key in keys]
        paths: dict[str, dict[str, Any]] = httpx.get(f"{node.url}/docs/openapi.json").json()["paths"]
        operations = [(method, each["operationId"]) for methods in paths.values() for method, each in methods.items()]
        page.goto(f"{node.url}/docs")
        problems = {}
        for _, operation_id in sorted(operations, key=lambda operation: rank(*operation)):
            response = execute(page, operation_id)
            if not response.ok:
                problems[operation_id] = response.json()["type"]
            elif operation_id == "runBatch":
                assert all(result["status"] < 300 for result in response.json()["data"])
        assert problems == UNKNOWN_IDS | NEED_TOKENS
        assert [httpx.get(f"{node.url}/history?key={key}").json() for key in keys] == before
        assert tuple(item.key for item in client.page("").items) == keys
