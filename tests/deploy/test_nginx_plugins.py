"""The routes of plugins behind NGINX: they may be slow, and they see who the client is."""

from __future__ import annotations

import re
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from deploy.nginx import configuration
from deploy.servers.ports import HOST
from kvcore.config import resolve_mapping
from kvcore.http.app import build_routes
from kvcore.registry import load_plugins
from tests.deploy.fake_node import FakeNode
from tests.deploy.proxy import request_head, running_proxy, send_raw
from tests.deploy.test_nginx_failover import (
    READS,
    SHORT_DEADLINES,
    WRITES,
    assert_unavailable,
    send_request,
    unused_address,
)

pytestmark = pytest.mark.slow

PLUGIN_PATHS = ("/report", "/admin/report", "/health/orders", "/keys/report", "/kvs", "/report?wait=1")


def test_a_slow_route_fails_only_its_own_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """No node gets the request again, and reads and other routes of plugins still reach every node."""
    monkeypatch.setattr(configuration, "_MAX_POLL_S", 1.0)  # or the timeout would take a minute
    requests = [(method, path) for method in (*READS, *WRITES) for path in PLUGIN_PATHS]
    with ExitStack() as stack:
        nodes = [stack.enter_context(FakeNode(hangs=True)) for _ in range(3)]
        proxy = stack.enter_context(running_proxy(*(node.address for node in nodes), limits=SHORT_DEADLINES))
        with ThreadPoolExecutor(len(requests)) as pool:
            for response in pool.map(lambda request: send_request(proxy.url, *request), requests):
                assert_unavailable(response, "not-applied" if response.request.method in READS else "unknown")
        assert sum(len(node.requests) for node in nodes) == len(requests)

        for node in nodes:
            node.hangs = False
        for method, path in (("GET", "/kv/a"), ("PUT", "/kv/a"), ("GET", "/report"), ("PUT", "/report")):
            assert send_request(proxy.url, method, path).status_code == 200


@pytest.mark.parametrize("method", [*READS, *WRITES])
def test_a_route_fails_over_from_nodes_that_are_down(method: str) -> None:
    """Each request is served exactly once, also if many arrive together."""
    with FakeNode() as node, running_proxy(unused_address(), unused_address(), node.address) as proxy:
        with ThreadPoolExecutor(20) as pool:
            statuses = pool.map(lambda _: send_request(proxy.url, method, "/report").status_code, range(60))
            assert list(statuses) == [200] * 60
        assert len(node.requests) == 60


@pytest.mark.parametrize("method", WRITES)
def test_a_write_to_a_route_is_never_repeated(method: str) -> None:
    """The node that has died with the write may have applied it."""
    with FakeNode(b"", disconnects=True) as first, FakeNode(b"", disconnects=True) as second:
        with running_proxy(unused_address(), first.address, second.address) as proxy:
            assert_unavailable(send_request(proxy.url, method, "/report", content=b"x"), "unknown")
        assert len(first.requests) + len(second.requests) == 1


@pytest.mark.parametrize("method", [*READS, *WRITES])
@pytest.mark.parametrize("count", [1, 12])
def test_without_any_node_a_route_has_not_run(method: str, count: int) -> None:
    """The backups are down too."""
    with running_proxy(*(unused_address() for _ in range(count))) as proxy:
        for _ in range(2):
            assert_unavailable(send_request(proxy.url, method, "/report"), "not-applied")


def test_a_stream_arrives_at_once_and_outlasts_the_deadlines() -> None:
    """The stream is still open when a read that began later has timed out."""
    first_part = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\nping\r\n"
    with (
        FakeNode(first_part) as node,
        running_proxy(node.address, limits=SHORT_DEADLINES) as proxy,
        socket.create_connection((HOST, proxy.port), timeout=10) as stream,
    ):
        stream.sendall(request_head(b"GET /events HTTP/1.1"))
        received = b""
        while b"ping\r\n" not in received:
            received += stream.recv(4096)

        node.hangs = True
        assert_unavailable(send_request(proxy.url, "GET"), "not-applied")

        stream.setblocking(False)
        with pytest.raises(BlockingIOError):
            stream.recv(1)


@pytest.mark.parametrize(("balancer", "expected"), [("192.0.2.1", "http"), (HOST, "https"), (None, "http")])
def test_only_a_trusted_balancer_can_report_the_scheme(balancer: str | None, expected: str) -> None:
    """The address follows the same rule."""
    forged = {"x-forwarded-proto": "https", "x-forwarded-for": "198.51.100.7"}
    with FakeNode() as node, running_proxy(node.address, trusted_proxies=(balancer,) if balancer else ()) as proxy:
        for method in ("GET", "PUT"):
            send_request(proxy.url, method, "/report", headers=forged)

    address = "198.51.100.7" if balancer == HOST else HOST
    assert [request.headers.get_all("x-forwarded-proto") for request in node.requests] == [[expected]] * 2
    assert [request.headers.get_all("x-forwarded-for") for request in node.requests] == [[address]] * 2


def test_nginx_knows_every_path_of_kvcore_and_opentofu() -> None:
    """NGINX sends the scheme only with the routes of plugins, so that header shows which way a request took."""
    plugins = load_plugins()
    routes = build_routes(plugins, resolve_mapping(plugins, {"plugins": {"opentofu": {"prefix": "tofu/"}}}))
    paths = [re.sub(r"{.*?}", "x", path) for path in routes.route_handler_method_map]
    assert "/tofu/x" in paths

    targets = [f"{path}{end}" for path in paths for end in ("", "/", "?a=b")]
    with FakeNode() as node, running_proxy(node.address) as proxy:
        for target in (*targets, "/kv/../report", *PLUGIN_PATHS):
            send_raw(proxy.port, request_head(b"GET %s HTTP/1.1" % target.encode(), b"X-Forwarded-Proto: https"))

    with_scheme = [
        request.line.split()[1].decode() for request in node.requests if request.headers["x-forwarded-proto"]
    ]
    assert with_scheme == list(PLUGIN_PATHS)
