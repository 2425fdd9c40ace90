"""Idempotency keys: a request that is sent again gets its first response, and another request gets 422."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from uuid import uuid4

import httpx
import pytest

from kvcore.client import AsyncClient, Client
from kvcore.errors import IdempotencyKeyReusedError
from tests.api.calls import JSON, Endpoint, delete, get, make_client, metric, parse_problem, put

CREATE = {"If-None-Match": "*"}
REUSED = (422, "idempotency-key-reused")


@pytest.fixture
def once() -> str:
    """Provide an idempotency key that no other test uses."""
    return uuid4().hex


def idempotent_headers(name: str, **condition: str) -> dict[str, str]:
    """Return the headers of a write with this idempotency key."""
    return {header.replace("_", "-"): value for header, value in condition.items()} | {"Idempotency-Key": name}


def summarize(response: httpx.Response) -> tuple[int, str | None, Any]:
    """Return the status, ETag and body of a response."""
    return response.status_code, response.headers.get("etag"), response.json()


def test_a_repeated_create_gets_the_first_response(client: httpx.Client, key: str, once: str) -> None:
    """It is not refused because of itself, and does not bring back a value that was changed or deleted since."""
    headers = idempotent_headers(once, if_none_match="*")
    first = put(client, key, 1, headers)
    assert first.status_code == 201
    assert summarize(put(client, key, 1, headers)) == summarize(first)
    put(client, key, 2)
    assert summarize(put(client, key, 1, headers)) == summarize(first)
    assert get(client, key).json()["data"]["value"] == 2
    delete(client, key)
    assert summarize(put(client, key, 1, headers)) == summarize(first)
    assert get(client, key).status_code == 404


def test_a_repeated_change_gets_the_first_response(client: httpx.Client, key: str, once: str) -> None:
    """A write or delete on a version gets the same response again, and does nothing to what was written since."""
    put_headers = idempotent_headers(once, if_match=put(client, key, 1).headers["etag"])
    first = put(client, key, 2, put_headers)
    assert first.status_code == 200
    assert summarize(put(client, key, 2, put_headers)) == summarize(first)
    delete_headers = idempotent_headers(f"{once}-delete", if_match=first.headers["etag"])
    first_delete = delete(client, key, delete_headers)
    put(client, key, 3)
    assert summarize(delete(client, key, delete_headers)) == summarize(first_delete)
    assert get(client, key).json()["data"]["value"] == 3


def test_another_request_with_the_same_idempotency_key_is_refused(client: httpx.Client, key: str, once: str) -> None:
    """Another value, time to live, media type, key, condition or method changes nothing. A retry still works."""
    headers = idempotent_headers(once, if_match="*")
    etag = put(client, key, 0).headers["etag"]
    other = put(client, f"{key} other", 0)
    first = put(client, key, 1, headers)
    transaction = {"atomic": True, "operations": [{"op": "put", "key": key, "value": 1, "if_match": "*"}]}
    for response in (
        put(client, key, 2, headers),
        put(client, key, 1, headers, ttl=60),
        client.put(f"/kv/{key}", content=b"1", headers=headers),
        put(client, f"{key} other", 1, headers),
        put(client, key, 1, idempotent_headers(once, if_match=etag)),
        put(client, key, 1, idempotent_headers(once, if_none_match="*")),
        delete(client, key, headers),
        client.patch("/kv", json={"data": {"key": key, "increment": 1}}, headers=headers),
        client.post("/batch", json=transaction, headers=idempotent_headers(once)),
    ):
        assert parse_problem(response) == REUSED
        assert response.reason_phrase.startswith("Unprocessable")
    assert get(client, key).headers["etag"] == first.headers["etag"]
    assert get(client, f"{key} other").headers["etag"] == other.headers["etag"]
    assert summarize(put(client, key, 1, headers)) == summarize(first)


def test_a_failed_condition_uses_up_its_idempotency_key(client: httpx.Client, key: str, once: str) -> None:
    """An invalid request does not."""
    headers = idempotent_headers(once, if_match="*")
    assert put(client, key, 1, headers, ttl=0).status_code == 400
    assert put(client, key, 1, headers).status_code == 412
    assert parse_problem(put(client, key, 1, idempotent_headers(once, if_none_match="*"))) == REUSED


def test_an_operation_that_reuses_an_idempotency_key_fails_alone(client: httpx.Client, key: str, once: str) -> None:
    """The first one of a batch that has the key gets it."""
    operations = [
        {"op": "patch", "key": f"{key}/{number}", "increment": 1, "idempotency_key": name}
        for number, name in enumerate((once, once, f"{once}-other"))
    ]
    results = client.post("/batch", json={"operations": operations}).json()["data"]
    assert [result["status"] for result in results] == [200, 422, 200]
    assert get(client, f"{key}/1").status_code == 404


def test_a_retry_with_members_in_another_order_is_not_applied_again(client: httpx.Client, key: str, once: str) -> None:
    """Around a value, the order does not matter. A value is stored byte for byte, so there it makes another request."""

    def transact(value: dict[str, int], order: int) -> httpx.Response:
        operations: list[dict[str, Any]] = [
            {"op": "patch", "key": key, "increment": 1},
            {"op": "put", "key": f"{key} value", "value": value},
        ]
        body = {"atomic": True, "operations": [dict(list(operation.items())[::order]) for operation in operations]}
        return client.post("/batch", json=dict(list(body.items())[::order]), headers=idempotent_headers(once))

    first = transact({"a": 1, "b": 2}, 1)
    assert summarize(transact({"a": 1, "b": 2}, -1)) == summarize(first)
    assert parse_problem(transact({"b": 2, "a": 1}, 1)) == REUSED
    assert get(client, key).json()["data"]["value"] == 1


def test_a_write_may_be_repeated_in_any_form(client: httpx.Client, key: str, once: str) -> None:
    """The same write in the JSON form, in the raw form and in a batch is one request; quotes make no difference."""
    first = put(client, key, 1, idempotent_headers(once, if_none_match="*"))
    put(client, key, 2)
    raw = idempotent_headers(f'"{once}"', if_none_match="*") | JSON
    assert summarize(client.put(f"/kv/{key}", content=b"1", headers=raw)) == summarize(first)
    put(client, f"{key} gone", 1)
    operations = [
        {"op": "put", "key": key, "value": 1, "if_none_match": "*", "idempotency_key": once},
        {"op": "delete", "key": f"{key} gone", "if_match": "*", "idempotency_key": f"{once}-b"},
    ]
    results = client.post("/batch", json={"operations": operations}).json()["data"]
    assert [result["status"] for result in results] == [201, 200]
    assert f'"{results[0]["version"]}"' == first.headers["etag"]
    put(client, f"{key} gone", 2)
    assert (
        delete(client, f"{key} gone", idempotent_headers(f"{once}-b", if_match="*")).json()["data"]["version"]
        == results[1]["version"]
    )
    assert client.post("/batch", json={"operations": operations}).json()["data"] == results


def test_the_client_raises_its_own_error(node: Endpoint, key: str, once: str) -> None:
    """The first request keeps its result."""
    with Client(node.url) as client:
        first = client.increment(key, idempotency_key=once)
        with pytest.raises(IdempotencyKeyReusedError):
            client.increment(key, 2, idempotency_key=once)
        assert client.increment(key, idempotency_key=once) == client.get(key) == first


def test_a_call_of_the_client_is_one_request_alone_and_joined(embedded: Endpoint, key: str, once: str) -> None:
    """The client may send the first attempt in a batch with other calls and the retry alone, or the other way round."""
    values = [
        ({"b": [1.0, "ü"], "a": None}, None),
        (b"", None),
        (b' {"a": 1}\n', "application/json"),
        (b'{"a": 1}', "application/json"),
        (b"1", "text/json; charset=utf-8"),
        (b"\xff", "TEXT/html;"),
    ]
    calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = [
        *(("put", (value,), {"media_type": type_, "ttl_s": 60.5, "if_match": "*"}) for value, type_ in values),
        ("delete", (), {"if_match": "*"}),
        ("increment", (2,), {}),
        ("merge", ({"b": None, "a": ["ü"]},), {"ttl_s": 60.5}),
        ("merge", ({},), {}),
        ("expire", (None,), {}),
        ("expire", (60.5,), {"if_match": "*"}),
    ]

    def call(client: AsyncClient, number: int) -> Awaitable[object]:
        name, arguments, options = calls[number]
        method: Callable[..., Awaitable[object]] = getattr(client, name)
        return method(f"{key}/{number}", *arguments, **options, idempotency_key=f"{once}-{number}")

    async def run() -> None:
        async with AsyncClient(embedded.url, max_connections=1) as client:
            await client.put_many(
                {f"{key}/{number}": {} if name == "merge" else 1 for number, (name, *_) in enumerate(calls)}
            )
            alone = [await call(client, number) for number in range(len(calls))]
            assert await asyncio.gather(*(call(client, number) for number in range(len(calls)))) == alone

    with make_client(embedded) as http:
        name = 'kvcore_batch_operations_total{operation="patch",status="200"}'
        before = metric(http, name)
        asyncio.run(run())
        assert metric(http, name) - before == 5  # they were joined


@pytest.mark.parametrize("name", ["a", "", "k" * 256, "a b", '"a', '""', "é"], ids=lambda name: ascii(name)[:10])
def test_an_invalid_idempotency_key_is_refused(client: httpx.Client, key: str, once: str, name: str) -> None:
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
    assert put(client, key, 1, CREATE | {"Idempotency-Key": once.ljust(255, "k")}).status_code == 201


def test_a_retry_says_that_a_large_value_is_gone(client: httpx.Client, key: str, once: str) -> None:
    """It has the first status and version. While the value is unchanged, it gets the whole first response."""
    put(client, key, {"text": "x" * 5000})
    patch = {"key": key, "merge": {"seen": True}}

    def send() -> httpx.Response:
        return client.patch("/kv", json={"data": patch}, headers=idempotent_headers(once))

    first = send()
    assert summarize(send()) == summarize(first)
    put(client, key, 1)
    gone = {"key": key, "version": first.json()["data"]["version"], "value_gone": True}
    assert summarize(send()) == (200, first.headers["etag"], {"data": gone, "detail": "stored"})
    batch = client.post("/batch", json={"operations": [{"op": "patch", **patch, "idempotency_key": once}]})
    assert batch.json()["data"] == [{"status": 200, "detail": "stored", **gone}]
    assert get(client, key).json()["data"]["value"] == 1
