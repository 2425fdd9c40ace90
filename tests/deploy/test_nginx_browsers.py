"""What browsers get from NGINX itself: CORS headers, and no request for a password."""

import json
from collections.abc import Iterator

import pytest

from deploy.servers import NginxProxy
from deploy.servers.nodes import running_node
from deploy.servers.ports import HOST, free_port
from tests.deploy.proxy import Response, request_head, running_proxy, send_raw
from tests.support.tokens import hash_token

pytestmark = pytest.mark.slow

ORIGIN = f"https://{'long-' * 12}name.example.com"
FROM_PAGE = b"Origin: " + ORIGIN.encode()
PREFLIGHT = b"Access-Control-Request-Method: PUT"
PASSWORD = b"Authorization: Basic OmFsbA=="  # ":all"
LARGE_PUT = (b"PUT /kv/a HTTP/1.1", b"Content-Length: 150000")


@pytest.fixture(scope="module")
def proxy() -> Iterator[NginxProxy]:
    """Provide NGINX in front of a node with tokens. Both allow the origin."""
    tokens = [{"name": "all", "sha256": hash_token("all").hex(), "scopes": ["write"]}]
    settings = {"profile": "memory", "auth.tokens": json.dumps(tokens), "http.cors_origins": json.dumps([ORIGIN])}
    with running_node(settings) as node, running_proxy(node.address, cors_origins=(ORIGIN,)) as proxy:
        yield proxy


def test_the_check_before_a_large_body_treats_passwords_as_a_node_does(proxy: NginxProxy) -> None:
    """Only programs are asked for a password, and can use one. The headers of a preflight do not skip the check."""
    assert send_raw(proxy.port, request_head(*LARGE_PUT, PASSWORD) + bytes(150_000)).status == 200
    for headers, schemes in [
        ((), {"Basic", "Bearer"}),
        ((PASSWORD, b"User-Agent: Mozilla/5.0"), {"Bearer"}),
        ((PASSWORD, b"Sec-Fetch-Site: cross-site"), {"Bearer"}),
        ((FROM_PAGE, PREFLIGHT), {"Bearer"}),
    ]:
        response = send_raw(proxy.port, request_head(*LARGE_PUT, *headers))
        assert response.problem == "unauthenticated"
        assert {challenge.split()[0] for challenge in response.headers.get_all("www-authenticate", [])} == schemes


def test_a_page_can_read_each_error(proxy: NginxProxy) -> None:
    """The errors of nodes and of NGINX name the origin once, and only if it is allowed."""
    for head, status in [
        ((b"GET /kv/a HTTP/1.1",), 401),
        (LARGE_PUT, 401),
        ((b"PUT /raw?key=a HTTP/1.1", b"Content-Length: 99999999"), 413),
    ]:
        response = send_raw(proxy.port, request_head(*head, FROM_PAGE))
        assert response.status == status
        assert response.headers.get_all("access-control-allow-origin") == [ORIGIN]
        assert response.headers["vary"] == "origin"
        assert response.headers["access-control-expose-headers"] == "*"
        other = send_raw(proxy.port, request_head(*head, FROM_PAGE.replace(b".com", b"-com")))
        assert "access-control-allow-origin" not in other.headers


def test_a_node_without_tokens_tells_its_own_pages_from_others() -> None:
    """NGINX passes on the port, which is part of an origin. A large body gets the node's refusal too."""
    settings = {"profile": "memory", "auth.mode": "none", "http.hosts": '["kv.example.com"]'}
    with running_node(settings) as node, running_proxy(node.address) as proxy:

        def put(host: bytes, origin: bytes, size: int) -> Response:
            head = b"PUT /kv/a HTTP/1.1\r\nHost: %s\r\nOrigin: http://%s\r\nContent-Length: %d\r\n\r\n"
            return send_raw(proxy.port, head % (host, origin, size) + bytes(size))

        for size in (1, 150_000):
            for host in (b"kv.example.com", b"kv.example.com:8080", b"[::1]", b"[::1]:8080"):
                assert put(host, host, size).status == 200
            assert put(b"kv.example.com:8080", b"kv.example.com", size).problem == "forbidden"
            assert put(b"page.example", b"page.example", size).problem == "unknown-host"


def test_a_page_learns_that_no_node_responds() -> None:
    """Its preflight succeeds, so it gets the problem and not a network error. A stream that resumes gets the event."""
    resumes = (b"GET /changes HTTP/1.1", b"Accept: text/event-stream", b"Last-Event-ID: 1")
    with running_proxy(f"{HOST}:{free_port()}", cors_origins=(ORIGIN,)) as proxy:
        preflight = send_raw(proxy.port, request_head(b"OPTIONS /kv/a HTTP/1.1", PREFLIGHT, FROM_PAGE))
        assert "authorization" in preflight.headers["access-control-allow-headers"]
        others = [send_raw(proxy.port, request_head(*head, FROM_PAGE)) for head in ((b"GET /kv/a HTTP/1.1",), resumes)]
    for response, status in zip((preflight, *others), (204, 503, 200), strict=True):
        assert response.status == status
        assert response.headers["access-control-allow-origin"] == ORIGIN
