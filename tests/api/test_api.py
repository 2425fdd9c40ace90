"""Reading, writing and deleting one key over HTTP."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import quote

import httpx
import pytest

from deploy.servers.process import wait_until
from tests.api.calls import (
    JSON,
    STORED,
    Endpoint,
    delete,
    get,
    is_nginx,
    make_client,
    metric,
    parse_problem,
    put,
    send,
)
from tests.support.poison_node import PoisonNode

KEYS = [
    "a",
    " ",
    "a/b//c/",
    "//",
    "..",
    "../..",
    "100%",
    "%41",
    "a+b",
    "a&b=c?d#e",
    "quote\"'`",
    "\\_%*?[]",
    "\x01\x7f",
    "é",
    "e\u0301",
    "鍵",
    "🗝️",
    "\U0010ffff",
]

KeyRequest = Callable[..., httpx.Response]


@pytest.fixture(params=["json", "raw"])
def request_key(request: pytest.FixtureRequest, client: httpx.Client, key: str) -> KeyRequest:
    """Provide a function that sends a request about one key, in both forms of the API in turn."""

    def request_key(method: str, value: int | None = None, headers: Any = None, **params: Any) -> httpx.Response:
        params = params if method in ("GET", "HEAD") else {**STORED, **params}
        if request.param == "raw":
            content = None if value is None else str(value).encode()
            return client.request(method, f"/kv/{key}", content=content, headers=JSON | (headers or {}), params=params)
        if method != "PUT":
            return client.request(method, "/kv", params={"key": key, **params}, headers=headers)
        data = {"key": key, "value": value, "ttl": params.pop("ttl", None)}
        return client.put("/kv", json={"data": data}, headers=headers, params=params)

    return request_key


@pytest.mark.parametrize("name", KEYS, ids=ascii)
def test_any_key_is_the_same_in_both_forms(client: httpx.Client, name: str) -> None:
    """Any UTF-8 key without NUL can be written, read and deleted, in a query, in a body and in a path."""
    key = f"{name} any"
    path = "/kv/" + "".join(f"%{byte:02X}" for byte in key.encode())
    response = put(client, key, 1)
    assert response.status_code == 200, response.text
    assert response.json()["data"]["key"] == key
    assert response.json()["detail"] == "stored"
    assert client.get(path).content == b"1"
    assert delete(client, key).status_code == 200
    assert parse_problem(client.get(path)) == (404, "key-not-found")
    response = client.put(path, content=b"2", headers=JSON, params=STORED)
    assert response.status_code == 200, response.text
    assert response.json()["data"]["key"] == key
    assert get(client, key).json() == {"data": {"value": 2}}
    assert client.delete(path, params=STORED).status_code == 200
    assert parse_problem(get(client, key)) == (404, "key-not-found")


def test_the_limits_are_those_that_health_reports(client: httpx.Client, key: str) -> None:
    """The longest key and the largest value are accepted, and one byte more is refused."""
    limits = client.get("/health").json()["limits"]
    for letter in ("k", "\x01", "🗝"):
        longest = letter * (limits["max_key_bytes"] // len(letter.encode()))
        assert put(client, longest, 1).status_code == 200
        assert send(client, "GET", "/kv?key=" + quote(longest)).json() == {"data": {"value": 1}}
        assert parse_problem(put(client, longest + letter, 1)) == (414, "key-too-long")
    largest = "v" * (limits["max_value_bytes"] - 2)
    assert put(client, key, largest).status_code == 200
    assert get(client, key).json()["data"]["value"] == largest
    assert parse_problem(put(client, key, largest + "v")) == (413, "value-too-large")


def test_every_write_has_a_higher_version(request_key: KeyRequest) -> None:
    """Overwriting, deleting and creating a key again never repeats a version, and a read shows the last one."""
    responses = [
        request_key("PUT", 1),
        request_key("PUT", 2),
        request_key("DELETE"),
        request_key("DELETE"),
        request_key("PUT", 3),
    ]
    assert [response.status_code for response in responses] == [200] * 5
    etags = [response.headers["etag"] for response in responses]
    assert etags == sorted(set(etags))
    assert etags == [f'"{response.json()["data"]["version"]}"' for response in responses]
    assert request_key("GET").headers["etag"] == etags[-1]
    for old_etag in etags[:-1]:
        assert parse_problem(request_key("PUT", 4, {"If-Match": old_etag})) == (412, "condition-failed")


def test_of_two_writes_on_one_version_the_first_wins(request_key: KeyRequest) -> None:
    """`If-Match` with a version holds once; the second write is told the current version."""
    etag = request_key("PUT", 1).headers["etag"]
    winner, loser = request_key("PUT", 2, {"If-Match": etag}), request_key("PUT", 3, {"If-Match": etag})
    assert winner.status_code == 200
    assert parse_problem(loser) == (412, "condition-failed")
    assert loser.headers["etag"] == winner.headers["etag"] == request_key("GET").headers["etag"]
    assert request_key("DELETE", headers={"If-Match": etag}).status_code == 412
    assert request_key("DELETE", headers={"If-Match": winner.headers["etag"]}).status_code == 200
    late = request_key("PUT", 4, {"If-Match": winner.headers["etag"]})
    assert late.status_code == 412
    assert "etag" not in late.headers


def test_deleting_a_missing_key_succeeds(request_key: KeyRequest) -> None:
    """Each delete has a new version."""
    first, second = (request_key("DELETE").json()["data"]["version"] for _ in range(2))
    assert second > first
    assert request_key("GET").status_code == 404


def test_a_condition_on_existence(request_key: KeyRequest) -> None:
    """`If-None-Match: *` only creates a key, and `If-Match: *` only changes one that exists."""
    create, change = {"If-None-Match": "*"}, {"If-Match": "*"}
    response = request_key("PUT", 1, change)
    assert response.status_code == 412
    assert "etag" not in response.headers
    assert [request_key("PUT", 1, headers).status_code for headers in (create, create, change)] == [201, 412, 200]
    assert [request_key("DELETE", headers=change).status_code for _ in range(2)] == [200, 412]
    assert request_key("PUT", 1, create).status_code == 201


def test_a_reader_that_has_the_current_version_gets_no_body(request_key: KeyRequest) -> None:
    """`If-None-Match` with the key's version, or with `*`, gets 304."""
    assert request_key("GET", headers={"If-None-Match": "*"}).status_code == 404
    etag = request_key("PUT", 1).headers["etag"]
    for method in ("GET", "HEAD"):
        for etags in (f'"x", W/{etag}', "*"):
            response = request_key(method, headers={"If-None-Match": etags})
            assert response.status_code == 304, response.text
            assert response.content == b""
            assert response.headers["etag"] == etag
    request_key("PUT", 2)
    assert request_key("GET", headers={"If-None-Match": etag}).status_code == 200


def test_conditions_that_cannot_be_honoured_are_refused(request_key: KeyRequest) -> None:
    """Only a read may ignore a condition, and only `If-Modified-Since`; nothing is written or deleted."""
    date = "Mon, 23 Nov 2099 12:00:00 GMT"
    request_key("PUT", 1)
    for method, headers in [
        ("GET", {"If-Unmodified-Since": date}),
        ("HEAD", {"If-Match": "unquoted"}),
        ("GET", {"Idempotency-Key": "x"}),
        ("PUT", {"If-Modified-Since": date}),
        ("PUT", {"If-Match": "*", "If-None-Match": "*"}),
        ("DELETE", {"If-Unmodified-Since": date}),
        ("DELETE", {"If-Match": '"1"'}),
    ]:
        assert request_key(method, 2 if method == "PUT" else None, headers).status_code == 400
    assert b"1" in request_key("GET", headers={"If-Modified-Since": date}).content


def test_an_expired_key_is_missing_everywhere(client: httpx.Client, request_key: KeyRequest, key: str) -> None:
    """After its time to live a key is missing from reads, listings and batches, and can be created again."""
    etag = request_key("PUT", 1, ttl=1).headers["etag"]
    wait_until(lambda: request_key("GET").status_code == 404, timeout_s=60, what="the key expires")
    assert request_key("GET", headers={"Cache-Control": "no-cache"}).status_code == 404
    assert client.get("/keys", params={"prefix": key}).json()["data"] == []
    assert client.get("/keys", params={"prefix": key, "values": "true"}).json()["data"] == []
    batch = client.post("/batch", json={"operations": [{"op": "get", "key": key}]})
    assert batch.json()["data"][0]["status"] == 404
    assert request_key("PUT", 2, {"If-Match": etag}).status_code == 412
    created = request_key("PUT", 2, {"If-None-Match": "*"})
    assert created.status_code == 201
    assert created.headers["etag"] > etag


def test_a_read_shows_when_the_value_was_written_and_when_it_expires(request_key: KeyRequest) -> None:
    """`Last-Modified` and `Expires-At` are set, also with 304. A later write without a TTL removes the expiry."""
    earliest = datetime.now(UTC).replace(microsecond=0)
    etag = request_key("PUT", 1, ttl=1000).headers["etag"]
    latest = datetime.now(UTC)
    for response in (request_key("GET"), request_key("HEAD"), request_key("GET", headers={"If-None-Match": etag})):
        assert earliest <= parsedate_to_datetime(response.headers["last-modified"]) <= latest
        assert response.headers["expires-at"].endswith("Z")
        expires_at = datetime.fromisoformat(response.headers["expires-at"])
        assert earliest <= expires_at - timedelta(seconds=1000) <= latest + timedelta(seconds=1)
    request_key("PUT", 1)
    assert "expires-at" not in request_key("GET").headers


def test_a_read_is_at_least_as_new_as_its_min_version(client: httpx.Client, request_key: KeyRequest, key: str) -> None:
    """`min_version` gets that version or a newer one, and with 503 if it does not arrive in time."""
    version = request_key("PUT", 1).json()["data"]["version"]
    assert request_key("GET", min_version=version).status_code == 200
    later_version = put(client, f"{key} other", 1).json()["data"]["version"]
    response = request_key("GET", min_version=later_version, wait=20)
    assert parse_problem(response) == (503, "version-not-reached")
    assert int(response.headers["retry-after"]) >= 1
    assert response.json()["outcome"] == "not-applied"


def test_an_accepted_write_reaches_the_store(queue_node: PoisonNode, key: str) -> None:
    """`ack=accepted` gets 202 from a node with a queue, and a read can wait until the store has the write."""
    with make_client(queue_node.process) as client:
        for number in range(20):
            accepted = client.put(f"/kv/{key}", content=str(number), headers=JSON, params={"ack": "accepted"})
            assert accepted.status_code == 202, accepted.text
            assert accepted.json()["detail"] == "queued"
            query = {"min_version": accepted.json()["data"]["version"], "wait": 10_000}
            for headers in ({}, {"Cache-Control": "no-cache"}):
                assert client.get(f"/kv/{key}", params=query, headers=headers).json() == number


@pytest.mark.needs_cache
def test_a_read_says_where_its_response_came_from(request_key: KeyRequest) -> None:
    """The second read is a hit, also of a missing key; `no-cache` reads the store; no proxy may respond by itself."""
    hit = "kvcore; hit"
    assert [request_key("GET").headers["cache-status"] for _ in range(2)][1] == hit
    etag = request_key("PUT", 1).headers["etag"]
    request_key("GET")
    assert request_key("GET", headers={"Cache-Control": "no-store"}).headers["cache-status"] == hit
    for directive in ("No-Cache", "max-age=0, no-cache"):
        assert request_key("GET", headers={"Cache-Control": directive}).headers["cache-status"] == "kvcore; fwd=bypass"
    for response in (request_key("GET"), request_key("GET", headers={"If-None-Match": etag})):
        assert response.headers["cache-control"] == "no-cache, no-transform"


def test_a_request_id_is_kept_or_generated(node: Endpoint, client: httpx.Client) -> None:
    """A valid request id is returned, and an invalid one is replaced. NGINX always makes its own."""

    def get_request_id(request_id: str) -> str:
        return str(client.get("/health/live", headers={"X-Request-Id": request_id}).headers["x-request-id"])

    assert (get_request_id("mine-1") == "mine-1") is not is_nginx(node)
    generated_ids = {get_request_id("not valid") for _ in range(3)}
    assert len(generated_ids) == 3
    assert "not valid" not in generated_ids


def test_health_shows_the_state_of_each_tier(client: httpx.Client) -> None:
    """A node that works is healthy, alive and ready, and names its tiers."""
    health = client.get("/health").json()
    assert health["status"] == "healthy"
    settings = {item["setting"]: item["value"] for item in client.get("/admin/config").json()["data"]}
    assert set(health["components"]) == {
        kind for kind in ("cache", "queue", "store") if settings[f"{kind}.backend"] != "none"
    }
    assert all(tier["status"] == "up" and tier["breaker"] == "closed" for tier in health["components"].values())
    assert client.get("/health/ready").json() == {"status": "ready"}
    assert client.get("/health/live").json() == {"status": "alive"}


@pytest.mark.one_process
@pytest.mark.needs_cache
def test_reads_are_counted(client: httpx.Client, key: str) -> None:
    """The statistics of the cache and the metrics count hits and requests; `HEAD` counts as `GET` does."""
    requests = 'kvcore_http_request_duration_seconds_count{operation="getValue",status="200"}'
    put(client, key, 1)
    get(client, key)
    before, count_before = client.get("/cache/stats").json(), metric(client, requests)
    get(client, key)
    client.head("/kv", params={"key": key})
    stats = client.get("/cache/stats").json()
    assert metric(client, requests) == count_before + 2
    assert stats["keys_count"] >= 1
    assert stats["memory_used_bytes"] > 0
    assert stats["node"]["cache_hits"] == before["node"]["cache_hits"] + 2
    hits, misses = stats["node"]["cache_hits"], stats["node"]["cache_misses"]
    assert stats["node"]["hit_rate"] == pytest.approx(100 * hits / (hits + misses), abs=0.01)
