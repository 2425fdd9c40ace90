"""Unusual use of a connection, byte for byte, and what it must not reach."""

import json
import socket
from collections.abc import Iterator
from typing import Never

import httpx
import pytest

from deploy.servers.nodes import NodeProcess
from deploy.servers.process import wait_until
from tests.api.calls import exchange, get, make_client, metric, put, statuses


@pytest.fixture
def client(embedded: NodeProcess) -> Iterator[httpx.Client]:
    """Provide an HTTP client of the embedded node."""
    with make_client(embedded) as client:
        yield client


@pytest.fixture
def delete_victim(client: httpx.Client) -> Iterator[bytes]:
    """Provide a request that deletes a key, and that must never be carried out."""
    put(client, "victim", 1)
    yield b"DELETE /kv?key=victim HTTP/1.1\r\nHost: localhost\r\n\r\n"
    assert get(client, "victim").status_code == 200


@pytest.mark.parametrize("protocol", [b"h2c", b"websocket"])
def test_the_body_of_a_request_that_offers_an_upgrade_is_not_a_request(
    embedded: NodeProcess, delete_victim: bytes, protocol: bytes
) -> None:
    """The offer is ignored, so the body is read as the value, which is not JSON here."""
    upgrade = b"Connection: close, Upgrade\r\nUpgrade: %s\r\n" % protocol
    head = b"PUT /kv HTTP/1.1\r\nHost: localhost\r\n%sContent-Length: %d\r\n\r\n" % (upgrade, len(delete_victim))
    assert statuses(exchange(embedded, head + delete_victim)) == [400]


def test_a_refused_request_that_expects_to_continue_ends_the_connection(
    embedded: NodeProcess, delete_victim: bytes
) -> None:
    """After a refusal a body cannot be told from a request, so nothing more is read."""
    head = b"PUT /kv?x=1 HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 30\r\n\r\n"
    assert statuses(exchange(embedded, head)) == [400]
    assert 400 in statuses(exchange(embedded, head + delete_victim))


def test_trailers_are_not_headers(embedded: NodeProcess, client: httpx.Client, key: str) -> None:
    """A trailer after a chunked body is ignored: it cannot make a write conditional."""
    body = json.dumps({"data": {"key": key, "value": 2}}).encode()
    head = b"PUT /kv HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert statuses(exchange(embedded, head, b"%x\r\n%s\r\n0\r\nIf-Match: *\r\n\r\n" % (len(body), body))) == [200]
    assert get(client, key).json()["data"]["value"] == 2


def test_endless_trailers_end_the_connection(embedded: NodeProcess) -> None:
    """Trailers have the same size limit as headers."""

    def send_forever(connection: socket.socket) -> Never:
        while True:
            connection.sendall(b"x" * (1 << 20))

    with socket.create_connection(("127.0.0.1", embedded.port), timeout=60) as connection:
        connection.sendall(
            b"PUT /kv HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\nX: "
        )
        with pytest.raises(ConnectionError):
            send_forever(connection)


@pytest.mark.parametrize(
    ("pattern", "status"),
    [(b" ", 400), (b'"', 400), (b'W/"', 400), (b",", 400), (b'" ', 400), (b'"x",', 200), (b'""', 200)],
)
def test_a_long_list_of_etags_is_read_in_linear_time(
    embedded: NodeProcess, client: httpx.Client, pattern: bytes, status: int
) -> None:
    """The longest header that is accepted does not block the node, whatever it contains."""
    put(client, "etags", 1)
    header = pattern * (200_000 // len(pattern)) + (b"a" if status == 400 else b"")
    payload = b"GET /kv?key=etags HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nIf-None-Match: %s\r\n\r\n"
    assert statuses(exchange(embedded, payload % header)) == [status]


def test_a_client_that_disconnects_leaves_nothing_in_the_log(embedded: NodeProcess, client: httpx.Client) -> None:
    """Clients that close before their responses cost no line of the log, and their requests end."""
    before = len(embedded.lines)
    version = put(client, "later", 1).json()["data"]["version"].encode()
    slow = b"GET /kv?key=x&min_version=%s&wait=50 HTTP/1.1\r\nHost: localhost\r\n\r\n" % version
    for _ in range(20):
        with socket.create_connection(("127.0.0.1", embedded.port), timeout=60) as connection:
            connection.sendall(slow * 3)
    wait_until(
        lambda: metric(client, "kvcore_http_requests_in_progress") == 1, timeout_s=60, what="the other requests end"
    )
    assert embedded.lines[before:] == []
