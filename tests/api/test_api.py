"""Reading, writing and deleting one key over HTTP."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import quote

import httpx
import pytest

from deploy.servers.process import wait_until
from tests.api.calls import JSON, STORED, Endpoint, client_of, delete, get, is_nginx, metric, problem_of, put, send
from tests.picky_node import PickyNode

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

Ask = Callable[..., httpx.Response]


@pytest.fixture(params=["json", "raw"])
def ask(request: pytest.FixtureRequest, client: httpx.Client, key: str) -> Ask:
    """Give a function that sends a request about one key, in both forms of the API in turn."""

    def ask(method: str, value: int | None = None, headers: Any = None, **params: Any) -> httpx.Response:
        params = params if method in ("GET", "HEAD") else {**STORED, **params}
        if request.param == "raw":
            content = None if value is None else str(value).encode()
            return client.request(method, f"/kv/{key}", content=content, headers=JSON | (headers or {}), params=params)
        if method != "PUT":
            return client.request(method, "/kv", params={"key": key, **params}, headers=headers)
        data = {"key": key, "value": value, "ttl": params.pop("ttl", None)}
        return client.put("/kv", json={"data": data}, headers=headers, params=params)

    return ask


@pytest.mark.parametrize("name", KEYS, ids=ascii)
def test_any_key_is_the_same_in_both_forms(client: httpx.Client, name: str) -> None:
    """Any UTF-8 key without NUL can be written, read and deleted, in a query, in a body and in a path."""
    key = f"{name} any"
    path = "/kv/" + "".join(f"%{byte:02X}" for byte in key.encode())
    written = put(client, key, 1)
    assert (written.status_code, written.json()["data"]["key"], written.json()["detail"]) == (200, key, "stored")
    assert client.get(path).content == b"1"
    assert delete(client, key).status_code == 200
    assert problem_of(client.get(path)) == (404, "key-not-found")
    written = client.put(path, content=b"2", headers=JSON, params=STORED)
    assert (written.status_code, written.json()["data"]["key"]) == (200, key)
    assert get(client, key).json() == {"data": {"value": 2}}
    assert client.delete(path, params=STORED).status_code == 200
    assert problem_of(get(client, key)) == (404, "key-not-found")


def test_the_limits_are_those_that_health_reports(client: httpx.Client, key: str) -> None:
    """The longest key and the largest value are accepted, and one byte more is refused."""
    limits = client.get("/health").json()["limits"]
    for letter in ("k", "\x01", "🗝"):
        longest = letter * (limits["max_key_bytes"] // len(letter.encode()))
        assert put(client, longest, 1).status_code == 200
        assert send(client, "GET", "/kv?key=" + quote(longest)).json() == {"data": {"value": 1}}
        assert problem_of(put(client, longest + letter, 1)) == (414, "key-too-long")
    largest = "v" * (limits["max_value_bytes"] - 2)
    assert put(client, key, largest).status_code == 200
    assert get(client, key).json()["data"]["value"] == largest
    assert problem_of(put(client, key, largest + "v")) == (413, "value-too-large")


def test_every_write_has_a_higher_version(ask: Ask) -> None:
    """Overwriting, deleting and creating a key again never repeats a version, and a read shows the last one."""
    answers = [ask("PUT", 1), ask("PUT", 2), ask("DELETE"), ask("DELETE"), ask("PUT", 3)]
    assert [answer.status_code for answer in answers] == [200] * 5
    etags = [answer.headers["etag"] for answer in answers]
    assert etags == sorted(set(etags))
    assert etags == [f'"{answer.json()["data"]["version"]}"' for answer in answers]
    assert ask("GET").headers["etag"] == etags[-1]
    for old in etags[:-1]:
        assert problem_of(ask("PUT", 4, {"If-Match": old})) == (412, "condition-failed")


def test_of_two_writes_on_one_version_the_first_wins(ask: Ask) -> None:
    """`If-Match` with a version holds once; the second write is told the current version."""
    etag = ask("PUT", 1).headers["etag"]
    won, lost = ask("PUT", 2, {"If-Match": etag}), ask("PUT", 3, {"If-Match": etag})
    assert (won.status_code, problem_of(lost)) == (200, (412, "condition-failed"))
    assert lost.headers["etag"] == won.headers["etag"] == ask("GET").headers["etag"]
    assert ask("DELETE", headers={"If-Match": etag}).status_code == 412
    assert ask("DELETE", headers={"If-Match": won.headers["etag"]}).status_code == 200


def test_a_condition_on_existence(ask: Ask) -> None:
    """`If-None-Match: *` only creates a key, and `If-Match: *` only changes one that exists."""
    create, change = {"If-None-Match": "*"}, {"If-Match": "*"}
    refused = ask("PUT", 1, change)
    assert (refused.status_code, "etag" in refused.headers) == (412, False)
    assert [ask("PUT", 1, headers).status_code for headers in (create, create, change)] == [201, 412, 200]
    assert [ask("DELETE", headers=change).status_code for _ in range(2)] == [200, 412]
    assert ask("PUT", 1, create).status_code == 201


def test_a_reader_that_has_the_current_version_gets_no_body(ask: Ask) -> None:
    """`If-None-Match` with the key's version, or with `*`, is answered with 304."""
    assert ask("GET", headers={"If-None-Match": "*"}).status_code == 404
    etag = ask("PUT", 1).headers["etag"]
    for method in ("GET", "HEAD"):
        for held in (f'"x", W/{etag}', "*"):
            same = ask(method, headers={"If-None-Match": held})
            assert (same.status_code, same.content, same.headers["etag"]) == (304, b"", etag)
    ask("PUT", 2)
    assert ask("GET", headers={"If-None-Match": etag}).status_code == 200


def test_conditions_that_cannot_be_honoured_are_refused(ask: Ask) -> None:
    """Only a read may ignore a condition, and only `If-Modified-Since`; nothing is written or deleted."""
    date = "Mon, 23 Nov 2099 12:00:00 GMT"
    ask("PUT", 1)
    for method, headers in [
        ("GET", {"If-Unmodified-Since": date}),
        ("HEAD", {"If-Match": "*"}),
        ("GET", {"Idempotency-Key": "x"}),
        ("PUT", {"If-Modified-Since": date}),
        ("PUT", {"If-Match": "*", "If-None-Match": "*"}),
        ("DELETE", {"If-Unmodified-Since": date}),
        ("DELETE", {"If-Match": '"1"'}),
    ]:
        assert ask(method, 2 if method == "PUT" else None, headers).status_code == 400
    assert b"1" in ask("GET", headers={"If-Modified-Since": date}).content


def test_an_expired_key_is_missing_everywhere(client: httpx.Client, ask: Ask, key: str) -> None:
    """After its time to live a key is missing from reads, listings and batches, and can be created again."""
    etag = ask("PUT", 1, ttl=1).headers["etag"]
    wait_until(lambda: ask("GET").status_code == 404, within_s=60, what="the key expires")
    assert ask("GET", headers={"Cache-Control": "no-cache"}).status_code == 404
    assert client.get("/keys", params={"prefix": key}).json()["data"] == []
    assert client.get("/keys", params={"prefix": key, "values": "true"}).json()["data"] == []
    batch = client.post("/batch", json={"operations": [{"op": "get", "key": key}]})
    assert batch.json()["data"][0]["status"] == 404
    assert ask("PUT", 2, {"If-Match": etag}).status_code == 412
    created = ask("PUT", 2, {"If-None-Match": "*"})
    assert (created.status_code, created.headers["etag"] > etag) == (201, True)


def test_a_read_shows_when_the_value_was_written_and_when_it_expires(ask: Ask) -> None:
    """`Last-Modified` and `Expires-At` are set, also with 304; a later write without a time to live removes the end."""
    earliest = datetime.now(UTC).replace(microsecond=0)
    etag = ask("PUT", 1, ttl=1000).headers["etag"]
    latest = datetime.now(UTC)
    for answer in (ask("GET"), ask("HEAD"), ask("GET", headers={"If-None-Match": etag})):
        assert earliest <= parsedate_to_datetime(answer.headers["last-modified"]) <= latest
        assert answer.headers["expires-at"].endswith("Z")
        expires_at = datetime.fromisoformat(answer.headers["expires-at"])
        assert earliest <= expires_at - timedelta(seconds=1000) <= latest + timedelta(seconds=1)
    ask("PUT", 1)
    assert "expires-at" not in ask("GET").headers


def test_a_read_is_at_least_as_new_as_its_min_version(client: httpx.Client, ask: Ask, key: str) -> None:
    """`min_version` is answered with that version or a newer one, and with 503 if it does not arrive in time."""
    version = ask("PUT", 1).json()["data"]["version"]
    assert ask("GET", min_version=version).status_code == 200
    later = put(client, f"{key} other", 1).json()["data"]["version"]
    late = ask("GET", min_version=later, wait=20)
    assert problem_of(late) == (503, "version-not-reached")
    assert (int(late.headers["retry-after"]) >= 1, late.json()["outcome"]) == (True, "not-applied")


def test_an_accepted_write_reaches_the_store(queued: PickyNode, key: str) -> None:
    """`ack=accepted` is answered with 202 by a node with a queue, and a read can wait until the store has the write."""
    with client_of(queued.process) as client:
        for number in range(20):
            accepted = client.put(f"/kv/{key}", content=str(number), headers=JSON, params={"ack": "accepted"})
            assert (accepted.status_code, accepted.json()["detail"]) == (202, "queued")
            query = {"min_version": accepted.json()["data"]["version"], "wait": 10_000}
            for headers in ({}, {"Cache-Control": "no-cache"}):
                assert client.get(f"/kv/{key}", params=query, headers=headers).json() == number


@pytest.mark.needs_cache
def test_a_read_says_where_its_answer_came_from(ask: Ask) -> None:
    """The second read is a hit, also of a missing key; `no-cache` reads the store; no proxy may answer by itself."""
    hit = "kvcore; hit"
    assert [ask("GET").headers["cache-status"] for _ in range(2)][1] == hit
    etag = ask("PUT", 1).headers["etag"]
    ask("GET")
    assert ask("GET", headers={"Cache-Control": "no-store"}).headers["cache-status"] == hit
    for asked in ("No-Cache", "max-age=0, no-cache"):
        assert ask("GET", headers={"Cache-Control": asked}).headers["cache-status"] == "kvcore; fwd=bypass"
    for answer in (ask("GET"), ask("GET", headers={"If-None-Match": etag})):
        assert answer.headers["cache-control"] == "no-cache"


def test_a_request_id_is_kept_or_made(node: Endpoint, client: httpx.Client) -> None:
    """A valid request id is returned, and an invalid one is replaced. NGINX always makes its own."""

    def returned(sent: str) -> str:
        return str(client.get("/health/live", headers={"X-Request-Id": sent}).headers["x-request-id"])

    assert (returned("mine-1") == "mine-1") is not is_nginx(node)
    made = {returned("not valid") for _ in range(3)}
    assert (len(made), "not valid" in made) == (3, False)


def test_health_shows_the_state_of_each_tier(client: httpx.Client) -> None:
    """A node that works is healthy, alive and ready, and names its tiers."""
    health = client.get("/health").json()
    assert health["status"] == "healthy"
    settings = {found["setting"]: found["value"] for found in client.get("/admin/config").json()["data"]}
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
    before, counted = client.get("/cache/stats").json(), metric(client, requests)
    get(client, key)
    client.head("/kv", params={"key": key})
    stats = client.get("/cache/stats").json()
    assert metric(client, requests) == counted + 2
    assert stats["keys_count"] >= 1
    assert stats["memory_used_bytes"] > 0
    assert stats["node"]["cache_hits"] == before["node"]["cache_hits"] + 2
    hits, misses = stats["node"]["cache_hits"], stats["node"]["cache_misses"]
    assert stats["node"]["hit_rate"] == pytest.approx(100 * hits / (hits + misses), abs=0.01)
