"""Listing keys and deleting them by prefix, over HTTP. Listings during changes are tested with each store."""

import base64

import httpx
import pytest

from tests.api.calls import STORED, get, parse_problem, put

NAMES = ["", " ", "%41", "%", "_", "\\", "//a", "/", "a", "a/b", "ab", "é", "e\u0301", "鍵", "🗝️", "\x01", "\U0010ffff"]


def list_keys(client: httpx.Client, prefix: str, **params: str | int) -> list[str]:
    """Return all keys with a prefix, from all pages."""
    names: list[str] = []
    cursor: dict[str, str] = {}
    while True:
        response = client.get("/keys", params={"prefix": prefix, **params, **cursor})
        assert response.status_code == 200, response.text
        page = response.json()
        names += [item["key"] for item in page["data"]]
        if page["cursor"] is None:
            return names
        cursor = {"cursor": page["cursor"]}


def test_keys_are_listed_in_byte_order(client: httpx.Client, key: str) -> None:
    """Every key with the prefix is listed once, in byte order of UTF-8, whatever the size of the pages."""
    names = [f"{key}/{name}" for name in NAMES]
    for name in [*names, f"{key}0", key[:-1]]:
        put(client, name, 1)
    for limit in (1, 3, 1000):
        assert list_keys(client, f"{key}/", limit=limit) == sorted(names, key=str.encode)


def test_a_listed_item_describes_the_entry(client: httpx.Client, key: str) -> None:
    """An item has version, size, media type and expiry, and on request the value: JSON as it is, others in base64."""
    raw = b'{ "b" : 1.0e0, "b2": 0.10000000000000000001 }'
    first = client.put(f"/kv/{key}/1", content=raw, headers={"Content-Type": "application/json"}, params=STORED)
    client.put(f"/kv/{key}/2", content=b"\x00\xff", headers={"Content-Type": "image/png"}, params=STORED | {"ttl": 60})
    items = client.get("/keys", params={"prefix": f"{key}/"}).json()["data"]
    assert items[0] == {
        "key": f"{key}/1",
        "version": first.json()["data"]["version"],
        "size": len(raw),
        "media_type": "application/json",
        "expires_at": None,
    }
    assert items[1]["expires_at"].endswith("Z")
    with_values = client.get("/keys", params={"prefix": f"{key}/", "values": "true"})
    assert b'"value":' + raw in with_values.content
    json_item, binary_item = with_values.json()["data"]
    assert json_item | items[0] == json_item
    assert binary_item | items[1] == binary_item
    assert binary_item["media_type"] == "image/png"
    assert base64.b64decode(binary_item["value_base64"]) == b"\x00\xff"


def test_a_prefix_is_deleted_in_pages(client: httpx.Client, key: str) -> None:
    """Each page says how many keys it deleted; in the end none is left, and nothing else was deleted."""
    for name in [*(f"{key}/{number}" for number in range(7)), f"{key}0"]:
        put(client, name, 1)
    deleted: list[int] = []
    cursor: dict[str, str] = {}
    while len(deleted) < 10:
        page = client.delete("/keys", params={"prefix": f"{key}/", "limit": 3, **STORED, **cursor}).json()
        deleted.append(page["data"]["deleted"])
        if page["cursor"] is None:
            break
        cursor = {"cursor": page["cursor"]}
    assert sum(deleted) == 7
    assert max(deleted) == 3
    assert list_keys(client, key) == [f"{key}0"]
    assert get(client, f"{key}/0").status_code == 404


@pytest.mark.parametrize(
    ("method", "query"),
    [
        ("GET", "limit=0"),
        ("GET", "limit=1001"),
        ("GET", "values=maybe"),
        ("GET", "unknown=1"),
        ("GET", "prefix=a&prefix=b"),
        ("GET", "cursor=AAAA"),
        ("GET", "delimiter="),
        *(("GET", f"{name}=a%00") for name in ("start", "end", "delimiter")),
        *(("DELETE", f"prefix=a&{name}=true") for name in ("start", "end", "reverse", "delimiter")),
        ("DELETE", ""),
        ("DELETE", "prefix=a&values=true"),
        ("DELETE", "prefix=a&ack=null"),
    ],
)
def test_an_invalid_query_is_refused(client: httpx.Client, method: str, query: str) -> None:
    """A parameter that is unknown, repeated, missing or wrong is refused; deleting needs a prefix."""
    assert parse_problem(client.request(method, f"/keys?{query}")) == (400, "invalid-request")


def test_a_condition_for_many_keys_is_refused(client: httpx.Client, key: str) -> None:
    """A header that cannot be honoured for many keys is refused, and nothing is deleted."""
    put(client, key, 1)
    for method, headers in {
        "DELETE": ["If-Match", "If-None-Match", "If-Unmodified-Since"],
        "GET": ["If-Match", "Idempotency-Key"],
    }.items():
        for header in headers:
            response = client.request(method, "/keys", params={"prefix": key}, headers={header: "*"})
            assert parse_problem(response) == (400, "invalid-request"), (method, header)
    assert list_keys(client, key) == [key]
