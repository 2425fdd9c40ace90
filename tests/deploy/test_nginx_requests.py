"""What NGINX does with requests: it passes them on unchanged, or refuses them as a node would."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.config.settings import LimitSettings
from kvcore.http.problems import explain
from kvcore.http.server.reader import MAX_HEAD_BYTES
from tests.deploy.fake_node import FakeNode
from tests.deploy.proxy import request_head, running_proxy, send_raw

pytestmark = pytest.mark.slow

LIMITS = LimitSettings(max_value_bytes=65_536, max_key_bytes=100, batch_bytes=200_000)
PUT_BYTES = 65_536 + 6 * 100 + 4096
GET = request_head(b"GET /kv/a HTTP/1.1")


@pytest.fixture(scope="module")
def proxy(node: FakeNode) -> Iterator[NginxProxy]:
    """Provide an NGINX with limits that are not the default, which treats every client as external."""
    with running_proxy(node.address, internal=(), limits=LIMITS) as proxy:
        yield proxy


TARGETS = rb"""
/kv?key=a%2Fb&min_version=019ab3f2c4d80000a1b2c3d4
/kv?key=%00
/kv//a//b/
/kv/a%2Fb%2f%2F
/kv/%61%3f%23%25
/kv/a/./b/../c
/kv/a%2F..%2Fb
/kv/+&=;:@!$'()*,~"<>\^`{|}
/kv/%C3%A9%F0%9F%98%80%FF
/kv/a??b
/kv/admin
/kv//%61dmin
/kv?key=/admin
/keys?prefix=%2Fadmin&cursor=3dnEB2f5YS8z
/docs
""".split()
MAX_LENGTH_TARGET = b"/kv/" + b"%41" * 65_536


@pytest.mark.parametrize("target", [*TARGETS, MAX_LENGTH_TARGET], ids=lambda target: target[:60].decode())
def test_a_node_gets_the_target_as_it_was_sent(node: FakeNode, proxy: NginxProxy, target: bytes) -> None:
    """NGINX changes no byte of path and query, also of a key named admin, or one of 64 KiB that is percent-encoded."""
    for method in (b"GET", b"PUT", b"POST"):
        line = b"%s %s HTTP/1.1" % (method, target)
        request = request_head(line, b"Content-Length: 0", b"Authorization: Bearer " + b"x" * 8000)
        assert send_raw(proxy.port, request).status == 200
        assert node.requests[-1].line == line


def test_a_node_gets_only_end_to_end_headers(node: FakeNode, proxy: NginxProxy) -> None:
    """NGINX decides the address and the id of a request, and drops the headers of the client's connection."""
    hop_by_hop = [
        b"Connection: upgrade",
        b"Upgrade: websocket",
        b"TE: trailers",
        b"Keep-Alive: 5",
        b"Proxy-Connection: close",
    ]
    spoofed_headers = [b"X-Forwarded-For: 203.0.113.7", b"X-Request-Id: mine"]
    send_raw(
        proxy.port,
        request_head(
            b"GET / HTTP/1.1", *hop_by_hop, *spoofed_headers, b"Authorization: Bearer x", b'If-None-Match: "1"'
        ),
    )
    headers = node.requests[-1].headers
    assert not {header.partition(b":")[0].decode().lower() for header in hop_by_hop} & {
        name.lower() for name in headers
    }
    assert headers.get_all("x-forwarded-for") == [HOST]
    assert [len(value) for value in headers.get_all("x-request-id", [])] == [32]
    assert headers["host"] == "kv.example.com"
    assert headers["authorization"] == "Bearer x"
    assert headers["if-none-match"] == '"1"'


def test_connections_to_nodes_are_reused(node: FakeNode, proxy: NginxProxy) -> None:
    """One client after another needs far fewer connections than requests."""
    before = node.connections
    for _ in range(50):
        send_raw(proxy.port, request_head(b"GET / HTTP/1.1"))
    assert node.connections - before < 25


@pytest.mark.parametrize("status", [200, 404, 413, 429, 500, 503, 504])
def test_a_client_gets_the_response_of_the_node(status: int) -> None:
    """A response is neither replaced, repeated nor compressed, which would weaken its ETag."""
    headers = b'retry-after: 7\r\netag: "1"\r\ncontent-type: text/plain\r\ncontent-length: 1000'
    with FakeNode(b"HTTP/1.1 %d X\r\n%s\r\n\r\n%s" % (status, headers, b"x" * 1000)) as node:
        with running_proxy(node.address, f"{HOST}:{free_port()}") as proxy:
            for method in (b"GET", b"GET", b"PUT", b"PUT"):
                request = request_head(b"%s /kv/a HTTP/1.1" % method, b"Accept-Encoding: gzip", b"Content-Length: 0")
                response = send_raw(proxy.port, request)
                assert (response.status, response.body) == (status, b"x" * 1000)
                assert response.headers["etag"] == '"1"'
                assert response.headers["retry-after"] == "7"
        assert len(node.requests) == 4


def test_the_log_names_no_keys() -> None:
    """Each request is one line of JSON, without keys or anything else that the client supplied."""
    spoofed_headers = (b'traceparent: "}secret{"', b'X-Request-Id: "}secret{"', b'X-Forwarded-For: "secret\xff"')
    requests = [
        request_head(b"GET /kv/secret HTTP/1.1", *spoofed_headers),
        request_head(b"DELETE /kv?key=secret HTTP/1.1"),
        request_head(b"GET /%ff%fe?secret HTTP/1.1"),
        request_head(b'GET /kv/"secret"%22%0a HTTP/1.1'),
        request_head(b"GET /kv/\xff\xfesecret HTTP/1.1"),
        request_head(b"GET /kv/../../secret HTTP/1.1"),
        request_head(b"SECRET\xff / HTTP/1.1"),
        request_head(b"secret"),
        request_head(b"PUT /kv/secret HTTP/1.1", b"Content-Length: 99999999"),
    ]
    dead = f"{HOST}:{free_port()}"
    with FakeNode() as node, running_proxy(dead, node.address) as proxy:
        for request in requests:
            send_raw(proxy.port, request)
        wait_until(
            lambda: proxy.access_log.read_bytes().count(b"\n") >= len(requests), timeout_s=60, what="all is logged"
        )
        log_lines = [json.loads(line) for line in proxy.access_log.read_bytes().splitlines()]
    assert len(log_lines) == len(requests)
    assert "secret" not in json.dumps(log_lines).lower()
    assert {line["path"] for line in log_lines} <= {"", "/", "/kv"}
    assert {("GET", 200), ("DELETE", 200), ("PUT", 413)} <= {(line["method"], line["status"]) for line in log_lines}
    assert any(node.address in line["upstream_addr"] for line in log_lines)


BLOCKED_TARGETS = rb"""
/admin
/admin?x
/admin#x
/Admin/config
/metrics/
/metrics;x
//admin/config
///metrics
/./admin/config
/kv/../admin/config
/kv/..%2fadmin/config
/kv/%2e%2e/admin/config
/%61dmin/config
/%6detrics
/%2fadmin/config
/%2e/admin/config
/admin/../kv/a
/%61dmin/../docs
/%61dmin/../nginx/../docs
/%61dmin/../.kvcore/malformed-http
/.kvcore/malformed-http/../../%61dmin/config
http://kv.example.com/admin/config
http://kv.example.com//admin/config
http://kv.example.com/%61dmin/config
""".split()


@pytest.mark.parametrize("target", BLOCKED_TARGETS)
def test_the_administration_and_metrics_are_closed(node: FakeNode, proxy: NginxProxy, target: bytes) -> None:
    """An external request for /admin or /metrics gets 404 and reaches no node, whatever its method."""
    before = len(node.requests)
    for method in (b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS"):
        response = send_raw(proxy.port, request_head(b"%s %s HTTP/1.1" % (method, target), b"Content-Length: 0"))
        assert response.status == 404
        assert method == b"HEAD" or response.problem == "no-such-resource"
    assert len(node.requests) == before


@pytest.mark.parametrize(
    ("trusted", "client", "status"),
    [
        (("127.0.0.1",), b"10.1.2.3", 200),
        (("127.0.0.1",), b"203.0.113.7", 404),
        (("127.0.0.1",), b"10.1.2.3, 203.0.113.7", 404),
        ((), b"10.1.2.3", 404),
    ],
)
def test_a_client_cannot_claim_to_be_internal(
    node: FakeNode, trusted: tuple[str, ...], client: bytes, status: int
) -> None:
    """Internal networks see /admin; only a trusted load balancer may say in X-Forwarded-For who the client is."""
    with running_proxy(node.address, internal=("10.1.0.0/16",), trusted_proxies=trusted) as proxy:
        for target in (b"/admin/config", b"/metrics"):
            request = request_head(b"GET %s HTTP/1.1" % target, b"X-Forwarded-For: " + client)
            assert send_raw(proxy.port, request).status == status


@pytest.mark.parametrize("is_chunked", [False, True], ids=["whole", "chunked"])
@pytest.mark.parametrize(
    ("line", "limit", "problem"),
    [
        (b"PUT /kv//a%2Fb HTTP/1.1", LIMITS.max_value_bytes, "value-too-large"),
        (b"PUT /kv/a.jpg HTTP/1.1", LIMITS.max_value_bytes, "value-too-large"),
        (b"PUT /raw?key=a HTTP/1.1", LIMITS.max_value_bytes, "value-too-large"),
        (b"PUT /kv HTTP/1.1", PUT_BYTES, "body-too-large"),
        (b"POST /batch HTTP/1.1", LIMITS.batch_bytes, "body-too-large"),
    ],
)
def test_bodies_have_the_limits_of_the_nodes(
    node: FakeNode, proxy: NginxProxy, is_chunked: bool, line: bytes, limit: int, problem: str
) -> None:
    """A body of the maximum size passes; one byte more gets the problem that a node would return, and reaches none."""

    def request(size: int) -> bytes:
        if is_chunked:
            return request_head(line, b"Transfer-Encoding: chunked") + b"%x\r\n%s\r\n0\r\n\r\n" % (size, b"x" * size)
        return request_head(line, b"Content-Length: %d" % size) + b"x" * size

    assert send_raw(proxy.port, request(limit)).status == 200
    assert len(node.requests[-1].body) == limit
    before = len(node.requests)
    response = send_raw(proxy.port, request(limit + 1))
    assert (response.status, response.problem) == (413, problem)
    assert b'"limit_bytes":%d' % limit in response.body
    assert len(node.requests) == before


@pytest.mark.parametrize(
    ("request_", "status", "problem"),
    [
        (request_head(b"GET /kv/%s HTTP/1.1" % (b"x" * MAX_HEAD_BYTES)), 431, "header-too-large"),
        (request_head(b"GET /kv/a HTTP/1.1", b"X: " + b"x" * MAX_HEAD_BYTES), 431, "header-too-large"),
        (request_head(b"GET /kv/a HTTP/1.1", *(b"X: " + b"x" * 200_000,) * 4), 431, "header-too-large"),
        (request_head(b"GET /kv/%zz HTTP/1.1"), 400, "malformed-http"),
        (request_head(b"GET /kv/../.. HTTP/1.1"), 400, "malformed-http"),
        (request_head(b"nonsense"), 400, "malformed-http"),
        (b"GET /kv/a HTTP/1.1\r\n\r\n", 400, "malformed-http"),
        (request_head(b"GET /kv/a HTTP/1.1", b"Host: another"), 400, "malformed-http"),
        (request_head(b"GET /kv/a HTTP/2.0"), 400, "malformed-http"),
        (
            request_head(b"PUT /kv/a HTTP/1.1", b"Content-Length: 1", b"Transfer-Encoding: chunked"),
            400,
            "malformed-http",
        ),
        (request_head(b"PUT /kv/a HTTP/1.1", b"Transfer-Encoding: gzip"), 400, "malformed-http"),
        (request_head(b"TRACE /kv/a HTTP/1.1"), 405, "method-not-allowed"),
        (request_head(b"GET /.kvcore/malformed-http HTTP/1.1"), 404, "no-such-resource"),
    ],
)
def test_a_malformed_request_gets_a_problem_document(
    node: FakeNode, proxy: NginxProxy, request_: bytes, status: int, problem: str
) -> None:
    """NGINX refuses an invalid request with the same problem as a node, and no node receives it."""
    before = len(node.requests)
    response = send_raw(proxy.port, request_)
    assert (response.status, response.problem) == (status, problem)
    assert len(response.headers["x-request-id"]) == 32
    assert response.headers.get_all("cache-control") == ["no-store"]
    assert len(node.requests) == before


def test_an_address_has_a_rate_limit(node: FakeNode) -> None:
    """Requests beyond the rate and the burst get 429 and reach no node; an IPv6 network of 64 bits is one address."""
    with running_proxy(node.address, rate_per_s=1, burst=2, trusted_proxies=("127.0.0.1",)) as proxy:

        def statuses(addresses: bytes) -> list[int]:
            requests = (
                request_head(b"GET / HTTP/1.1", b"X-Forwarded-For: " + addresses % number) for number in range(1, 41)
            )
            responses = [send_raw(proxy.port, request) for request in requests]
            refused = [response for response in responses if response.status != 200]
            assert {(response.problem, response.headers["retry-after"]) for response in refused} <= {
                ("rate-limited", "1")
            }
            return [response.status for response in responses]

        before = len(node.requests)
        shared = statuses(b"2001:db8:0:1::%x")
        assert shared[:3] == [200] * 3
        assert 429 in shared
        assert len(node.requests) - before == shared.count(200)
        assert statuses(b"2001:db8:1:%x::1") == [200] * 40
        assert statuses(b"203.0.113.%d") == [200] * 40


def test_an_address_has_a_concurrency_limit() -> None:
    """One request more than an address may have in progress is refused, and nothing is applied."""
    with (
        FakeNode(hangs=True) as node,
        running_proxy(node.address, connections=1) as proxy,
        ThreadPoolExecutor(1) as pool,
    ):
        first = pool.submit(send_raw, proxy.port, GET)
        wait_until(lambda: bool(node.requests), timeout_s=60, what="the first request is in progress")
        response = send_raw(proxy.port, request_head(b"PUT /kv/a HTTP/1.1", b"Content-Length: 0"))
        assert response.status == 503, response.problem
        assert response.problem == "overloaded"
        assert response.headers["retry-after"] == "1"
        assert b'"outcome":"not-applied"' in response.body
        node.released.set()
        assert first.result(60).status == 200
        assert len(node.requests) == 1


def test_during_maintenance_no_request_reaches_a_node() -> None:
    """While the maintenance file exists, all requests get 503. Afterwards they reach the nodes again."""
    with FakeNode() as node, running_proxy(node.address) as proxy:
        file = proxy.folder / "maintenance"
        file.touch()
        for line in (b"GET /kv/a HTTP/1.1", b"PUT /kv HTTP/1.1", b"DELETE /kv/a HTTP/1.1", b"POST /batch HTTP/1.1"):
            response = send_raw(proxy.port, request_head(line, b"Content-Length: 0"))
            assert response.status == 503, response.problem
            assert response.problem == "unavailable"
            assert response.headers["retry-after"] == "30"
            assert b'"outcome":"not-applied"' in response.body
        assert send_raw(proxy.port, request_head(b"GET /nginx/alive HTTP/1.1")).status == 200
        explanation = send_raw(proxy.port, request_head(b"GET /problems/unavailable HTTP/1.1"))
        assert (explanation.status, explanation.body) == (200, explain("unavailable"))
        assert not node.requests
        file.unlink()
        assert send_raw(proxy.port, GET).status == 200


@pytest.mark.parametrize("size", [b"Content-Length: 150000", b"Transfer-Encoding: chunked"])
def test_a_large_body_is_not_received_without_a_known_token(size: bytes) -> None:
    """NGINX asks a node first, so nobody without a token can fill the disk.

    If no node responds, the body is received.
    """
    refusal = b"HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\n\r\n"
    request = request_head(b"POST /batch HTTP/1.1", size, b"Authorization: Bearer wrong")
    with FakeNode(refusal) as node, running_proxy(node.address, limits=LIMITS) as proxy:
        response = send_raw(proxy.port, request)
        assert (response.status, response.problem) == (401, "unauthenticated")
        token_checks = [
            (check.line, check.headers["host"], check.headers["authorization"]) for check in node.token_checks
        ]
        assert token_checks == [(b"OPTIONS /kv HTTP/1.1", "kv.example.com", "Bearer wrong")]
    with running_proxy(f"{HOST}:{free_port()}", limits=LIMITS) as proxy:
        body = bytes(150_000) if size.startswith(b"Content") else b"0\r\n\r\n"
        assert send_raw(proxy.port, request + body).status == 503
