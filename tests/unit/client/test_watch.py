"""How the clients read the change feed."""

from itertools import islice
from typing import Any

import httpx
import pytest

from kvcore.errors import CursorExpiredError, ForbiddenError, RequestError, UnavailableError, UnsupportedError
from tests.support.fake_node import FakeNode, changes_response, problem
from tests.unit.client.conftest import Clock


def get_poll_params(node: FakeNode) -> list[tuple[str, int]]:
    """Return `after` and `wait` of each request."""
    return [(request.url.params["after"], int(request.url.params["wait"])) for request in node.requests]


def test_a_long_poll_may_outlast_the_deadline(client: Any, node: FakeNode) -> None:
    """The time that the node waits is added to the timeouts."""
    node.respond_with(changes_response("1", "a"))
    page = client.changes("a&", after="0", values=True, wait_s=60, limit=5)
    assert page.changes[0].key == "a"
    assert page.cursor == "1"
    assert dict(node.last_request.url.params) == {
        "prefix": "a&",
        "after": "0",
        "values": "true",
        "wait": "60",
        "limit": "5",
    }
    assert node.last_request.extensions["timeout"]["read"] == 70


def test_a_watch_has_a_cursor_before_it_waits(client: Any, node: FakeNode) -> None:
    """A long poll that a frozen node never responds to is retried from the same place."""
    node.respond_with(changes_response("1"), httpx.ReadTimeout(""), changes_response("2", "a", "b"))
    assert [change.key for change in islice(client.watch(), 2)] == ["a", "b"]
    assert get_poll_params(node) == [("now", 0), ("1", 20), ("1", 0)]
    assert [request.extensions["timeout"]["read"] for request in node.requests] == [10, 30, 10]


def test_pages_say_at_once_that_the_watch_has_caught_up(client: Any, node: FakeNode) -> None:
    """Empty pages are yielded too, and no request waits while there is more."""
    node.respond_with(changes_response("1", "a", more=True), changes_response("2"), changes_response("3"))
    pages = islice(client.watch_pages(after="beginning"), 3)
    assert [(page.cursor, page.more) for page in pages] == [("1", True), ("2", False), ("3", False)]
    assert get_poll_params(node) == [("beginning", 0), ("1", 0), ("2", 20)]


def test_a_watch_outlasts_any_outage(client: Any, node: FakeNode, clock: Clock) -> None:
    """Its pauses grow to a limit, and are short again after a success."""
    refused = httpx.ConnectError("")
    outage = [problem(503, "draining"), *map(httpx.Response, (200, 404, 408, 429, 502))] * 10
    node.respond_with(changes_response("1"), *outage, changes_response("2"), refused, changes_response("3", "a"))
    errors: list[UnavailableError] = []
    assert next(client.watch(on_retry=errors.append)).key == "a"
    assert len(errors) == 61
    assert max(clock.slept_s) == 5
    assert clock.slept_s[-1] <= 0.1


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (problem(410, "cursor-expired"), CursorExpiredError),
        (problem(403, "forbidden"), ForbiddenError),
        (problem(501, "unsupported"), UnsupportedError),
        (problem(404, "no-such-resource"), RequestError),
        (httpx.Response(200), RequestError),  # the URL has never worked
    ],
)
def test_a_refusal_ends_a_watch(client: Any, node: FakeNode, response: httpx.Response, error: type[Exception]) -> None:
    """Retrying would not help."""
    node.respond_with(response, changes_response("1", "a"))
    with pytest.raises(error):
        next(client.watch())


def test_harmful_arguments_are_refused(client: Any) -> None:
    """A missing cursor would skip changes, and a watch that does not wait would flood the node."""
    with pytest.raises(TypeError):
        next(client.watch(after=None))
    with pytest.raises(RequestError, match="wait_s"):
        next(client.watch(wait_s=0))
