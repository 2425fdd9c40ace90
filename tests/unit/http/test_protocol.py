"""Limits of a connection: how long it waits for its client, how much it holds, and what it refuses.

The clock is the test's own.
"""

import asyncio
import resource
import tracemalloc
from typing import Any
from unittest.mock import patch

import pytest

from kvcore.http.server.reader import MAX_HEAD_BYTES
from kvcore.http.server.system import raise_file_limit
from tests.unit.http.protocol_harness import CHUNKED, CLOSE, GET, PUT, ProtocolHarness


@pytest.mark.parametrize("requests", [[b""], [b"\r\n"], [GET, GET, GET]])
async def test_an_idle_connection_is_closed_after_keep_alive_s(requests: list[bytes]) -> None:
    """The time starts again with each request."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect()
    for payload in requests:
        protocol.data_received(payload)
        await harness.finish_requests()
        harness.advance(74)
    assert not transport.close_state
    harness.advance()
    assert transport.is_closing()


@pytest.mark.parametrize(
    ("payload", "responses"), [(GET, 1), (GET * 3, 3), (GET + GET[:5], 1), (GET + PUT % 5, 1), (PUT % 5, 0), (b"", 0)]
)
async def test_a_client_that_sends_nothing_more_gets_its_responses(payload: bytes, responses: int) -> None:
    """The connection ends after the last one."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect(payload)
    assert protocol.eof_received() is bool(responses)
    if responses:
        await harness.finish_requests()
        assert transport.count_responses() == responses
        assert transport.is_closing()


async def test_a_head_that_arrives_byte_by_byte_gets_no_extra_time() -> None:
    """The head of a request must be complete within `head_timeout_s`."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect(GET)
    await harness.finish_requests()
    for number in range(10):
        assert not transport.is_half_closed
        protocol.data_received(GET[number : number + 1])
        harness.advance()
    assert transport.is_half_closed
    assert transport.count_responses(408) == 1
    assert harness.limit_hit_once("head-timeout")


@pytest.mark.parametrize(
    ("chunk_sizes", "refused_at"),
    [([100] * 100, None), ([50] * 200, 19), ([0, 5000], 11)],
    ids=["fast enough", "too slow", "stalled"],
)
async def test_a_body_must_arrive_at_the_minimum_rate(chunk_sizes: list[int], refused_at: int | None) -> None:
    """At `min_bytes_per_s` a body may take as long as it needs. One that stalls is refused after `body_timeout_s`."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect(PUT % 10_000)
    await asyncio.sleep(0)
    now = 0
    while harness.connections.tasks and not transport.written:
        protocol.data_received(b"x" * (chunk_sizes[now] if now < len(chunk_sizes) else 0))
        harness.advance()
        await asyncio.sleep(0)
        now += 1
    assert transport.count_responses(200 if refused_at is None else 408) == 1
    assert refused_at in (None, now)
    assert harness.limit_hit_once("body-timeout") == (refused_at is not None)
    protocol.connection_lost(None)
    await harness.finish_requests()


@pytest.mark.parametrize("payload", [GET, GET + PUT % 10 + b"0123456789"])
async def test_a_client_is_not_disconnected_because_the_node_is_slow(payload: bytes) -> None:
    """While the node works on a response, no time limit applies."""
    harness = ProtocolHarness(paused=True)
    protocol, transport = harness.connect(payload)
    await asyncio.sleep(0)
    harness.advance(1000)
    assert transport.close_state == ""
    assert transport.written == b""
    protocol.connection_lost(None)
    await harness.finish_requests()


@pytest.mark.parametrize(("bytes_per_s", "aborted_at"), [(100, None), (50, 60), (0, 30)])
async def test_a_client_that_reads_too_slowly_is_disconnected(bytes_per_s: int, aborted_at: int | None) -> None:
    """A response may take as long as it needs at `min_bytes_per_s`."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect()
    transport.unread_bytes = 50_000
    protocol.pause_writing()
    now = 0
    while transport.unread_bytes and not transport.close_state:
        transport.unread_bytes -= bytes_per_s
        harness.advance()
        now += 1
    assert (now if transport.close_state == "aborted" else None) == aborted_at
    assert harness.limit_hit_once("send-timeout") == (aborted_at is not None)


MEMORY_BYTES = 300_000
"""Large input is refused while others hold 225,000 bytes."""


async def test_buffered_bytes_are_released_in_every_case() -> None:
    """Requests and unread responses count until the response, until it is read, or until the connection ends."""
    harness = ProtocolHarness(paused=True)
    harness.connect(PUT % 10 + b"0123456789")
    first_bytes = harness.memory.used_bytes
    lost, transport = harness.connect(PUT % 10 + b"01234")
    buffered_bytes = harness.memory.used_bytes
    assert buffered_bytes == first_bytes * 2 - 5
    transport.unread_bytes = 1000
    lost.pause_writing()
    assert harness.memory.used_bytes == buffered_bytes + 1000
    lost.resume_writing()
    assert harness.memory.used_bytes == buffered_bytes
    lost.pause_writing()
    lost.connection_lost(None)
    assert harness.memory.used_bytes == first_bytes
    await harness.finish_requests()
    assert harness.memory.used_bytes == 0


async def test_a_large_request_counts_while_it_runs_without_its_client() -> None:
    """Otherwise clients could send long heads and leave, again and again."""
    harness = ProtocolHarness(paused=True)
    protocol, _ = harness.connect(GET[:-2] + b"X: %s\r\n\r\n" % (b"x" * 100_000))
    await harness.run()
    protocol.connection_lost(None)
    assert harness.memory.used_bytes > 100_000
    await harness.finish_requests()
    await harness.run()
    assert harness.memory.used_bytes == 0


@pytest.mark.parametrize("header_count", [0, 98])
async def test_pipelined_requests_count_with_their_real_memory(header_count: int) -> None:
    """Parsed, a short header takes 20 times its bytes."""
    harness = ProtocolHarness(paused=True)
    request = GET[:-2] + b"".join(b"h%d:xy\r\n" % n for n in range(header_count)) + b"\r\n"
    protocol, _ = harness.connect()
    tracemalloc.start()
    for _ in range(90):  # in one piece, most requests would be parsed only in later iterations of the event loop
        protocol.data_received(request)
    allocated_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert allocated_bytes <= harness.memory.used_bytes < 2 * allocated_bytes
    await harness.finish_requests()


async def test_pipelined_requests_that_do_not_fit_are_dropped() -> None:
    """The current request gets its response, which says that the connection ends."""
    harness = ProtocolHarness(paused=True, memory=MEMORY_BYTES)
    transports = [harness.connect(GET * 70)[1] for _ in range(2)]
    assert harness.memory.used_bytes <= MEMORY_BYTES
    await harness.finish_requests()
    assert [(transport.count_responses(), CLOSE in transport.written) for transport in transports] == [
        (70, False),
        (1, True),
    ]
    assert harness.limit_hit_once("buffered-bytes")


async def test_a_response_counts_in_full_until_its_last_byte_is_sent() -> None:
    """The transport frees it only then."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect(b"")
    with patch.object(transport, "get_write_buffer_size", side_effect=[0, 1000]):
        protocol.write_counted(bytes(500_000))
    for transport.unread_bytes, buffered_bytes in ((1000, 500_000), (10, 500_000), (0, 0)):
        protocol.check(protocol.loop.time())
        assert harness.memory.used_bytes == buffered_bytes


@pytest.mark.parametrize(
    ("payload", "others_bytes"),
    [
        (PUT % 90_000 + b"x" * 70_000, 225_000),
        (PUT % 70_000 + b"x" * 70_000, 225_000),
        (GET[:-2] + b"X: %s\r\n\r\n" % (b"x" * 70_000), 225_000),
        (GET[:-2] + b"X: " + b"x" * 70_000, 225_000),
        (CHUNKED + b"0\r\nX: " + b"x" * 70_000, 225_000),
        (PUT % 90_000 + b"x" * 20_000, MEMORY_BYTES),
    ],
    ids=["part of a body", "body", "head", "part of a head", "part of a trailer", "small, beyond the whole budget"],
)
async def test_a_request_over_the_buffer_limit_is_refused(payload: bytes, others_bytes: int) -> None:
    """When all requests together are too large, the latest gets a 503, and its bytes are released. Small ones pass."""
    harness = ProtocolHarness(paused=True, memory=MEMORY_BYTES)
    harness.connect(PUT % others_bytes + b"x" * others_bytes)
    buffered_bytes = harness.memory.used_bytes
    second, transport = harness.connect(payload)
    assert transport.count_responses(503) == 1
    assert transport.is_half_closed
    assert harness.limit_hit_once("buffered-bytes")
    second.data_received(b"x" * 70_000)
    assert harness.memory.used_bytes == buffered_bytes
    _, small = harness.connect(GET)
    await harness.finish_requests()
    assert small.count_responses(200) == 1


@pytest.mark.parametrize(
    "parts",
    [
        [CHUNKED, b"30d40\r\n", b"x" * 200_000 + b"\r\n0\r\n\r\n"],
        [(PUT % 200_000)[:20], (PUT % 200_000)[20:] + b"x" * 200_000],
    ],
    ids=["chunk", "head"],
)
async def test_a_single_large_body_is_always_accepted(parts: list[bytes]) -> None:
    """The limit on all bodies together never refuses a body that is alone, or beside small requests."""
    harness = ProtocolHarness(memory=MEMORY_BYTES, paused=True)
    harness.connect(GET)
    protocol, transport = harness.connect()
    for part in parts:
        protocol.data_received(part)
        await asyncio.sleep(0)
    await harness.finish_requests()
    assert transport.count_responses(200) == 1


@pytest.mark.parametrize(
    "payload",
    [PUT % 40_000 + bytes(20_000), CHUNKED + b"4e20\r\n" + bytes(20_000) + b"malformed"],
    ids=["incomplete", "malformed"],
)
async def test_an_upload_beside_a_very_large_body_is_refused_once(payload: bytes) -> None:
    """A second response, about the limit or a later request, would break the connection before the first is read."""
    harness = ProtocolHarness(paused=True, memory=MEMORY_BYTES)
    harness.connect(PUT % 350_000 + bytes(350_000))
    _, transport = harness.connect(payload)
    assert transport.count_responses(503) + transport.count_responses(400) == 1
    assert not transport.close_state
    await harness.finish_requests()


async def test_unread_responses_cannot_exceed_the_budget() -> None:
    """Once it is used up, a further client that does not read is disconnected. Clients that read are served."""
    harness = ProtocolHarness(memory=MEMORY_BYTES)
    connections = [harness.connect() for _ in range(6)]
    for protocol, transport in connections:
        transport.unread_bytes = 60_000
        protocol.pause_writing()
    assert [transport.close_state for _, transport in connections] == [""] * 5 + ["aborted"]
    assert harness.limit_hit_once("buffered-bytes")
    _, transport = harness.connect(PUT % 2 + b"ab")
    await harness.finish_requests()
    assert transport.count_responses(200) == 1
    assert harness.memory.used_bytes == MEMORY_BYTES + 60_000  # the transport has not freed the response yet
    connections[-1][0].connection_lost(None)
    assert harness.memory.used_bytes == MEMORY_BYTES


async def test_the_latest_readers_of_the_metrics_may_exceed_the_budget() -> None:
    """A scraper gets its response, but clients that never read cannot add up."""
    harness = ProtocolHarness(memory=MEMORY_BYTES, connections=20)
    harness.memory.add(MEMORY_BYTES)
    transports = []
    for _ in range(18):
        protocol, transport = harness.connect(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n")
        await harness.finish_requests()
        transport.unread_bytes = 100_000
        protocol.pause_writing()
        transports.append(transport)
    assert [transport.close_state for transport in transports] == ["aborted"] * 2 + [""] * 16


async def test_an_incomplete_head_counts_as_buffered() -> None:
    """A head takes memory like a body, also behind a completed request, until it is complete, refused or lost."""
    harness = ProtocolHarness(memory=MEMORY_BYTES)
    protocol, _ = harness.connect(GET + b"GET /" + b"a" * 40_000)
    await harness.finish_requests()
    assert 40_000 < harness.memory.used_bytes <= 40_005 + len(GET)
    protocol.data_received(b" HTTP/1.1\r\nHost: a\r\n\r\n")
    await harness.finish_requests()
    assert harness.memory.used_bytes == 0
    others = [harness.connect(b"GET /" + b"a" * 120_000) for _ in range(3)]
    assert sum(transport.count_responses(503) for _, transport in others) == 1
    for other, _ in others:
        other.connection_lost(None)
    assert harness.memory.used_bytes == 0


async def test_an_idle_connection_keeps_nothing_of_its_last_request() -> None:
    """Otherwise thousands of idle connections would keep the longest paths ever requested."""
    harness = ProtocolHarness()
    protocol, _ = harness.connect(b"GET /kv/" + b"a" * 200_000 + b" HTTP/1.1\r\nHost: a\r\n\r\n")
    await harness.finish_requests()
    assert not any((protocol.reader.url, protocol.reader.headers, protocol.reader.request))


@pytest.mark.parametrize(("close_state", "responses"), [("", 3), ("lost", 0), ("closed", 0)])
async def test_requests_wait_until_the_client_reads_earlier_responses(close_state: str, responses: int) -> None:
    """If the connection ends first, they are dropped. Sent again, a write could replace a newer value."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect()
    protocol.pause_writing()
    protocol.data_received(GET * 3)
    assert not harness.connections.tasks
    if close_state == "lost":
        protocol.connection_lost(None)
    else:
        transport.close_state = close_state
        protocol.resume_writing()
    await harness.finish_requests()
    assert transport.count_responses(200) == responses


@pytest.mark.parametrize(
    "payload",
    [b"", GET[:1], PUT % 5 + b"ab", CHUNKED + b"2\r\nab\r\n", GET],
    ids=["nothing", "part of a head", "part of a body", "a chunk", "a request before"],
)
async def test_a_client_that_keeps_the_node_waiting_is_evicted_for_another(payload: bytes) -> None:
    """The one that has done so for the longest is closed. Connections in use stay."""
    harness = ProtocolHarness(connections=3)
    transports = []
    for _ in range(2):
        transports.append(harness.connect(payload)[1])
        await harness.run()
        harness.clock.now_s += 0.6
    harness.may_respond.clear()
    transports.append(harness.connect(GET)[1])
    await asyncio.sleep(0)
    protocol, new = harness.connect()
    assert [bool(transport.close_state) for transport in (*transports, new)] == [True, False, False, False]
    assert harness.limit_hit_once("connections")
    protocol.data_received(GET)
    harness.may_respond.set()
    await harness.run()
    assert new.count_responses(200) == transports[2].count_responses(200) == 1


async def test_a_new_connection_is_refused_while_all_others_are_in_use() -> None:
    """It gets a 503 and its requests are ignored.

    A client that has just got a response counts as using its connection.
    """
    harness = ProtocolHarness(connections=2)
    transports = [harness.connect(GET)[1] for _ in range(2)]
    await harness.finish_requests()
    _, refused = harness.connect(GET)
    assert refused.count_responses(503) == 1
    assert b"\r\nretry-after: 1\r\n" in refused.written
    assert refused.close_state == "closed"
    assert harness.limit_hit_once("connections")
    assert [transport.close_state for transport in transports] == ["", ""]


@pytest.mark.parametrize(("files", "allowed"), [(64, 32), (1024, 512), (4096, 3072), (65_536, 4096)])
def test_connections_leave_files_for_databases_and_servers(
    files: int, allowed: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The limit of open files lowers the limit of connections, and the log says so."""
    limits = [10, files]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", lambda _, new_limits: limits.__setitem__(slice(2), new_limits))
    assert raise_file_limit(4096) == allowed
    assert [f"at most {allowed} connections" in record.message for record in caplog.records] == [True] * (files < 5120)


def test_a_system_that_allows_no_more_files_serves_fewer_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS the hard limit may be infinite, and the system refuses large numbers all the same."""

    def refuse(*_: object) -> None:
        raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", refuse)
    assert raise_file_limit(4096) == 128


MALFORMED = {
    "chunks in HTTP/1.0": CHUNKED.replace(b"1.1", b"1.0"),
    "another coding": CHUNKED.replace(b"chunked", b"gzip, chunked"),
    "invalid length": PUT.replace(b"%d", b"0" * 5000),
    "HTTP/2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "request to a proxy": b"CONNECT a:443 HTTP/1.1\r\nHost: a:443\r\n\r\n",
    "not ASCII": "GET /ä HTTP/1.1\r\nHost: a\r\n\r\n".encode(),
    "target without a path": b"GET http://a HTTP/1.1\r\nHost: a\r\n\r\n",
    "target without a host": b"GET http:///kv HTTP/1.1\r\nHost: a\r\n\r\n",
    "target with an invalid port": b"GET http://a:999999/ HTTP/1.1\r\nHost: a\r\n\r\n",
    "broken chunk": CHUNKED + b"no length\r\n",
    "broken second chunk": CHUNKED + b"2\r\nab\r\nno length\r\n",
}


@pytest.mark.parametrize("payload", MALFORMED.values(), ids=MALFORMED)
async def test_a_malformed_request_does_not_lose_earlier_responses(
    payload: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """It ends the connection and gets a 400, unless earlier requests still wait. Theirs are then the last responses."""
    for parts, status, count in (
        ([payload + GET], 400, 1),
        ([GET * 2 + payload], 200, 2),
        ([GET * 2, payload], 200, 2),
    ):
        harness = ProtocolHarness(paused=True)
        protocol, transport = harness.connect()
        for part in parts:
            protocol.data_received(part)
            await asyncio.sleep(0)
        assert bool(transport.written) == (status == 400)
        await harness.finish_requests()
        assert transport.count_responses(status) == transport.written.count(b"\r\n\r\n") == count
        assert transport.written.count(CLOSE) == 1
        assert transport.is_half_closed
        protocol.connection_lost(None)
        assert harness.memory.used_bytes == 0
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


UPGRADE_HEADERS = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n\r\n"


@pytest.mark.parametrize("chunk_size", [1, 1000], ids=["byte by byte", "at once"])
async def test_an_offer_to_upgrade_is_ignored(chunk_size: int) -> None:
    """The request, its body and those behind it are served in HTTP/1.1.

    Java's HttpClient makes this offer by default.
    """
    requests: list[tuple[bool, bytes]] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body, more = b"", True
        while more:
            event = await receive()
            body, more = body + event["body"], event["more_body"]
        requests.append(((b"host", b"a") in scope["headers"], body))
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})

    harness = ProtocolHarness(app=app)
    protocol, transport = harness.connect()
    upgrades = [request.removesuffix(b"\r\n") + UPGRADE_HEADERS for request in (GET, PUT % 0, PUT % 3, CHUNKED)]
    payload = b"".join(upgrades[:3]) + b"abc" + upgrades[3] + b"2\r\nde\r\n0\r\nTrailer: 1\r\n\r\n" + PUT % 1 + b"f"
    for start in range(0, len(payload), chunk_size):
        protocol.data_received(payload[start : start + chunk_size])
    await harness.finish_requests()
    assert requests == [(True, body) for body in (b"", b"", b"abc", b"de", b"f")]
    assert CLOSE not in transport.written
    assert not transport.close_state
    assert harness.memory.used_bytes == 0


@pytest.mark.parametrize(("size", "status"), [(MAX_HEAD_BYTES - 100, 200), (MAX_HEAD_BYTES + 100, 431)])
@pytest.mark.parametrize(
    "payload",
    [
        b"GET /%s HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nX: %s\r\n\r\n",
        CHUNKED + b"0\r\nX: %s\r\n\r\n",
    ],
    ids=["target", "header", "trailer"],
)
async def test_a_head_beyond_the_limit_is_refused_when_it_is_complete(payload: bytes, size: int, status: int) -> None:
    """Its last part may arrive together with its end. The limit holds for trailers too."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect()
    for part in (payload % (b"x" * size)).partition(b"xxx"):
        protocol.data_received(part)
    await harness.run()  # a long head takes two iterations of the event loop
    await harness.finish_requests()
    assert transport.count_responses(status) == 1


@pytest.mark.parametrize(
    "payload", [b"GET /", GET[:-2] + b"X: ", CHUNKED + b"0\r\nX: "], ids=["target", "header", "trailer"]
)
async def test_a_head_without_end_is_refused(payload: bytes) -> None:
    """The node does not collect more than twice the limit."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect(payload)
    for _ in range(2 * MAX_HEAD_BYTES // 1000 + 1):
        protocol.data_received(b"x" * 1000)
    assert transport.count_responses(431) == 1
    assert harness.limit_hit_once("head-size")
    await harness.finish_requests()


async def test_reading_stays_paused_after_a_long_read_that_the_application_has_not_taken() -> None:
    """Otherwise a body could grow without being counted in a claim."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await harness.may_respond.wait()
        await harness.app(scope, receive, send)

    harness: ProtocolHarness = ProtocolHarness(app=app, paused=True)
    protocol, transport = harness.connect(PUT % 500_000 + bytes(250_000))
    await harness.run()
    assert not transport.reading_enabled
    protocol.data_received(bytes(250_000))
    await harness.finish_requests()
    assert transport.count_responses(200) == 1


async def test_a_refusal_is_sent_although_the_last_response_is_unread() -> None:
    """A client that reads slowly still learns that its next request was refused."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect(GET)
    await harness.finish_requests()
    protocol.pause_writing()
    protocol.data_received(CHUNKED + b"no length\r\n")
    assert transport.count_responses(400) == 1
    assert transport.is_half_closed


async def test_too_many_pipelined_requests_are_served_in_part() -> None:
    """A hundred are served, the last response closes the connection, and the limit is counted."""
    harness = ProtocolHarness()
    _, transport = harness.connect(GET * 300)
    await harness.finish_requests()
    assert transport.count_responses(200) == 100
    assert transport.written.count(CLOSE) == 1
    assert harness.limit_hit_once("pipelined-requests")


@pytest.mark.parametrize(("method", "refusals"), [(b"PUT", 1), (b"DELETE", 0)])
async def test_a_delete_that_has_started_is_not_refused(method: bytes, refusals: int) -> None:
    """It does not wait for its body, so "not-applied" could be false: the connection closes without a response."""
    harness = ProtocolHarness(paused=True)
    protocol, transport = harness.connect(PUT.replace(b"PUT", method) % 5)
    await harness.run()
    protocol.evict()
    assert transport.is_half_closed
    assert transport.written.count(b"not-applied") == refusals
    await harness.finish_requests()


async def test_a_crash_while_checking_one_connection_ends_only_that_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The crash is counted, and the other connections still time out."""
    harness = ProtocolHarness()
    (_, broken), (_, slow) = harness.connect(), harness.connect(GET[:5])
    monkeypatch.setattr(broken, "get_write_buffer_size", lambda: 1 // 0)
    harness.connections.check(harness.clock.now_s + 10)
    assert broken.close_state == "aborted"
    assert slow.count_responses(408) == 1
    assert harness.metrics.registry.get_sample_value("kvcore_task_crashes_total", {"task": "connections"}) == 1
