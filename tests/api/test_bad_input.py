"""Bad input over a socket: each request is refused with its own problem, and the node goes on."""

import socket
from contextlib import suppress
from http.client import HTTPResponse
from typing import NamedTuple

import httpx
import msgspec
import pytest

from deploy.servers.nodes import NodeProcess
from tests.api.calls import request

KEY_LIMIT = 65_536
VALUE_LIMIT = 1 << 20


class Case(NamedTuple):
    """The bytes to send, and the refusal to expect."""

    name: str
    payload: bytes
    status: int
    problem: str


def put(body: bytes, *headers: bytes, target: bytes = b"/kv") -> bytes:
    """Build a PUT."""
    return request("PUT", target, body, *headers)


def chunked(version: bytes, coding: bytes = b"chunked") -> bytes:
    """Build the head of a PUT without a length."""
    return b"PUT /kv HTTP/%s\r\nHost: localhost\r\nTransfer-Encoding: %s\r\n\r\n" % (version, coding)


VALID_BODY = b'{"data":{"key":"bad","value":1}}'
ETAG = b'"019ab3f2c4d80000a1b2c3d4"'

MALFORMED = {
    "not HTTP": b"hello\r\n\r\n",
    "TLS on a port without it": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    "unknown method": b"FETCH /kv HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "NUL in a header": b"GET /kv HTTP/1.1\r\nHost: localhost\x00b\r\n\r\n",
    "two lengths": put(VALID_BODY, b"Content-Length: 5"),
    "length that is not a number": b"PUT /kv HTTP/1.1\r\nContent-Length: x\r\n\r\n",
    "length of 5000 digits": request("PUT", b"/kv/a", None, b"Content-Length: " + b"0" * 5000),
    "length and chunks": put(VALID_BODY, b"Transfer-Encoding: chunked"),
    "unknown transfer coding": chunked(b"1.1", b"gzip, chunked") + b"0\r\n\r\n",
    "broken chunk": chunked(b"1.1") + b"zz\r\n",
    "chunks in HTTP/0.9": chunked(b"0.9") + b"0\r\n\r\n",
    "chunks in HTTP/1.0": chunked(b"1.0") + b"0\r\n\r\n",
    "chunks in HTTP/2.0": chunked(b"2.0") + b"0\r\n\r\n",
    "UTF-8 in the query": request("GET", "/kv?key=straße".encode()),
    "space in the query": request("GET", b"/kv?key=a b"),
}
OVERSIZED_HEADERS = {
    "endless header": b"GET /kv?key=a HTTP/1.1\r\nX: " + b"x" * 600_000,
    "endless path": b"GET /" + b"x" * 600_000,
    "endless number of headers": b"GET / HTTP/1.1\r\n" + b"X: y\r\n" * 100_000,
    "101 headers": put(VALID_BODY, *[b"a:"] * 101),
}
MISSING_PATHS = [
    b"/nothing",
    b"/health/live" + b"/" * 2000,
    b"/docs/assets/../../../etc/passwd",
    b"/docs/assets/%2e%2e/%2e%2e/app.py",
    b"/docs/assets/a%00b",
    b"/docs/assets/" + b"a" * 5000,
]
INVALID_QUERIES = [
    b"",
    b"key=a&key=b",
    b"key=a&colour=red",
    b"key=a&",
    b"key=%4",
    b"key=%ff%fe",
    b"key=a&min_version=12",
    b"key=a&min_version=" + b"a" * 24 + b"%0A",
    b"key=a&min_version=" + b"f" * 24,
    b"key=a&wait=-1",
    b"key=a&wait=10001",
    b"key=a&wait=" + b"9" * 400,
    b"key=a&ack=soon",
]
NOT_JSON = [
    b"",
    VALID_BODY[:-5],
    VALID_BODY + b"x",
    b"\xef\xbb\xbf" + VALID_BODY,
    VALID_BODY.decode().encode("utf-16"),
    b'{"data":{"key":"\\ud800","value":1}}',
    b'{"data":{"key":"a","key":"b","value":1}}',
    b'{"data":{"key":"a","\\u006bey":"b","value":1}}',
]
NOT_JSON_VALUES = [
    b"NaN",
    b"1e400",
    b"9" * 5000,
    b'"\xff"',
    b'"\\udc00x"',
    b'{"a":1,"a":2}',
    b"[" * 63 + b"]" * 63,
    b"[" * 100_000 + b"]" * 100_000,
    b'{"a":' * 100_000,
]
INVALID_BODIES = [
    b"[]",
    b"{}",
    b'{"data":[]}',
    b'{"data":{"key":"a"}}',
    b'{"data":{"value":1}}',
    b'{"data":{"key":1,"value":1}}',
    b'{"data":{"key":"a","value":1,"color":2}}',
    b'{"data":{"key":"a","value":1},"x":2}',
    b'{"data":{"key":"a","value":1,"ttl":0}}',
    b'{"data":{"key":"a","value":1,"ttl":true}}',
    b'{"data":{"key":"a","value":1,"ttl":99999999999999999999}}',
]
INVALID_HEADERS = [
    [b"If-Match: " + ETAG.strip(b'"')],
    [b'If-Match: "' + b"0" * 24 + b'"'],
    [b"If-Match: " + ETAG[:-1] + b'0-gzip"'],
    [b"If-Match: " + ETAG + b", " + ETAG],
    [b"If-Match: *", b'If-Match: "0123456789abcdef01234567"'],
    [b"If-None-Match: " + ETAG],
    [b"Content-Range: bytes 6-10/11"],
    [b"Host: localhost"],
]
CASES = [
    *(Case(name, payload, 400, "malformed-http") for name, payload in MALFORMED.items()),
    *(Case(name, payload, 431, "header-too-large") for name, payload in OVERSIZED_HEADERS.items()),
    *(Case(f"{path!r}", request("GET", path), 404, "no-such-resource") for path in MISSING_PATHS),
    *(Case(f"{query!r}", request("GET", b"/kv?" + query), 400, "invalid-request") for query in INVALID_QUERIES),
    *(Case(f"{body!r}", put(body), 400, "invalid-json") for body in NOT_JSON),
    *(
        Case(f"{value!r}", put(b'{"data":{"key":"bad","value":' + value + b"}}"), 400, "invalid-json")
        for value in NOT_JSON_VALUES
    ),
    *(Case(f"{body!r}", put(body), 400, "invalid-request") for body in INVALID_BODIES),
    *(Case(f"{headers!r}", put(VALID_BODY, *headers), 400, "invalid-request") for headers in INVALID_HEADERS),
    Case("unknown ack", put(VALID_BODY, target=b"/kv?ack=maybe"), 400, "invalid-request"),
    Case("key of a PUT in the query", put(VALID_BODY, target=b"/kv?key=a"), 400, "invalid-request"),
    Case("delete without a key", request("DELETE", b"/kv"), 400, "invalid-request"),
    Case("health with a parameter", request("GET", b"/health?deep=1"), 400, "invalid-request"),
    Case("invalid If-None-Match", request("GET", b"/kv?key=a", None, b"If-None-Match: x"), 400, "invalid-request"),
    Case("request without Host", b"GET /health HTTP/1.1\r\n\r\n", 400, "invalid-request"),
    Case("foreign Host", b"GET /kv?key=a HTTP/1.1\r\nHost: evil.example\r\n\r\n", 421, "unknown-host"),
    Case("empty key", request("GET", b"/kv?key="), 400, "invalid-key"),
    Case("NUL in a key", request("GET", b"/kv?key=a%00b"), 400, "invalid-key"),
    Case("empty key in a body", put(b'{"data":{"key":"","value":1}}'), 400, "invalid-key"),
    Case("NUL in the key of a body", put(b'{"data":{"key":"\\u0000","value":1}}'), 400, "invalid-key"),
    Case("key too long", request("GET", b"/kv?key=" + b"k" * (KEY_LIMIT + 1)), 414, "key-too-long"),
    Case("key too long in bytes", request("GET", b"/kv?key=" + b"%c3%a9" * (KEY_LIMIT // 2 + 1)), 414, "key-too-long"),
    Case("body too large", put(b" " * (4 << 20)), 413, "body-too-large"),
    Case(
        "announced body too large", request("PUT", b"/kv", None, b"Content-Length: 99999999999"), 413, "body-too-large"
    ),
    Case("endless chunks", chunked(b"1.1") + (b"10000\r\n" + b" " * 65_536 + b"\r\n") * 40, 413, "body-too-large"),
    Case("compressed body", put(VALID_BODY, b"Content-Encoding: gzip"), 415, "unsupported-encoding"),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name[:60])
def test_bad_input_is_refused(embedded: NodeProcess, case: Case) -> None:
    """Each bad request gets its status and a complete problem document, from a node that still serves the next one."""
    with socket.create_connection(("127.0.0.1", embedded.port), timeout=60) as connection:
        with suppress(BrokenPipeError, ConnectionResetError):  # refused before everything was sent
            connection.sendall(case.payload)
        response = HTTPResponse(connection)
        response.begin()
        assert response.getheader("content-type") == "application/problem+json"
        document = msgspec.json.decode(response.read())
    assert response.status == case.status, document
    assert document["status"] == case.status
    assert document["type"] == f"/problems/{case.problem}"
    assert document["title"]
    assert document["detail"]


@pytest.mark.parametrize("payload", [b"GET /kv?key=a HT", put(VALID_BODY)[:-5]])
def test_a_request_that_ends_early_does_no_harm(embedded: NodeProcess, payload: bytes) -> None:
    """A connection that is closed inside a head or a body gets no response, and nothing is written."""
    with socket.create_connection(("127.0.0.1", embedded.port), timeout=60) as connection:
        connection.sendall(payload)
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(65_536) == b""
    assert httpx.get(f"{embedded.url}/kv?key=bad").status_code == 404
