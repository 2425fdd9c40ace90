"""The limits of a node, over a socket. Their exact times are tested with a clock of their own in tests/unit/http."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from socket import create_connection, socket

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from tests.api.calls import exchange, get, make_client, metric, put, request, statuses

IN_PROGRESS = "kvcore_http_requests_in_progress"
HEAD = b"PUT /kv HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"


@pytest.fixture(scope="module")
def limited_node() -> Iterator[NodeProcess]:
    """Provide a node with low limits."""
    settings = {
        "profile": "memory",
        "limits.concurrent_requests": "1",
        "limits.connections": "60",
        "limits.buffered_bytes": str(8 << 20),
        "http.head_timeout_s": "1",
    }
    with running_node(settings) as node:
        yield node


def count_limit_hits(client: httpx.Client, limit: str) -> float:
    """Return how often a limit was reached."""
    return metric(client, f'kvcore_http_limited_total{{limit="{limit}"}}')


def connect(node: NodeProcess, stack: ExitStack) -> socket:
    """Return a new connection, which is closed with the stack."""
    return stack.enter_context(create_connection(("127.0.0.1", node.port), timeout=60))


@pytest.mark.slow
def test_a_request_that_stops_arriving_is_refused(limited_node: NodeProcess) -> None:
    """It gets 408 and counted, and its connection is closed."""
    received = exchange(limited_node, b"GET /health/live HTTP/1.1\r\nHost: ")
    assert statuses(received) == [408]
    assert b"/problems/request-timeout" in received
    with make_client(limited_node) as client:
        assert count_limit_hits(client, "head-timeout") == 1


def test_stalled_uploads_do_not_block_other_clients(limited_node: NodeProcess) -> None:
    """However many uploads stall, they use a limited part of the memory, and other requests are served."""
    with make_client(limited_node) as client, ExitStack() as stack:
        for _ in range(20):
            connect(limited_node, stack).sendall(HEAD % 10)
        for _ in range(30):
            with suppress(ConnectionError):  # refused while it was still being sent
                connect(limited_node, stack).sendall(HEAD % (1 << 20) + b"x" * 1_000_000)
        wait_until(lambda: count_limit_hits(client, "buffered-bytes") >= 20, timeout_s=60, what="uploads are refused")
        assert metric(client, "kvcore_http_buffered_bytes") <= 8 << 20
        assert put(client, "b", 1).status_code == 200
        assert count_limit_hits(client, "concurrent-requests") == 0


@pytest.mark.parametrize("payload", [b"", b"G", HEAD % 10, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"])
def test_silent_connections_do_not_block_other_clients(limited_node: NodeProcess, payload: bytes) -> None:
    """When a client holds all connections and completes no request, others are served at once."""
    with ExitStack() as stack:
        for _ in range(100):
            connect(limited_node, stack).sendall(payload)
        with make_client(limited_node) as client:
            assert [put(client, "silent", 1).status_code for _ in range(3)] == [200] * 3
            assert metric(client, "kvcore_http_connections") <= 60


def test_too_many_requests_at_once_are_refused(limited_node: NodeProcess) -> None:
    """While a request is served and no more are allowed, others get 503, except load balancers."""
    with make_client(limited_node) as client, ExitStack() as stack:
        version = put(client, "c", 1).json()["data"]["version"].encode()

        def is_refused() -> bool:
            slow_request = request("GET", b"/kv?key=missing&wait=10000&min_version=" + version)
            connect(limited_node, stack).sendall(slow_request)
            return get(client, "c").status_code == 503

        wait_until(is_refused, timeout_s=60, what="a read is refused")
        assert client.get("/health/ready").status_code == 200
