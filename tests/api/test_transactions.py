"""Transactions and patches over HTTP."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from tests.api.calls import get, parse_problem, put

MERGE_PATCH = {"content-type": "application/merge-patch+json; charset=utf-8"}


def transact(client: httpx.Client, *operations: dict[str, Any], headers: Any = None) -> httpx.Response:
    """Send a transaction."""
    return client.post("/batch", json={"atomic": True, "operations": operations}, headers=headers)


def patch(client: httpx.Client, key: str, /, headers: Any = None, **data: Any) -> httpx.Response:
    """Send a patch."""
    return client.patch("/kv", json={"data": {"key": key, **data}}, headers=headers)


def test_operations_run_in_order(client: httpx.Client, key: str) -> None:
    """Each operation sees the writes before it, and a missing key does not abort."""
    results = transact(
        client,
        {"op": "get", "key": key},
        {"op": "check", "key": key, "if_none_match": "*"},
        {"op": "put", "key": key, "value": {"a": 1}, "if_none_match": "*"},
        {"op": "patch", "key": key, "merge": {"b": 2}},
        {"op": "check", "key": key, "value": {"b": 2, "a": 1}},
        {"op": "delete", "key": f"{key}/missing"},
        {"op": "get", "key": key},
    ).json()["data"]
    assert [result["status"] for result in results] == [404, 200, 201, 200, 200, 200, 200]
    assert results[3] == results[6] | {"value": {"a": 1, "b": 2}, "detail": "stored"}
    assert get(client, key).headers["etag"] == f'"{results[3]["version"]}"'


def test_a_failed_transaction_changes_nothing(client: httpx.Client, key: str) -> None:
    """The response lists all failed conditions, or names the operation that has another error."""
    version = put(client, key, "text").json()["data"]["version"]
    write = {"op": "put", "key": f"{key}/new", "value": 1}
    response = transact(
        client,
        write,
        {"op": "check", "key": key, "value": None},
        {"op": "check", "key": key, "value_base64": "/w=="},
        {"op": "delete", "key": f"{key}/missing", "if_match": "*"},
    )
    assert parse_problem(response) == (412, "condition-failed")
    assert response.json()["operations"] == [
        {"index": 1, "key": key, "version": version},
        {"index": 2, "key": key, "version": version},
        {"index": 3, "key": f"{key}/missing", "version": None},
    ]
    response = transact(client, write, {"op": "patch", "key": key, "increment": 1})
    assert parse_problem(response) == (409, "wrong-type")
    assert "operation 1" in response.json()["detail"]
    assert get(client, f"{key}/new").status_code == 404


@pytest.mark.slow
def test_the_largest_transaction(client: httpx.Client, key: str) -> None:
    """A thousand operations with more than 1 MiB commit, and the limits of batches and values apply."""
    writes = [{"op": "put", "key": f"{key}/{number}", "value": "v" * 1100} for number in range(1001)]
    assert parse_problem(transact(client, *writes)) == (413, "too-many-operations")
    assert len(transact(client, *writes[:1000]).json()["data"]) == 1000
    for name, member in (("put", "value"), ("check", "value"), ("patch", "merge")):
        response = transact(client, {"op": name, "key": key, member: {"v" * (1 << 20): None}})
        assert parse_problem(response) == (413, "value-too-large"), name


def test_a_retry_counts_once(client: httpx.Client, key: str) -> None:
    """A patch, a transaction and an operation of a batch each get their first response again."""
    operation = {"op": "patch", "key": key, "increment": 1}
    first, second = (
        [
            patch(client, key, {"idempotency-key": f"{key}/a"}, increment=1).json(),
            transact(client, operation, {"op": "get", "key": key}, headers={"idempotency-key": f"{key}/b"}).json(),
            client.post("/batch", json={"operations": [operation | {"idempotency_key": f"{key}/c"}]}).json(),
        ]
        for _ in range(2)
    )
    assert first == second
    assert get(client, key).json()["data"]["value"] == 3


def test_concurrent_increments_get_their_own_values(client: httpx.Client, key: str) -> None:
    """No increment is lost or refused."""
    with ThreadPoolExecutor(8) as pool:
        values = pool.map(lambda _: patch(client, key, increment=1).json()["data"]["value"], range(24))
    assert sorted(values) == list(range(1, 25))


def test_a_counter_keeps_its_expiry(client: httpx.Client, key: str) -> None:
    """Only `ttl` alone changes the expiry of a key that exists."""
    assert parse_problem(patch(client, key, ttl=60)) == (404, "key-not-found")
    expires_at = patch(client, key, increment=0, ttl=60).json()["data"]["expires_at"]
    response = patch(client, key, increment=-2, ttl=600)
    version = response.headers["etag"].strip('"')
    data = {"key": key, "value": -2, "version": version, "media_type": "application/json", "expires_at": expires_at}
    assert response.json() == {"data": data, "detail": "stored"}
    assert patch(client, key, ttl=600).json()["data"]["expires_at"] > expires_at
    assert patch(client, key, ttl=None).json()["data"]["expires_at"] is None


def test_a_refused_patch_changes_nothing(client: httpx.Client, key: str) -> None:
    """An overflow or a failed condition keeps the version, and does not affect the rest of a batch."""
    etag = patch(client, key, increment=2**63 - 1).headers["etag"]
    assert parse_problem(patch(client, key, increment=1)) == (409, "counter-overflow")
    response = patch(client, key, {"if-none-match": "*"}, increment=-1)
    assert response.status_code == 412
    assert response.headers["etag"] == etag
    operations = [{"op": "patch", "key": name, "increment": 1} for name in (key, f"{key}/other")]
    results = client.post("/batch?ack=accepted", json={"operations": operations}).json()["data"]
    assert [result["status"] for result in results] == [409, 200]
    assert patch(client, key, {"if-match": etag}, increment=-1).json()["data"]["value"] == 2**63 - 2


def test_a_merge_patch_needs_its_media_type(client: httpx.Client, key: str) -> None:
    """Other members stay exact, and other media types get `Accept-Patch`."""
    put(client, key, {"large": 10**30 + 1, "old": 1})
    response = client.patch(f"/kv/{key}", json={"old": None})
    assert response.status_code == 415
    assert response.headers["accept-patch"] == "application/merge-patch+json"
    assert parse_problem(client.patch(f"/kv/{key}", content=b"{", headers=MERGE_PATCH)) == (400, "invalid-json")
    response = client.patch(f"/kv/{key}", json={"old": None}, headers=MERGE_PATCH)
    assert response.json()["data"]["value"] == {"large": 10**30 + 1}


def test_bytes_can_only_get_a_ttl(client: httpx.Client, key: str) -> None:
    """They come back in base64."""
    client.put(f"/kv/{key}", content=b"\xff")
    assert patch(client, key, ttl=60).json()["data"]["value_base64"] == "/w=="
    assert parse_problem(patch(client, key, merge={})) == (409, "wrong-type")


def test_a_likely_mistake_is_explained(client: httpx.Client, key: str) -> None:
    """The response says what to send instead, and nothing is written."""
    data = {"key": key, "increment": 1}
    operation, check = data | {"op": "patch"}, {"op": "check", "key": key}
    invalid_increments = (1.5, 1.0, True, "1", None, 2**63, -(2**63) - 1, 10**30)
    for response, hint in (
        *((patch(client, key, increment=increment), "64-bit integer") for increment in invalid_increments),
        (client.patch("/kv", json={"data": {"key": key}, "increment": 1}), "inside data"),
        (client.patch("/kv", json=data), "inside data"),
        (client.patch("/kv?key=a", json={"data": data}), "send key in the body"),
        (client.put("/kv", json={"data": data}), "only PATCH /kv"),
        (patch(client, key), "needs increment, merge or ttl"),
        (patch(client, key, value=1), "PUT /kv replaces"),
        (patch(client, key, increment=1, merge={}), "either increment or merge"),
        (patch(client, key, increment=1, if_match="*"), "as a header"),
        (client.patch("/kv?ack=accepted", json={"data": data}), "always stored"),
        (client.post("/batch?ack=accepted", json={"atomic": True, "operations": [operation]}), "always stored"),
        (client.post("/batch?atomic=true", json={"operations": [operation]}), "in the body"),
        (client.post("/batch", json={"operations": [check | {"if_match": "*"}]}), '"atomic": true'),
        (client.post("/batch", json={"operations": [operation]}, headers={"idempotency-key": "a"}), '"atomic": true'),
        (transact(client, data | {"op": "increment"}), '"op": "patch"'),
        (transact(client, operation | {"idempotency_key": "a"}), "header Idempotency-Key"),
        (transact(client, check), "exactly one"),
        (transact(client, check | {"if_match": "*", "value": "a"}), "exactly one"),
    ):
        assert parse_problem(response) == (400, "invalid-request"), hint
        assert hint in response.json()["detail"]
    assert get(client, key).status_code == 404
