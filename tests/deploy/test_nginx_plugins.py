"""The routes of plugins behind NGINX: they may be slow, and they see who the client is."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.metadata import distribution
from pathlib import Path

import pytest

from deploy.nginx import configuration
from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.config import resolve_mapping
from kvcore.http.app import build_routes
from kvcore.registry import GROUP, load_plugins
from tests.deploy.fake_node import FakeNode
from tests.deploy.proxy import request_head, running_proxy, send_raw
from tests.deploy.test_nginx_administration import SLOW_REQUESTS
from tests.deploy.test_nginx_failover import (
    READS,
    SHORT_DEADLINES,
    WRITES,
    assert_unavailable,
    send_request,
    unused_address,
)
from tests.support.fixtures import required

pytestmark = pytest.mark.slow

PLUGIN_PATHS = ("/report", "/admin/report", "/health/orders", "/keys/report", "/kvs", "/report?wait=1")
BUNDLED_SETTINGS = {"opentofu": {"prefix": "tofu/"}, "store_encryption": {"keys": "plaintext"}}
"""Settings that switch on every bundled plugin that has routes."""
CLOSING_RESPONSE = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
BURST = 12
NGINX_PAGE = Path(__file__).parents[2] / "docs/deploy/nginx.md"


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


def send_burst(proxy: NginxProxy, method: str, ports: list[int]) -> list[int]:
    """Run nodes on these ports for one burst of requests, and return the statuses. No node responds before the end."""
    line = f"{method} /report/a//%2F..?b=%20 HTTP/1.1".encode()
    with ThreadPoolExecutor(BURST) as pool, ExitStack() as stack:
        nodes = [stack.enter_context(FakeNode(CLOSING_RESPONSE, hangs=True, port=port)) for port in ports]
        futures = [pool.submit(send_raw, proxy.port, request_head(line)) for _ in range(BURST)]

        def list_received() -> list[bytes]:
            return [request.line for node in nodes for request in node.requests]

        wait_until(
            lambda: len(list_received()) + sum(future.done() for future in futures) >= BURST,
            timeout_s=60,
            what="each request has arrived or was refused",
        )
        for node in nodes:
            node.released.set()
        statuses = [future.result().status for future in futures]

    assert list_received() == [line] * statuses.count(200)
    return statuses


@pytest.mark.parametrize("method", ["GET", *WRITES])
@pytest.mark.parametrize("count", [2, 3, 5])
def test_rolling_restarts_refuse_no_request(method: str, count: int) -> None:
    """NGINX still counts the restarted nodes as failed when the next node stops, and also in the second round."""
    ports = [free_port() for _ in range(count)]
    with running_proxy(*(f"{HOST}:{port}" for port in ports)) as proxy:
        for stopped in ports * 2:
            running = [port for port in ports if port != stopped]
            assert send_burst(proxy, method, running) == [200] * BURST


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_the_last_resort_does_not_repeat_a_write(method: str) -> None:
    """All nodes count as failed, and two are busy, so a burst goes on to the last resort. Both nodes then die."""
    with (
        FakeNode(b"", disconnects=True) as first,
        FakeNode(b"", disconnects=True) as second,
        running_proxy(first.address, second.address, unused_address()) as proxy,
        ThreadPoolExecutor(BURST) as pool,
    ):
        assert_unavailable(send_request(proxy.url, "GET", "/report"), "not-applied")
        for node in (first, second):
            node.requests.clear()
            node.hangs = True

        futures = [pool.submit(send_request, proxy.url, method, "/report") for _ in range(BURST)]
        try:
            wait_until(lambda: len(first.requests + second.requests) == BURST, timeout_s=30, what="all have arrived")
        finally:
            first.released.set()
            second.released.set()

        for future in futures:
            assert_unavailable(future.result(), "unknown")
        assert len(first.requests + second.requests) == BURST


@pytest.mark.parametrize("method", WRITES)
def test_a_write_to_a_route_is_never_repeated(method: str) -> None:
    """The node that has died with the write may have applied it."""
    with FakeNode(b"", disconnects=True) as first, FakeNode(b"", disconnects=True) as second:
        with running_proxy(unused_address(), first.address, second.address) as proxy:
            assert_unavailable(send_request(proxy.url, method, "/report", content=b"x"), "unknown")
        assert len(first.requests) + len(second.requests) == 1


@pytest.mark.parametrize("method", [*READS, *WRITES])
@pytest.mark.parametrize("count", [1, 4, 6, 12])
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


@pytest.mark.parametrize("path", ["/kvcore/report", "/problems/unavailable"])
def test_the_lines_for_a_path_replace_forged_headers(path: str) -> None:
    """A node believes these headers if `http.trusted_proxies` names the proxy."""
    (locations,) = re.findall(r"```nginx\n(location /kvcore/.*?)```", NGINX_PAGE.read_text(), re.DOTALL)
    forged = {"x-forwarded-proto": "https", "x-forwarded-for": "198.51.100.7"}
    with FakeNode() as node:
        port = free_port()
        site = f"server {{ listen {HOST}:{port}; {locations.replace('127.0.0.1:8000', node.address)} }}"
        with required(lambda: NginxProxy(site, port=port)) as proxy:
            send_request(proxy.url, "GET", path, headers=forged)

    (request,) = node.requests
    assert request.headers.get_all("x-forwarded-proto") == ["http"]
    assert request.headers.get_all("x-forwarded-for") == [HOST]


def test_nginx_knows_every_path_of_kvcore_and_its_bundled_plugins() -> None:
    """NGINX sends the scheme only on the way for the routes of other plugins, which slow administration takes too."""
    points = distribution("kvcore").entry_points.select(group=GROUP)
    plugins = load_plugins(points)
    resolved = resolve_mapping(plugins, {"plugins": BUNDLED_SETTINGS})
    with_routes = {point.name for point in points if hasattr(point.load(), "kvcore_routes")}
    switched_on = {plugin for plugin, _ in plugins.collect("kvcore_routes", resolved)}
    assert switched_on == with_routes, "add the missing plugin to BUNDLED_SETTINGS"

    routes = build_routes(plugins, resolved)
    assert routes is not None
    paths = [re.sub(r"{.*?}", "x", path) for path in routes.route_handler_method_map]
    assert "/tofu/x" in paths

    targets = [f"{path}{end}" for path in paths for end in ("", "/", "?a=b")]
    with FakeNode() as node, running_proxy(node.address) as proxy:
        for target in (*targets, "/kv/../report", *PLUGIN_PATHS):
            send_raw(proxy.port, request_head(b"GET %s HTTP/1.1" % target.encode(), b"X-Forwarded-Proto: https"))

    with_scheme = [
        request.line.split()[1].decode() for request in node.requests if request.headers["x-forwarded-proto"]
    ]
    slow_paths = {path for _, path in SLOW_REQUESTS}
    slow_targets = [target for target in targets if target.partition("?")[0].removesuffix("/") in slow_paths]
    assert with_scheme == [*slow_targets, *PLUGIN_PATHS]
