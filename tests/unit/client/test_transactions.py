"""Transactions and patches: their requests, retries and results."""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import httpx
import pytest

from kvcore.client import Check, Expire, Get, Increment, Merge, Put
from kvcore.errors import ConditionFailedError, KeyNotFoundError, RequestError, UnavailableError, ValueTooLargeError
from tests.support.fake_node import VERSION, FakeNode, data_response, failed_result, problem, value_response

VALUE = {"key": "k", "value": 1, "version": VERSION, "media_type": "application/json", "expires_at": None}
RESULT = VALUE | {"status": 200, "detail": "stored"}
PATCHED = data_response(VALUE, detail="stored")
FAILED = problem(412, "condition-failed", operations=[{"index": 0, "key": "k", "version": VERSION}])
WRITES = [
    (PATCHED, lambda client, **options: client.increment("k", **options)),
    (PATCHED, lambda client, **options: client.merge("k", 1, **options)),
    (PATCHED, lambda client, **options: client.expire("k", None, **options)),
    (data_response([RESULT]), lambda client, **options: client.transaction([Increment("k")], **options)[0]),
]


@pytest.mark.parametrize(("response", "write"), WRITES)
def test_a_retry_has_the_same_idempotency_key(
    client: Any, node: FakeNode, response: httpx.Response, write: Callable[..., Any]
) -> None:
    """The next call has another one, and a call without one is not retried."""
    node.respond_with(httpx.ReadTimeout(""), response, response, httpx.ReadTimeout(""))
    assert write(client).json() == write(client).json() == 1
    with pytest.raises(UnavailableError):
        write(client, idempotency_key=False)
    first, retry, second, last = (request.headers.get("idempotency-key") for request in node.requests)
    assert first == retry != second
    assert last is None


@pytest.mark.parametrize(("response", "write"), [*WRITES, (FAILED, WRITES[-1][1])])
def test_a_session_reads_its_updates(
    client: Any, node: FakeNode, response: httpx.Response, write: Callable[..., Any]
) -> None:
    """It also remembers the versions of failed conditions."""
    node.respond_with(response, value_response())
    session = client.session()
    with suppress(ConditionFailedError):
        write(session)
    session.get("k")
    assert node.last_request.url.params["min_version"] == VERSION


def test_a_patch_in_a_batch_keeps_its_idempotency_key(client: Any, node: FakeNode) -> None:
    """Equal patches get different keys."""
    unknown = data_response([failed_result("k", 503, "unavailable", outcome="unknown")])
    node.respond_with(httpx.ReadTimeout(""), unknown, data_response([RESULT]))
    client.batch([Increment("k")] * 2)
    keys = [json.loads(request.content)["operations"][0]["idempotency_key"] for request in node.requests]
    assert keys[0] == keys[1] == keys[2] != keys[3]


def test_a_batch_reports_what_it_cannot_do(client: Any, node: FakeNode) -> None:
    """A check is refused before anything is sent, and a missing key is an error for `Expire`."""
    with pytest.raises(RequestError, match="transaction"):
        client.batch([Put("k", 1), Check("k", value=1)])
    assert not node.requests
    node.respond_with(data_response([failed_result("k", 404, "key-not-found")]))
    assert isinstance(client.batch([Expire("k", 1)])[0], KeyNotFoundError)


def test_a_transaction_is_never_split(client: Any, node: FakeNode) -> None:
    """All operations are in one request, with their nulls and zeros."""
    node.respond_with(problem(413, "value-too-large"))
    with pytest.raises(ValueTooLargeError):
        client.transaction([Check("k", value=None), Merge("k", None), Expire("k", None), Increment("k", 0)] * 251)
    [request] = node.requests
    operations = [
        {"op": "check", "key": "k", "value": None},
        {"op": "patch", "key": "k", "merge": None},
        {"op": "patch", "key": "k", "ttl": None},
        {"op": "patch", "key": "k", "increment": 0},
    ]
    assert json.loads(request.content) == {"atomic": True, "operations": operations * 251}


def test_a_read_only_transaction_needs_no_idempotency_key(client: Any, node: FakeNode) -> None:
    """It is retried without one."""
    node.respond_with(httpx.ReadTimeout(""), data_response([VALUE | {"status": 200}, {"key": "k", "status": 200}]))
    value, check = client.transaction([Get("k"), Check("k", value=1)])
    assert value.json() == 1
    assert check is None
    assert node.last_request.headers.get("idempotency-key") is None
