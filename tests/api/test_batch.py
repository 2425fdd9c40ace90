"""Batches over HTTP."""

import json
from typing import Any
from uuid import uuid4

import httpx
import pytest

from tests.api.calls import JSON, STORED, get, parse_problem, put


def batch(client: httpx.Client, *operations: dict[str, Any]) -> list[dict[str, Any]]:
    """Run a batch and return its results."""
    response = client.post("/batch", json={"operations": operations}, params=STORED)
    assert response.status_code == 200, response.text
    results: list[dict[str, Any]] = response.json()["data"]
    return results


def test_each_operation_has_its_result_in_order(client: httpx.Client, key: str) -> None:
    """An operation has the status, version and value that it would have alone."""
    put(client, f"{key}/old", [1])
    written, read, deleted, missing = batch(
        client,
        {"op": "put", "key": f"{key}/new", "value": 1},
        {"op": "get", "key": f"{key}/old"},
        {"op": "delete", "key": f"{key}/none"},
        {"op": "get", "key": f"{key}/missing"},
    )
    assert written == {"status": 200, "key": f"{key}/new", "version": written["version"], "detail": "stored"}
    assert read == {
        "status": 200,
        "key": f"{key}/old",
        "version": read["version"],
        "value": [1],
        "media_type": "application/json",
        "expires_at": None,
    }
    assert deleted["status"] == 200, deleted
    assert deleted["detail"] == "stored"
    assert (missing["status"], missing["problem"]["type"]) == (404, "/problems/key-not-found")
    assert get(client, f"{key}/new").headers["etag"] == f'"{written["version"]}"'


def test_values_come_back_byte_for_byte(client: httpx.Client, key: str) -> None:
    """JSON stays as it was sent; other values are sent in base64 and keep their media type."""
    raw = rb'{ "b" : 1.0e0, "s":"\u00e9\/" }'
    body = b'{"operations":[{"op":"put","key":"%s/1","value":%s},' % (key.encode(), raw)
    body += b'{"op":"put","key":"%s/2","value_base64":"AP8=","media_type":"image/png","ttl":60}]}' % key.encode()
    assert client.post("/batch", content=body, headers=JSON, params=STORED).status_code == 200
    response = client.post("/batch", json={"operations": [{"op": "get", "key": f"{key}/{n}"} for n in (1, 2)]})
    assert b'"value":' + raw in response.content
    second = response.json()["data"][1]
    assert second["value_base64"] == "AP8="
    assert second["media_type"] == "image/png"
    assert second["expires_at"].endswith("Z")


def test_an_operation_fails_alone(client: httpx.Client, key: str) -> None:
    """A batch is not a transaction: where a condition, a key or a size is wrong, the others are done."""
    (create_result,) = batch(client, {"op": "put", "key": f"{key}/1", "value": 1, "if_none_match": "*"})
    assert create_result["status"] == 201
    results = batch(
        client,
        {"op": "put", "key": f"{key}/2", "value": 1, "if_match": "*"},
        {"op": "put", "key": f"{key}/3", "value": "v" * (1 << 20)},
        {"op": "put", "key": "", "value": 1},
        {"op": "delete", "key": f"{key}/4", "if_match": create_result["version"]},
        {"op": "put", "key": f"{key}/1", "value": 2, "if_match": create_result["version"]},
    )
    assert [result["status"] for result in results] == [412, 413, 400, 412, 200]
    assert [result["problem"]["type"].removeprefix("/problems/") for result in results[:4]] == [
        "condition-failed",
        "value-too-large",
        "invalid-key",
        "condition-failed",
    ]
    (stale_result,) = batch(client, {"op": "delete", "key": f"{key}/1", "if_match": create_result["version"]})
    assert stale_result["status"] == 412, stale_result
    assert stale_result["problem"]["version"] == results[-1]["version"]


def test_the_largest_batch(client: httpx.Client, key: str) -> None:
    """A thousand operations and some megabytes are accepted. One more, or a body beyond 8 MiB, is refused."""
    names = [f"{key}/{number}" for number in range(1000)]
    written = batch(client, *({"op": "put", "key": name, "value": name} for name in names))
    assert {result["status"] for result in written} == {200}
    assert [result["value"] for result in batch(client, *({"op": "get", "key": name} for name in names))] == names
    too_many = client.post("/batch", json={"operations": [{"op": "get", "key": name} for name in [*names, key]]})
    assert parse_problem(too_many) == (413, "too-many-operations")
    large = [{"op": "put", "key": f"{key}/{number}", "value": "v" * 500_000} for number in range(6)]
    assert [result["status"] for result in batch(client, *large)] == [200] * 6
    last_invalid = client.post("/batch", json={"operations": [*large, {"op": "put", "key": key}]})
    assert "$.operations[6]" in last_invalid.json()["detail"]
    too_large = client.post("/batch", content=b" " * ((8 << 20) + 1), headers=JSON)
    assert parse_problem(too_large) == (413, "body-too-large")


JSON_PUT = {"op": "put", "key": "wrong batch", "value": 1}
BINARY_PUT = {"op": "put", "key": "wrong batch", "value_base64": "AA=="}


@pytest.mark.parametrize(
    ("operation", "path"),
    [
        ({"key": "other"}, ""),
        ({"op": "move", "key": "other"}, ".op"),
        ({"op": "get", "key": "other", "value": 1}, ""),
        ({"op": "get", "key": "wrong batch"}, ""),
        ({"op": "put", "key": "other"}, ""),
        (JSON_PUT | {"key": "other", "value_base64": "AA=="}, ""),
        (JSON_PUT | {"key": "other", "media_type": "text/plain"}, ""),
        (JSON_PUT | {"key": "other", "ttl": 0}, ".ttl"),
        (JSON_PUT | {"key": "other", "if_match": "0" * 24}, ""),
        (JSON_PUT | {"key": "other", "if_match": "*\n"}, ""),
        (JSON_PUT | {"key": "other", "if_match": "*", "if_none_match": "*"}, ""),
        (BINARY_PUT | {"key": "other", "value_base64": "!"}, ".value_base64"),
        (BINARY_PUT | {"key": "other", "media_type": "x"}, ""),
        (BINARY_PUT | {"key": "other", "media_type": "application/json"}, ""),
    ],
    ids=str,
)
def test_an_invalid_operation_is_located_and_nothing_is_done(client: httpx.Client, operation: Any, path: str) -> None:
    """The whole batch is refused with the path of the operation, before any other is done."""
    response = client.post("/batch", json={"operations": [JSON_PUT, operation]})
    assert response.status_code == 400
    assert f"$.operations[1]{path}" in response.json()["detail"]
    assert get(client, "wrong batch").status_code == 404


def test_an_invalid_body_is_refused(client: httpx.Client) -> None:
    """A body that is not a batch, or not strict JSON, is refused as a whole."""
    valid = json.dumps(JSON_PUT)
    duplicate_member = valid.replace("{", '{"op": "put", ')
    for body in (
        "",
        "[]",
        "{}",
        '{"operations": []}',
        f'{{"operations": [{valid}], "more": 1}}',
        f'{{"operations": [{duplicate_member}]}}',
    ):
        assert client.post("/batch", content=body, headers=JSON).status_code == 400, body
    assert get(client, "wrong batch").status_code == 404


def test_a_batch_is_sent_as_json_without_conditions(client: httpx.Client) -> None:
    """A media type that any web page can send is refused, and so is a header that cannot be honoured."""
    content = json.dumps({"operations": [JSON_PUT]}).encode()
    for media_type in ("", "text/plain", "application/x-www-form-urlencoded", "application/json5"):
        response = client.post("/batch", content=content, headers={"Content-Type": media_type} if media_type else None)
        assert parse_problem(response) == (415, "unsupported-media-type"), media_type
    for media_type in ("application/json; charset=ISO-8859-1", "application/json; charset=", "text/json;odata=verbose"):
        response = client.post("/batch", content=b'{"operations": []}', headers={"Content-Type": media_type})
        assert parse_problem(response) == (400, "invalid-request"), media_type
    for header in ("If-Match", "If-None-Match", "Idempotency-Key"):
        response = client.post("/batch", content=content, headers=JSON | {header: "*"})
        assert parse_problem(response) == (400, "invalid-request"), header
    assert get(client, "wrong batch").status_code == 404


def test_only_increments_can_share_a_key(client: httpx.Client, key: str) -> None:
    """Each has its own result. One that repeats an idempotency key does not count again."""
    increment = {"op": "patch", "key": key, "increment": 1}
    once = increment | {"idempotency_key": uuid4().hex}
    first, overflow, second, repeat = batch(client, once, increment | {"increment": 2**63 - 1}, increment, once)
    assert first["value"] == 1
    assert overflow["status"] == 409
    assert second["value"] == 2
    assert repeat == first
    for other in ({"op": "get", "key": key}, {"op": "delete", "key": key}, {"op": "patch", "key": key, "ttl": 5}):
        for operations in ([increment, other], [other, increment], [other, other]):
            assert client.post("/batch", json={"operations": operations}).status_code == 400
