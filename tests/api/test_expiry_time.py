"""A put can give the time when its key expires, instead of a TTL."""

from datetime import datetime

import httpx
import pytest

from kvcore.client import Client, Put
from kvcore.errors import IdempotencyKeyReusedError, RequestError
from tests.api.calls import STORED, Endpoint, put

LOCAL_TIME = "2099-01-31T14:00:00.251+02:00"
UTC_TIME = "2099-01-31T12:00:00.251000Z"
FORMS = ("body", "path", "query", "chunks", "condition", "batch", "transaction")


def write(client: httpx.Client, form: str, key: str, **expiry: str | int) -> int:
    """Put a key in one of the `FORMS`, and return the status of the put."""
    data = {"key": key, "value": 1, **expiry}
    if form in ("batch", "transaction"):
        batch = {"operations": [{"op": "put", **data}], "atomic": form == "transaction"}
        response = client.post("/batch", params=STORED, json=batch)
        return int(response.json()["data"][0]["status"]) if response.is_success else response.status_code
    if form == "body":
        return client.put("/kv", params=STORED, json={"data": data}).status_code
    if form == "path":
        return client.put(f"/kv/{key}", params={**STORED, **expiry}, content=b"1").status_code

    content = iter([b"1"]) if form == "chunks" else b"1"
    headers = {"If-Match": "*"} if form == "condition" else {}
    return client.put("/raw", params={"key": key, **STORED, **expiry}, content=content, headers=headers).status_code


@pytest.mark.parametrize("form", FORMS)
def test_every_put_takes_an_exact_time(client: httpx.Client, key: str, form: str) -> None:
    """The time is kept to the millisecond, a likely mistake changes nothing, and a past time ends the key."""
    put(client, key, 0)
    assert write(client, form, key, expires_at=LOCAL_TIME) == 200

    assert write(client, form, key, expires_at=UTC_TIME, ttl=60) == 400
    for mistake in (60, 4_000_000_000, "2099-01-31T12:00:00", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59-10:00"):
        assert write(client, form, key, expires_at=mistake) == 400, mistake
    assert client.get("/raw", params={"key": key}).headers["expires-at"] == UTC_TIME

    assert write(client, form, key, expires_at="2020-01-01T00:00:00Z") == 200
    assert client.get("/raw", params={"key": key}).status_code == 404


def test_the_client_sends_the_time(embedded: Endpoint, key: str) -> None:
    """A put and a batch both send the time, which needs a zone, and is part of what an idempotency key stands for."""
    expires_at = datetime.fromisoformat(LOCAL_TIME)
    with Client(embedded.url) as client:
        client.put(key, 1, expires_at=expires_at, if_absent=True, idempotency_key="exact")
        client.batch([Put(f"{key}/2", 1, expires_at=expires_at)])
        assert [item.expires_at for item in client.keys(key)] == [expires_at, expires_at]

        with pytest.raises(IdempotencyKeyReusedError):
            client.put(key, 1, expires_at=expires_at.replace(year=2098), if_absent=True, idempotency_key="exact")
        with pytest.raises(RequestError, match="time zone"):
            client.put(key, 1, expires_at=expires_at.replace(tzinfo=None))
