"""The change feed through NGINX."""

import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path

import httpx
import pytest

from deploy.servers import Database, RabbitCluster, RedisServers, Service
from deploy.servers.nodes import running_node, running_worker
from deploy.servers.ports import HOST
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from kvcore.config.settings import LimitSettings
from tests.deploy.fake_node import OK_RESPONSE, FakeNode
from tests.deploy.proxy import request_head, running_proxy, send_raw
from tests.deploy.test_nginx_failover import assert_unavailable, send_request, unused_address

pytestmark = pytest.mark.slow

ACCEPT = {"accept": "text/event-stream"}
STREAM_RESPONSE = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\nevent: heartbeat\ndata: {}\n\n"


class Stream:
    """An event stream that is open until `stack` is closed."""

    def __init__(self, stack: ExitStack, url: str, query: str = "", *, last_id: str = "") -> None:
        headers = ACCEPT | ({"last-event-id": last_id} if last_id else {})
        request = httpx.stream("GET", f"{url}/changes?{query}", headers=headers, timeout=30, trust_env=False)
        response = stack.enter_context(request)
        assert response.status_code == 200
        assert response.headers["content-type"].startswith("text/event-stream")
        self._lines = response.iter_lines()
        self.last_id = last_id

    def next(self, name: str) -> dict[str, object]:
        """Return the data of the next event with this name."""
        while fields := dict(line.split(": ", 1) for line in takewhile(bool, self._lines)):
            self.last_id = fields.get("id", self.last_id)
            if "data" in fields and fields.get("event", "message") == name:
                return dict(json.loads(fields["data"]))
        raise EOFError(name)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """Provide a stack. Streams close before NGINX stops, which would wait for them."""
    with ExitStack() as stack:
        yield stack


def put(url: str, key: str) -> None:
    """Write a key."""
    send_request(url, "PUT", "/kv?ack=stored", json={"data": {"key": key, "value": 1}}).raise_for_status()


def test_a_stream_survives_a_reload_and_a_moment_without_nodes(stack: ExitStack, tmp_path: Path) -> None:
    """A watcher that reconnects like EventSource always gets status 200, and misses nothing."""
    (node,) = stack.enter_context(Service({"profile": "embedded", "store.sqlite.path": str(tmp_path / "db")})).nodes
    proxy = stack.enter_context(running_proxy(node.address))
    stream = Stream(stack, proxy.url)
    stream.next("heartbeat")
    proxy.reload()
    put(proxy.url, "a")
    assert stream.next("message")["key"] == "a"
    with pytest.raises(httpx.TransportError):  # worker_shutdown_timeout
        stream.next("message")
    put(proxy.url, "b")
    node.kill()
    assert Stream(stack, proxy.url, last_id=stream.last_id).next("problem")["type"] == "/problems/unavailable"
    assert_unavailable(send_request(proxy.url, "GET", "/changes", headers=ACCEPT), "not-applied")
    node.start()
    assert Stream(stack, proxy.url, last_id=stream.last_id).next("message")["key"] == "b"


def test_watchers_leave_a_draining_node(
    stack: ExitStack, redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database
) -> None:
    """A stream resumes on the other node by its second attempt, and a poll at once."""
    settings = production_settings(redis_servers, rabbitmq_cluster, database, name="watched") | {"http.drain_s": "60"}
    stack.enter_context(running_worker(settings))
    first, second = (stack.enter_context(running_node(settings)) for _ in range(2))
    proxy = stack.enter_context(running_proxy(f"{HOST}:{first.port}", f"{HOST}:{second.port}"))
    draining_stream, healthy_stream = Stream(stack, proxy.url), Stream(stack, proxy.url)
    draining_stream.next("heartbeat")
    first.signal(signal.SIGTERM)
    assert draining_stream.next("problem")["type"] == "/problems/draining"
    put(second.url, "a")
    assert Stream(stack, proxy.url, last_id=draining_stream.last_id).next("problem")["type"] == "/problems/draining"
    assert Stream(stack, proxy.url, last_id=draining_stream.last_id).next("message")["key"] == "a"
    assert healthy_stream.next("message")["key"] == "a"
    assert [send_request(proxy.url, "GET", "/changes").status_code for _ in range(4)] == [200] * 4


def test_a_listing_resumes_after_the_longest_key(stack: ExitStack) -> None:
    """Such a cursor contains the key, and still fits in Last-Event-ID."""
    node = stack.enter_context(running_node({"profile": "memory"}))
    proxy = stack.enter_context(running_proxy(f"{HOST}:{node.port}"))
    put(proxy.url, "a" * LimitSettings().max_key_bytes)
    put(proxy.url, "b")
    stream = Stream(stack, proxy.url, "after=beginning")
    stream.next("message")
    assert len(stream.last_id) > LimitSettings().max_key_bytes
    assert Stream(stack, proxy.url, last_id=stream.last_id).next("message")["key"] == "b"


@pytest.mark.timeout(180)
def test_the_longest_poll_gets_a_response() -> None:
    """NGINX waits longer than the node."""
    with running_node({"profile": "memory"}) as node, running_proxy(f"{HOST}:{node.port}") as proxy:
        assert httpx.get(f"{proxy.url}/changes?wait=60", timeout=120, trust_env=False).json()["data"] == []


def test_watchers_do_not_affect_other_requests(stack: ExitStack) -> None:
    """A node with a watcher gets its share of requests, and the watcher has its own connection limit."""
    first, second = stack.enter_context(FakeNode(STREAM_RESPONSE)), stack.enter_context(FakeNode())
    proxy = stack.enter_context(running_proxy(first.address, second.address, connections=1))
    stream = Stream(stack, proxy.url)
    stream.next("heartbeat")
    first.response = OK_RESPONSE
    wait_until(
        lambda: send_request(proxy.url, "GET").is_success and len(first.requests) > 1, timeout_s=20, what="it is used"
    )
    assert send_request(proxy.url, "GET", "/changes").status_code == 503
    assert Stream(stack, proxy.url, last_id="0").next("problem")["type"] == "/problems/overloaded"


def test_a_node_that_is_back_takes_all_watchers_at_once(stack: ExitStack) -> None:
    """NGINX does not wait for the end of the first stream before it trusts the node again."""
    node = FakeNode(STREAM_RESPONSE)
    proxy = stack.enter_context(running_proxy(node.address, unused_address()))
    assert_unavailable(send_request(proxy.url, "GET", "/changes"), "not-applied")
    stack.enter_context(node)
    for stream in [Stream(stack, proxy.url) for _ in range(4)]:
        stream.next("heartbeat")


def test_maintenance_and_rate_limits_do_not_stop_an_event_source(stack: ExitStack) -> None:
    """A stream that resumes gets them as events."""
    proxy = stack.enter_context(running_proxy(unused_address(), rate_per_s=1))

    def status() -> object:
        return Stream(stack, proxy.url, last_id="0").next("problem")["status"]

    wait_until(lambda: status() == 429, timeout_s=30, what="the rate is limited")
    (proxy.folder / "maintenance").touch()
    assert status() == 503


def test_a_node_without_the_feed_is_skipped() -> None:
    """During an upgrade, watchers find a new node."""
    with (
        FakeNode(OK_RESPONSE.replace(b"200", b"404")) as old,
        FakeNode() as new,
        running_proxy(old.address, new.address) as proxy,
    ):
        assert [send_request(proxy.url, "GET", "/changes").status_code for _ in range(2)] == [200, 200]


def test_a_write_that_looks_like_the_feed_is_not_repeated() -> None:
    """NGINX reads /kv/../changes as /changes, but a node sees a key."""
    with (
        FakeNode(b"", disconnects=True) as first,
        FakeNode() as second,
        running_proxy(first.address, second.address) as proxy,
    ):
        assert send_raw(proxy.port, request_head(b"DELETE /kv/../changes HTTP/1.1")).problem == "unavailable"


def test_polls_avoid_a_node_that_hangs():
    """Its kernel still accepts connections, and the client gives a poll up long before NGINX does."""
    with (
        running_node({"profile": "memory"}) as hanging,
        FakeNode() as first,
        FakeNode() as second,
        running_proxy(hanging.address, first.address, second.address) as proxy,
    ):
        hanging.pause()
        timeouts = 0
        for _ in range(12):
            try:
                httpx.get(f"{proxy.url}/changes?wait=1", timeout=2, trust_env=False).raise_for_status()
            except httpx.TimeoutException:
                timeouts += 1
        hanging.resume()
    assert timeouts == 1
