"""Idempotency keys: a conditional write that is sent again gets its first response."""

from __future__ import annotations

from typing import Any

import httpx
import pytest

from tests.api.calls import delete, get, parse_problem, put

CREATE = {"If-None-Match": "*"}


def idempotent_headers(name: str, **condition: str) -> dict[str, str]:
    """Return the headers of a write with this idempotency key."""
    return {header.replace("_", "-"): value for header, value in condition.items()} | {"Idempotency-Key": name}


def summarize(response: httpx.Response) -> tuple[int, str | None, Any]:
    """Return the status, ETag and body of a response."""
    return response.status_code, response.headers.get("etag"), response.json()


def test_a_repeated_create_gets_the_first_response(client: httpx.Client, key: str) -> None:
    """It is not refused because of itself, and does not bring back a value that was changed or deleted since."""
    headers = idempotent_headers("a", if_none_match="*")
    first = put(client, key, 1, headers)
    assert first.status_code == 201
    assert summarize(put(client, key, 1, headers)) == summarize(first)
    put(client, key, 2)
    assert summarize(put(client, key, 1, headers)) == summarize(first)
    assert get(client, key).json()["data"]["value"] == 2
    delete(client, key)
    assert summarize(put(client, key, 1, headers)) == summarize(first)
    assert get(client, key).status_code == 404


def test_a_repeated_change_gets_the_first_response(client: httpx.Client, key: str) -> None:
    """A write or delete on a version gets the same response again, and does nothing to what was written since."""
    put_headers = idempotent_headers("a", if_match=put(client, key, 1).headers["etag"])
    first = put(client, key, 2, put_headers)
    assert first.status_code == 200
    assert summarize(put(client, key, 2, put_headers)) == summarize(first)
    delete_headers = idempotent_headers("a", if_match=first.headers["etag"])
    first_delete = delete(client, key, delete_headers)
    put(client, key, 3)
    assert summarize(delete(client, key, delete_headers)) == summarize(first_delete)
    assert get(client, key).json()["data"]["value"] == 3


def test_another_request_with_the_same_idempotency_key_is_evaluated_separately(client: httpx.Client, key: str) -> None:
    """Another value, time to live, media type, key, condition or method makes another request."""
    headers = idempotent_headers("a", if_none_match="*")
    etag = put(client, key, 1, headers).headers["etag"]
    assert put(client, key, 2, headers).status_code == 412
    assert put(client, key, 1, headers, ttl=60).status_code == 412
    assert client.put(f"/kv/{key}", content=b"1", headers=headers).status_code == 412
    assert put(client, f"{key} other", 1, headers).status_code == 201
    assert put(client, key, 1, idempotent_headers("a", if_match=etag)).status_code == 200
    assert delete(client, key, idempotent_headers("a", if_match="*")).status_code == 200


def test_a_write_may_be_repeated_in_any_form(client: httpx.Client, key: str) -> None:
    """The same write in the JSON form, in the raw form and in a batch is one request; quotes make no difference."""
    first = put(client, key, 1, idempotent_headers("a", if_none_match="*"))
    put(client, key, 2)
    raw = idempotent_headers('"a"', if_none_match="*") | {"Content-Type": "application/json"}
    assert summarize(client.put(f"/kv/{key}", content=b"1", headers=raw)) == summarize(first)
    put(client, f"{key} gone", 1)
    operations = [
        {"op": "put", "key": key, "value": 1, "if_none_match": "*", "idempotency_key": "a"},
        {"op": "delete", "key": f"{key} gone", "if_match": "*", "idempotency_key": "b"},
    ]
    results = client.post("/batch", json={"operations": operations}).json()["data"]
    assert [result["status"] for result in results] == [201, 200]
    assert f'"{results[0]["version"]}"' == first.headers["etag"]
    put(client, f"{key} gone", 2)
    assert (
        delete(client, f"{key} gone", idempotent_headers("b", if_match="*")).json()["data"]["version"]
        == results[1]["version"]
    )
    assert client.post("/batch", json={"operations": operations}).json()["data"] == results


@pytest.mark.parametrize("name", ["a", "", "k" * 256, "a b", '"a', '""', "é"], ids=lambda name: ascii(name)[:10])
def test_an_invalid_idempotency_key_is_refused(client: httpx.Client, key: str, name: str) -> None:
    """It needs a condition and 1 to 255 visible ASCII characters; otherwise nothing is written, alone or in a batch."""
    condition = {} if name == "a" else CREATE
    headers = {header: value.encode() for header, value in (condition | {"Idempotency-Key": name}).items()}
    operation = {"op": "put", "key": key, "value": 1, "idempotency_key": name}
    operation |= {"if_none_match": "*"} if condition else {}
    for response in (
        put(client, key, 1, headers),
        client.put(f"/kv/{key}", content=b"1", headers=headers),  # type: ignore[arg-type]  # httpx accepts bytes
        client.post("/batch", json={"operations": [{"op": "put", "key": f"{key} other", "value": 1}, operation]}),
    ):
        assert parse_problem(response) == (400, "invalid-request")
    assert {get(client, key).status_code, get(client, f"{key} other").status_code} == {404}
    assert put(client, key, 1, CREATE | {"Idempotency-Key": "k" * 255}).status_code == 201
