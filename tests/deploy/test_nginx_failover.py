"""What NGINX does when a node is down, dies or hangs: it repeats what is safe to repeat, and nothing else."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx
import pytest

from deploy.servers.nodes import running_node
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.config.settings import LimitSettings
from tests.deploy.fake_node import FakeNode
from tests.deploy.proxy import request_head, running_proxy, send_raw

pytestmark = pytest.mark.slow

READS = ("GET", "HEAD", "OPTIONS")
WRITES = ("PUT", "PATCH", "DELETE", "POST")
BROKEN_RESPONSES = {
    "nothing": b"",
    "half a head": b"HTTP/1.1 200 OK\r\ncontent-",
    "nonsense": b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\0\r\n\r\n",
}
SHORT_DEADLINES = LimitSettings(read_deadline_s=0.1, write_deadline_s=0.1)

with_broken_responses = pytest.mark.parametrize("broken_response", BROKEN_RESPONSES.values(), ids=BROKEN_RESPONSES)


def unused_address() -> str:
    """Return an address where no node listens."""
    return f"{HOST}:{free_port()}"


def send_request(url: str, method: str, path: str = "/kv/a", **options: Any) -> httpx.Response:
    """Send one request on a connection of its own."""
    return httpx.request(method, f"{url}{path}", timeout=60, trust_env=False, **options)


def assert_unavailable(response: httpx.Response, outcome: str) -> None:
    """Check that the response is 503 with this outcome."""
    assert response.status_code == 503
    assert response.headers["retry-after"] == "1"
    if response.request.method != "HEAD":
        problem = response.json()
        assert problem["type"] == "/problems/unavailable"
        assert problem["outcome"] == outcome


@pytest.mark.parametrize("method", [*READS, *WRITES])
def test_a_request_fails_over_from_a_node_that_is_down(method: str) -> None:
    """A request that a node never received is served by another node, exactly once, whatever its method."""
    with FakeNode() as node, running_proxy(unused_address(), unused_address(), node.address) as proxy:
        assert [send_request(proxy.url, method).status_code for _ in range(6)] == [200] * 6
        assert len(node.requests) == 6


@pytest.mark.parametrize("size", [0, 1 << 20])
@pytest.mark.parametrize("is_chunked", [False, True], ids=["whole", "chunked"])
def test_a_write_is_unchanged_after_failover(size: int, is_chunked: bool) -> None:
    """The next node gets the path, the conditions and the whole body of a PUT."""
    body = bytes(range(256)) * (size // 256)
    headers = {"if-match": '"019ab3f2c4d80000a1b2c3d4"', "idempotency-key": "once", "content-type": "image/png"}
    with FakeNode() as node, running_proxy(unused_address(), unused_address(), node.address) as proxy:
        content = iter([body[:1000], body[1000:]]) if is_chunked else body
        send_request(proxy.url, "PUT", "/kv/a//b%2F..%2e?ttl=60", content=content, headers=headers)
    (request,) = node.requests
    assert request.line == b"PUT /kv/a//b%2F..%2e?ttl=60 HTTP/1.1"
    assert request.body == body
    assert headers.items() <= dict(request.headers.items()).items()


@pytest.mark.parametrize("method", WRITES)
@with_broken_responses
def test_a_write_that_was_sent_is_never_repeated(method: str, broken_response: bytes) -> None:
    """When a node dies with a write, the outcome is unknown and no other node gets the write."""
    with FakeNode(broken_response, disconnects=True) as first, FakeNode(broken_response, disconnects=True) as second:
        with running_proxy(unused_address(), first.address, second.address) as proxy:
            assert_unavailable(send_request(proxy.url, method, content=b"x" * 1000), "unknown")
        assert len(first.requests) + len(second.requests) == 1


@pytest.mark.parametrize("method", READS)
@with_broken_responses
def test_a_read_is_repeated(method: str, broken_response: bytes) -> None:
    """When a node dies with a read, another node serves it."""
    with (
        FakeNode(broken_response, disconnects=True) as bad,
        FakeNode() as good,
        running_proxy(bad.address, good.address) as proxy,
    ):
        assert [send_request(proxy.url, method).status_code for _ in range(3)] == [200] * 3
        assert bad.requests


@pytest.mark.parametrize("method", [*READS, *WRITES])
@pytest.mark.parametrize("count", [1, 12])
def test_without_any_node_nothing_is_applied(method: str, count: int) -> None:
    """With all nodes down, whether few or many, the response is 503 and says that nothing was applied."""
    with running_proxy(*(unused_address() for _ in range(count))) as proxy:
        for _ in range(2):
            assert_unavailable(send_request(proxy.url, method), "not-applied")


def test_a_read_that_fails_on_every_node_has_changed_nothing() -> None:
    """A read is sent to each node once, and then reported as not applied."""
    with FakeNode(b"", disconnects=True) as first, FakeNode(b"", disconnects=True) as second:
        with running_proxy(first.address, second.address) as proxy:
            assert_unavailable(send_request(proxy.url, "GET"), "not-applied")
        assert len(first.requests) == len(second.requests) == 1


def test_a_hung_node_times_out() -> None:
    """A read moves on to another node; a write was sent once, and its outcome is unknown."""
    with FakeNode(hangs=True) as first, FakeNode(hangs=True) as second, FakeNode() as good:
        with running_proxy(first.address, limits=SHORT_DEADLINES) as proxy:
            assert_unavailable(send_request(proxy.url, "PUT"), "unknown")
        assert len(first.requests) == 1
        with running_proxy(second.address, good.address, limits=SHORT_DEADLINES) as proxy:
            assert [send_request(proxy.url, "GET").status_code for _ in range(2)] == [200, 200]
        assert len(second.requests) == 1


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_a_truncated_response_is_not_retried(method: str) -> None:
    """The client sees that the response is incomplete, and the node is asked once."""
    with FakeNode(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nhalf", disconnects=True) as node:
        with running_proxy(node.address) as proxy, pytest.raises(httpx.RemoteProtocolError):
            send_request(proxy.url, method)
        assert len(node.requests) == 1


def test_requests_that_may_wait_get_more_time() -> None:
    """A read that waits for a version, however it is spelled, bulk work and the administration get more time."""
    targets = (
        b"/kv?key=a&wait=10000",
        b"/kv/a?%77ait=10000&min_version=1",
        b"/kv/a#?wait=10000",
        b"/admin/queue/lag",
        b"/keys?prefix=a&limit=1000",
    )
    with (
        FakeNode(hangs=True) as node,
        running_proxy(node.address, limits=SHORT_DEADLINES) as proxy,
        ThreadPoolExecutor(len(targets) + 3) as pool,
    ):
        futures = [pool.submit(send_raw, proxy.port, request_head(b"GET %s HTTP/1.1" % target)) for target in targets]
        batch = request_head(b"POST /batch HTTP/1.1", b"Content-Length: 2000") + bytes(2000)
        undo = request_head(b"POST /undo HTTP/1.1", b"Content-Length: 0")
        deletion = request_head(b"DELETE /keys?prefix=a HTTP/1.1")
        futures += [pool.submit(send_raw, proxy.port, request) for request in (batch, undo, deletion)]
        wait_until(lambda: len(node.requests) == len(futures), timeout_s=60, what="all requests have arrived")
        assert_unavailable(send_request(proxy.url, "GET", "/kv?key=wait&min_version=1"), "not-applied")
        node.released.set()
        assert [future.result(60).status for future in futures] == [200] * len(futures)


def test_a_node_that_refuses_a_body_is_not_marked_down() -> None:
    """When a real node refuses a request before it has read the body, its response still reaches the client."""
    line = b"PUT /kv/../batch HTTP/1.1"  # for NGINX a batch, for the node a value that is too large
    request = request_head(line, b"Content-Length: 8000000") + bytes(8_000_000)
    hosts = {"http.hosts": '["kv.example.com"]'}
    with running_node({"profile": "memory"} | hosts) as node, running_proxy(node.url.removeprefix("http://")) as proxy:
        assert [send_raw(proxy.port, request).status for _ in range(5)] == [413] * 5
