"""Requests that many tests send, and what they read from the responses."""

import re
import socket
import ssl
from typing import Any, Protocol

import httpx
import pytest

from deploy.servers import NginxProxy

JSON = {"content-type": "application/json"}
STORED = {"ack": "stored"}
production_only = pytest.mark.parametrize(
    "node", [pytest.param("production", marks=pytest.mark.servers)], indirect=True
)
"""Marks a test that takes too long to run on each kind of node."""


class Endpoint(Protocol):
    """A node, or NGINX in front of three nodes."""

    @property
    def url(self) -> str: ...

    @property
    def port(self) -> int: ...


def is_nginx(endpoint: Endpoint) -> bool:
    """Return whether requests go through NGINX, which refuses some malformed requests itself."""
    return isinstance(endpoint, NginxProxy)


def make_client(endpoint: Endpoint) -> httpx.Client:
    """Return an HTTP client. It loads no certificates, which would take longer than most tests."""
    return httpx.Client(base_url=endpoint.url, timeout=60, verify=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))


def put(client: httpx.Client, key: str, value: Any, /, headers: Any = None, **data: Any) -> httpx.Response:
    """Write a JSON value to the store."""
    return client.put("/kv", json={"data": {"key": key, "value": value, **data}}, params=STORED, headers=headers)


def get(client: httpx.Client, key: str, /, headers: Any = None, **params: Any) -> httpx.Response:
    """Read a JSON value."""
    return client.get("/kv", params={"key": key, **params}, headers=headers)


def delete(client: httpx.Client, key: str, /, headers: Any = None) -> httpx.Response:
    """Delete a key from the store."""
    return client.delete("/kv", params={"key": key, **STORED}, headers=headers)


def send(client: httpx.Client, method: str, target: str, **options: Any) -> httpx.Response:
    """Send a request whose path and query reach the node exactly as they are given."""
    return client.request(method, "/", extensions={"target": target.encode()}, **options)


def parse_problem(response: httpx.Response) -> tuple[int, str]:
    """Return the status and the problem type of a refusal."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    return response.status_code, response.json()["type"].removeprefix("/problems/")


def metric(client: httpx.Client, name: str) -> float:
    """Return the value of a metric, given with its labels, or 0 if the node does not show it yet."""
    lines = client.get("/metrics").text.splitlines()
    return next((float(line.rpartition(" ")[2]) for line in lines if line.startswith(f"{name} ")), 0.0)


def request(method: str, target: bytes, body: bytes | None = None, *headers: bytes) -> bytes:
    """Return the bytes of a request."""
    lines = [method.encode() + b" " + target + b" HTTP/1.1", b"Host: localhost", *headers]
    if body is not None:
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


def exchange(endpoint: Endpoint, *parts: bytes) -> bytes:
    """Send bytes on a new connection, and return everything that is received until the node closes it."""
    with socket.create_connection(("127.0.0.1", endpoint.port), timeout=60) as connection:
        for part in parts:
            connection.sendall(part)
        return b"".join(iter(lambda: connection.recv(65_536), b""))


def statuses(received: bytes) -> list[int]:
    """Return the status of each response."""
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d{3}) ", received)]
