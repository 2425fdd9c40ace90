"""Batches: how operations are packed into requests, and the result of each. Each test runs with both clients."""

import json
from typing import Any

import httpx
import pytest

from kvcore.client import Delete, Get, Put
from kvcore.errors import ConditionFailedError, ForbiddenError, RequestError, UnavailableError, ValueTooLargeError
from tests.support.fake_node import (
    VERSION,
    FakeNode,
    data_response,
    failed_result,
    problem,
    stored_result,
    value_response,
)

VALUE_MEMBERS = {"value": 1, "media_type": "application/json"}


def get_keys(request: httpx.Request) -> list[str]:
    """Return the keys in a batch."""
    return [operation["key"] for operation in json.loads(request.content)["operations"]]


def store_all(request: httpx.Request) -> httpx.Response:
    """Respond that all operations of a batch were stored."""
    return data_response([stored_result(key) for key in get_keys(request)])


def test_operations_are_sent_in_the_form_of_the_api(node: FakeNode, client: Any) -> None:
    """JSON is sent as a value; bytes, and JSON with white space around it, in base64."""
    node.respond_with(store_all)
    client.batch(
        [
            Put("a", b"[ 1 ]", media_type="application/json", ttl_s=5, if_match=VERSION),
            Put("b", b"\x00", media_type="image/png", if_absent=True, idempotency_key="n"),
            Put("c", b" 1\n", media_type="application/json"),
            Get("d"),
            Delete("e", if_match="*", idempotency_key="m"),
        ],
        ack="stored",
        from_store=True,
    )
    assert dict(node.last_request.url.params) == {"ack": "stored"}
    assert node.last_request.headers["cache-control"] == "no-cache"
    image = {"value_base64": "AA==", "media_type": "image/png"}
    assert json.loads(node.last_request.content)["operations"] == [
        {"op": "put", "key": "a", "value": [1], "ttl": 5, "if_match": VERSION},
        {"op": "put", "key": "b", **image, "if_none_match": "*", "idempotency_key": "n"},
        {"op": "put", "key": "c", "value_base64": "IDEK", "media_type": "application/json"},
        {"op": "get", "key": "d"},
        {"op": "delete", "key": "e", "if_match": "*", "idempotency_key": "m"},
    ]


def test_each_operation_has_its_result(node: FakeNode, client: Any) -> None:
    """A result is what the operation alone would have returned or raised."""
    lines = [
        stored_result("a") | {"status": 201},
        failed_result("b", 412, "condition-failed", version=VERSION),
        failed_result("c", 404, "key-not-found"),
        {"status": 200, "key": "d", "version": VERSION, **VALUE_MEMBERS, "value": None},
    ]
    node.respond_with(data_response(lines))
    created, conflict, missing, value = client.batch([Put("a", 1), Put("b", 1), Get("c"), Get("d")])
    assert created.created is True
    assert created.stored is True
    assert isinstance(conflict, ConditionFailedError)
    assert conflict.version == VERSION
    assert missing is None
    assert value.data == b"null"


def test_a_batch_is_split_at_the_limits_of_a_request(node: FakeNode, client: Any) -> None:
    """A request has a maximum number of operations and bytes, and each key only once."""

    def send_batch(*operations: Put | Get | Delete, **limits: int) -> list[list[str]]:
        node.requests.clear()
        assert len(client.batch(operations, **limits)) == len(operations)
        return [get_keys(request) for request in node.requests]

    node.respond_with(store_all)
    assert send_batch(*map(Get, "abcde"), max_operations=2) == [["a", "b"], ["c", "d"], ["e"]]
    assert send_batch(*(Put(key, "x" * 100) for key in "abc"), max_bytes=300) == [["a", "b"], ["c"]]
    assert send_batch(Put("a", 1), Get("b"), Get("a"), Delete("a")) == [["a", "b"], ["a"], ["a"]]
    assert send_batch() == []


def test_a_batch_that_is_too_large_for_the_node_is_sent_in_halves(node: FakeNode, client: Any) -> None:
    """Results stay in order, and only an operation that is too large by itself fails."""

    def at_most_three(request: httpx.Request) -> httpx.Response:
        keys = get_keys(request)
        if len(keys) > 3:
            return problem(413, "too-many-operations")
        return problem(413, "body-too-large", limit_bytes=7) if "X" in keys else store_all(request)

    node.respond_with(at_most_three)
    results = client.batch([Put(key, 1) for key in "abcXdefg"])
    assert [getattr(result, "key", type(result)) for result in results] == [*"abc", ValueTooLargeError, *"defg"]
    with pytest.raises(ValueTooLargeError) as raised:
        client.batch([Put("X", 1)])
    assert raised.value.limit_bytes == 7


@pytest.mark.parametrize(
    ("invalid", "error"),
    [
        (Put("c", object()), RequestError),
        (Put("c", b"1},{", media_type="application/json"), RequestError),
        (Get("\ud800"), RequestError),
        (Put("c", 1, ttl_s="1"), TypeError),  # type: ignore[arg-type]  # it must be refused
        (Get(1), TypeError),  # type: ignore[arg-type]  # it must be refused
        (Delete("c", if_match=1), TypeError),  # type: ignore[arg-type]  # it must be refused
    ],
    ids=repr,
)
def test_an_invalid_operation_is_refused_before_anything_is_sent(
    node: FakeNode, client: Any, invalid: Any, error: type[Exception]
) -> None:
    """Otherwise the operations before it would be done, and their results lost."""
    with pytest.raises(error):
        client.batch([Put("a", 1), Put("b", 1), invalid], max_operations=1)
    assert node.requests == []


def test_results_survive_a_later_request_that_fails(node: FakeNode, client: Any) -> None:
    """If the first request fails, the error is raised; later it is a result, and nothing more is sent."""
    operations = [Put(key, 1) for key in "abc"]
    for invalid, error in ((problem(403, "forbidden"), ForbiddenError), (data_response([]), UnavailableError)):
        node.respond_with(invalid)
        with pytest.raises(error):
            client.batch(operations, max_operations=1)
    assert len(node.requests) == 1 + 4
    node.requests.clear()
    node.respond_with(store_all, problem(403, "forbidden"))
    stored, refused, unsent = client.batch(operations, max_operations=1)
    assert stored.version == VERSION
    assert isinstance(refused, ForbiddenError)
    assert isinstance(unsent, UnavailableError)
    assert unsent.outcome == "not-applied"
    assert len(node.requests) == 2


def test_a_value_that_did_not_fit_into_the_response_is_read_alone(node: FakeNode, client: Any) -> None:
    """The limit for the response to a batch does not concern the caller."""
    node.respond_with(data_response([failed_result("a/b", 413, "response-too-large")]), value_response(b"1"))
    assert client.batch([Get("a/b")])[0].data == b"1"
    assert node.last_request.url.raw_path == b"/raw?key=a/b"


def test_operations_that_failed_are_sent_again_as_if_alone(node: FakeNode, client: Any, clock: Any) -> None:
    """Only those that may succeed later are retried, and no condition whose outcome is unknown."""
    unknown = [failed_result(key, 503, "unavailable", outcome="unknown") for key in "bc"]
    not_applied = failed_result("d", 503, "unavailable", outcome="not-applied")
    node.respond_with(
        data_response([stored_result("a"), *unknown, not_applied]),
        data_response([stored_result("b"), stored_result("d")]),
    )
    operations = [Put("a", 1), Put("b", 1), Put("c", 1, if_absent=True), Delete("d", if_match="*")]
    results = client.batch(operations)
    assert [getattr(result, "key", None) for result in results] == ["a", "b", None, "d"]
    assert results[2].outcome == "unknown"
    assert get_keys(node.last_request) == ["b", "d"]
    assert len(node.requests) == 2
    assert len(clock.slept_s) == 1


def test_a_failed_operation_is_retried_a_limited_number_of_times(node: FakeNode, client: Any) -> None:
    """An outcome that was unknown once stays unknown."""
    unknown, not_applied = (
        failed_result("a", 503, "unavailable", outcome=outcome) for outcome in ("unknown", "not-applied")
    )
    node.respond_with(data_response([unknown]), data_response([not_applied]))
    [result] = client.batch([Put("a", 1)])
    assert result.outcome == "unknown"
    assert len(node.requests) == 4
    node.respond_with(data_response([not_applied]), problem(403, "forbidden"))
    assert isinstance(client.batch([Put("a", 1)])[0], UnavailableError)


def test_a_batch_without_a_response_is_retried_only_if_that_is_harmless(node: FakeNode, client: Any) -> None:
    """A condition could fail because of the first attempt, unless it has an idempotency key."""
    conditional = [Put("k", 1, if_absent=True), Delete("k", if_match="*")]
    idempotent = [Put("k", 1), Put("k", 1, if_absent=True, idempotency_key="n"), Delete("k", "*", idempotency_key="n")]
    for operation in idempotent:
        node.respond_with(httpx.ReadError("reset"), store_all)
        assert client.batch([operation])[0].version == VERSION
    for operation in conditional:
        node.respond_with(httpx.ConnectError("refused"), store_all)
        assert client.batch([operation])[0].version == VERSION
        node.respond_with(httpx.ReadError("reset"), store_all)
        with pytest.raises(UnavailableError):
            client.batch([operation])
