"""The raw form of the API: any key in the path or the query, any bytes in the body."""

import json
import re

import httpx
import pytest

from tests.api.calls import JSON, STORED, Endpoint, get, is_nginx, parse_problem, put, send

REJECTED_BY_NGINX = re.compile("%00|%(?![0-9A-Fa-f]{2})")
"""What NGINX refuses in a path by itself."""


@pytest.mark.parametrize(
    ("target", "key"),
    [
        ("//", "//"),
        ("a//b/", "a//b/"),
        ("a%2Fb", "a/b"),
        ("a+b", "a+b"),
        ("%2541", "%41"),
        ("a/../b", "a/../b"),
        ("a;b=c,d@e:f&g=h", "a;b=c,d@e:f&g=h"),
        ("kv/a", "kv/a"),
    ],
)
def test_the_rest_of_the_path_is_the_key(client: httpx.Client, target: str, key: str) -> None:
    """Only percent-encoding is decoded: slashes, dots and plus signs stay as they are."""
    response = send(client, "PUT", f"/kv/{target}?ack=stored", content=b"1", headers=JSON)
    assert response.status_code == 200, response.text
    assert response.json()["data"]["key"] == key
    assert get(client, key).json() == {"data": {"value": 1}}
    assert send(client, "GET", f"/kv/{target}").content == b"1"
    assert send(client, "DELETE", f"/kv/{target}?ack=stored").status_code == 200
    assert get(client, key).status_code == 404


@pytest.mark.parametrize(
    ("target", "status", "problem"),
    [
        ("/kv/", 400, "invalid-key"),
        ("/kv/a%00b", 400, "invalid-key"),
        ("/kv/%4", 400, "invalid-request"),
        ("/kv/%ff", 400, "invalid-request"),
        ("/kv/" + "k" * 65_537, 414, "key-too-long"),
        ("/kv/a?key=b", 400, "invalid-request"),
        ("//kv/a", 404, "no-such-resource"),
        ("/kv%2Fa", 404, "no-such-resource"),
        ("/%6Bv/a", 404, "no-such-resource"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_path_without_a_valid_key_is_refused(
    node: Endpoint, client: httpx.Client, target: str, status: int, problem: str
) -> None:
    """Every method refuses a key that is not valid, and another spelling of the path."""
    if is_nginx(node) and REJECTED_BY_NGINX.search(target):
        problem = "malformed-http"
    for method in ("GET", "PUT", "DELETE"):
        assert parse_problem(send(client, method, target)) == (status, problem)


@pytest.mark.parametrize("name", ["..", "a/../../../b", "a//b/.", "a b+c&d=%41#?", "é"])
def test_the_key_can_be_in_the_query(client: httpx.Client, name: str) -> None:
    """`/raw` takes the parameters and headers of `/kv/{key}`, and gives its responses."""
    headers = {"Content-Type": "image/png", "If-None-Match": "*"}
    created = client.put("/raw", params={"key": name, "ttl": 60, **STORED}, content=b"\xff", headers=headers)
    assert created.status_code == 201, created.text
    assert created.json()["data"]["key"] == name
    by_query = client.get("/raw", params={"key": name, "min_version": created.json()["data"]["version"]})
    assert by_query.content == b"\xff"
    assert by_query.headers["content-type"] == "image/png"
    assert {"expires-at", "content-security-policy"} <= by_query.headers.keys()
    unchanged = client.head("/raw", params={"key": name}, headers={"If-None-Match": created.headers["etag"]})
    assert unchanged.status_code == 304
    assert client.delete("/raw", params={"key": name}, headers={"If-Match": f'"{"0" * 23}1"'}).status_code == 412
    assert client.delete("/raw", params={"key": name, **STORED}).status_code == 200
    assert parse_problem(client.get("/raw", params={"key": name})) == (404, "key-not-found")


def test_the_query_needs_one_key(client: httpx.Client) -> None:
    """`/raw` refuses a key that is missing, empty or repeated."""
    for method in ("GET", "PUT", "DELETE"):
        for query, problem in (("", "invalid-request"), ("key=", "invalid-key"), ("key=a&key=b", "invalid-request")):
            assert parse_problem(client.request(method, f"/raw?{query}")) == (400, problem)


@pytest.mark.parametrize("value", [b"", bytes(range(256)), b"\xff" * (1 << 20)], ids=len)
def test_any_bytes_come_back(client: httpx.Client, key: str, value: bytes) -> None:
    """Any value up to the limit is returned byte for byte, from the store and from the cache."""
    client.put(f"/kv/{key}", content=value, params=STORED)
    for headers in ({"Cache-Control": "no-cache"}, {}, {}):
        response = client.get(f"/kv/{key}", headers=headers)
        assert response.status_code == 200, response.text
        assert response.content == value
        assert response.headers["content-type"] == "application/octet-stream"


def test_the_media_type_comes_back(client: httpx.Client, key: str) -> None:
    """The media type is returned as it was sent, and a value that is not JSON is not shown inside JSON."""
    quoted = 'multipart/mixed; boundary="a b;\\"c"; x=y'
    for media_type in ("TEXT/HTML", "text/plain;", quoted, "application/json; charset=utf-16", "a/" + "b" * 253):
        client.put(f"/kv/{key}", content=b"{", headers={"Content-Type": media_type}, params=STORED)
        assert client.get(f"/kv/{key}").headers["content-type"] == media_type
        response = get(client, key)
        assert parse_problem(response) == (406, "not-json")
        assert "/raw?key=" in response.json()["detail"]  # a path could lead to another key
        assert response.headers["cache-control"] == "no-cache, no-transform"


def test_an_invalid_media_type_is_refused(client: httpx.Client, key: str) -> None:
    """A Content-Type that is not valid is refused at once, however it is made, and nothing is written."""
    invalid = [
        "text",
        "text/",
        "/plain",
        "text/plain; a",
        "text/plain; a=",
        'text/plain; a="b',
        "é/a",
        "a/" + "b" * 254,
    ]
    slow_to_match = ["a/b" + ";  " * 80 + "=", 'a/b;c="' + "\\a" * 120, "a" * 250]
    for media_type in [*invalid, *slow_to_match]:
        response = client.put(f"/kv/{key}", content=b"x", headers=[(b"Content-Type", media_type.encode())])
        assert parse_problem(response) == (400, "invalid-request"), media_type
    assert client.get(f"/kv/{key}").status_code == 404


@pytest.mark.parametrize(
    "media_type",
    ["application/json; charset=ISO-8859-1", "application/json; odata=verbose", 'Application/JSON;charset="UTF-8"'],
)
def test_json_is_kept_byte_for_byte_in_both_forms(client: httpx.Client, key: str, media_type: str) -> None:
    """Numbers, escapes, order and white space stay as they were sent, whichever form wrote the value."""
    raw = rb' { "b" : 1.0e0, "a":[ 0.10000000000000000001 ,1E5, null ] , "s":"\u00e9\/" }'
    client.put(f"/kv/{key}", content=raw, headers={"Content-Type": media_type}, params=STORED)
    assert get(client, key).content == b'{"data":{"value":' + raw + b"}}"
    body = b'{"data":{"value":%s,"key":%s}}' % (raw, json.dumps(key).encode())
    form = {"Content-Type": "application/x-www-form-urlencoded"}  # as `curl -d` sends it
    assert client.put("/kv", content=body, headers=form, params=STORED).status_code == 200
    response = client.get(f"/kv/{key}")
    assert response.content == raw.strip()
    assert response.headers["content-type"] == "application/json"


def test_a_value_sent_as_json_must_be_json(client: httpx.Client, key: str) -> None:
    """`application/json` is checked by the rules of the JSON form, so that each form accepts what the other one did."""
    for raw in (b"", b"{", b"NaN", b"1e999", b'{"a":1,"a":2}', b"[" * 63 + b"]" * 63, b"1}}"):
        assert parse_problem(client.put(f"/kv/{key}", content=raw, headers=JSON)) == (400, "invalid-json"), raw
    assert client.get(f"/kv/{key}").status_code == 404
    deepest = b"[" * 62 + b"]" * 62
    assert client.put(f"/kv/{key}", content=deepest, headers=JSON, params=STORED).status_code == 200
    assert put(client, key, get(client, key).json()["data"]["value"]).status_code == 200


def test_a_body_that_is_not_acceptable_is_refused(client: httpx.Client, key: str) -> None:
    """A value beyond the limit is refused, whether its length is announced or not, and so is a compressed one."""
    value = b"v" * ((1 << 20) + 1)
    for content in (value, iter([value])):
        response = client.put(f"/kv/{key}", content=content)
        assert parse_problem(response) == (413, "value-too-large")
        assert response.json()["limit_bytes"] == 1 << 20
        assert response.headers["connection"] == "close"
    compressed = client.put(f"/kv/{key}", content=b"x", headers={"Content-Encoding": "gzip"})
    assert parse_problem(compressed) == (415, "unsupported-encoding")
    for ttl in ("0", "-1", "1.5", "", "1_000", str(10**12)):
        assert parse_problem(client.put(f"/kv/{key}", content=b"x", params={"ttl": ttl})) == (400, "invalid-request")
    assert client.get(f"/kv/{key}").status_code == 404


def test_a_browser_that_opens_a_value_runs_nothing(client: httpx.Client, key: str) -> None:
    """A browser may not guess the type of a value, nor run scripts in it."""
    client.put(f"/kv/{key}", content=b"<script>", headers={"Content-Type": "text/html"}, params=STORED)
    headers = client.get(f"/kv/{key}").headers
    assert headers["x-content-type-options"] == "nosniff"
    assert headers["content-security-policy"] == "sandbox; default-src 'none'"


@pytest.mark.parametrize("form", ["/kv/{}?", "/raw?key={}&"])
def test_one_url_serves_writes_and_reads(client: httpx.Client, form: str) -> None:
    """`ack` and `ttl` have no effect on a read, and `ttl` has none on a delete. They must still be valid."""
    url = form.format("one-url")
    assert client.put(f"{url}ack=stored&ttl=600", content=b"1", headers=JSON).status_code == 200
    expires_at = client.get(f"{url}ack=stored&ttl=600").headers["expires-at"]
    for method, target in (("GET", url), ("HEAD", url), ("GET", "/kv?key=one-url&")):
        response = client.request(method, f"{target}ttl=1&ack=accepted")
        assert response.status_code == 200
        assert response.headers["expires-at"] == expires_at
    assert [client.get(url + query).status_code for query in ("ack=soon", "ttl=0")] == [400, 400]
    assert client.delete(f"{url}ack=stored&ttl=600").status_code == 200
    assert client.get(url + "ttl=600").status_code == 404
