"""Limits of a connection: how long it waits for its client, how much it holds, and what it refuses. The clock is the test's own."""

from __future__ import annotations

import asyncio
import resource
from typing import Any

import pytest

from kvcore.http.server.protocol import MAX_HEAD_BYTES
from kvcore.http.server.system import connections_allowed
from tests.unit.http.wire import CHUNKED, CLOSE, GET, PUT, Stage


@pytest.mark.parametrize("requests", [[b""], [b"\r\n"], [GET, GET, GET]])
async def test_an_idle_connection_is_closed_after_keep_alive_s(requests: list[bytes]) -> None:
    """The time starts again with each request."""
    stage = Stage()
    protocol, wire = stage.connect()
    for sent in requests:
        protocol.data_received(sent)
        await stage.settled()
        stage.wait(74)
    assert not wire.ending
    stage.wait()
    assert wire.is_closing()


@pytest.mark.parametrize(
    ("sent", "answers"), [(GET, 1), (GET * 3, 3), (GET + GET[:5], 1), (GET + PUT % 5, 1), (PUT % 5, 0), (b"", 0)]
)
async def test_a_client_that_sends_nothing_more_gets_its_answers(sent: bytes, answers: int) -> None:
    """The connection ends after the last one."""
    stage = Stage()
    protocol, wire = stage.connect(sent)
    assert protocol.eof_received() is bool(answers)
    if answers:
        await stage.settled()
        assert wire.answers() == answers
        assert wire.is_closing()


async def test_a_head_that_arrives_byte_by_byte_gets_no_extra_time() -> None:
    """The head of a request must be complete within `head_timeout_s`."""
    stage = Stage()
    protocol, wire = stage.connect(GET)
    await stage.settled()
    for number in range(10):
        assert not wire.is_half_closed
        protocol.data_received(GET[number : number + 1])
        stage.wait()
    assert wire.is_half_closed
    assert wire.answers(408) == 1
    assert stage.counted("head-timeout")


@pytest.mark.parametrize(
    ("arriving", "refused_at"),
    [([100] * 100, None), ([50] * 200, 19), ([0, 5000], 11)],
    ids=["fast enough", "too slow", "stalled"],
)
async def test_a_body_must_arrive_at_the_minimum_rate(arriving: list[int], refused_at: int | None) -> None:
    """At `min_bytes_per_s` a body may take as long as it needs. One that stalls is refused after `body_timeout_s`."""
    stage = Stage()
    protocol, wire = stage.connect(PUT % 10_000)
    await asyncio.sleep(0)
    now = 0
    while stage.connections.tasks and not wire.written:
        protocol.data_received(b"x" * (arriving[now] if now < len(arriving) else 0))
        stage.wait()
        await asyncio.sleep(0)
        now += 1
    assert wire.answers(200 if refused_at is None else 408) == 1
    assert refused_at in (None, now)
    assert stage.counted("body-timeout") == (refused_at is not None)
    protocol.connection_lost(None)
    await stage.settled()


@pytest.mark.parametrize("sent", [GET, GET + PUT % 10 + b"0123456789"])
async def test_a_client_is_not_cut_off_because_the_node_is_slow(sent: bytes) -> None:
    """While the node works on an answer, no time limit applies."""
    stage = Stage(waits=True)
    protocol, wire = stage.connect(sent)
    await asyncio.sleep(0)
    stage.wait(1000)
    assert (wire.ending, wire.written) == ("", b"")
    protocol.connection_lost(None)
    await stage.settled()


@pytest.mark.parametrize(("bytes_per_s", "cut_off_at"), [(100, None), (50, 60), (0, 30)])
async def test_a_client_that_reads_too_slowly_is_cut_off(bytes_per_s: int, cut_off_at: int | None) -> None:
    """An answer may take as long as it needs at `min_bytes_per_s`."""
    stage = Stage()
    protocol, wire = stage.connect()
    wire.untaken = 50_000
    protocol.pause_writing()
    now = 0
    while wire.untaken and not wire.ending:
        wire.untaken -= bytes_per_s
        stage.wait()
        now += 1
    assert (now if wire.ending == "aborted" else None) == cut_off_at
    assert stage.counted("send-timeout") == (cut_off_at is not None)


async def test_held_bytes_are_released_in_every_case() -> None:
    """Requests and unread answers count until the answer, until the client has read it, or until the connection ends."""
    stage = Stage(waits=True)
    first = PUT % 10 + b"0123456789"
    stage.connect(first)
    lost, wire = stage.connect(PUT % 10 + b"01234")
    held = stage.connections.held
    assert held == len(first) * 2 - 5
    wire.untaken = 1000
    lost.pause_writing()
    assert stage.connections.held == held + 1000
    lost.resume_writing()
    assert stage.connections.held == held
    lost.pause_writing()
    lost.connection_lost(None)
    assert stage.connections.held == len(first)
    await stage.settled()
    assert stage.connections.held == 0


async def test_a_body_without_room_is_refused() -> None:
    """When all bodies together are too large, the latest is answered 503, and its bytes are released."""
    stage = Stage(waits=True, buffered_bytes=1000)
    stage.connect(PUT % 900 + b"x" * 900)
    held = stage.connections.held
    second, wire = stage.connect(PUT % 900 + b"x" * 200)
    assert wire.answers(503) == 1
    assert wire.is_half_closed
    assert stage.counted("buffered-bytes")
    second.data_received(b"x" * 700)
    assert stage.connections.held == held
    await stage.settled()


@pytest.mark.parametrize(
    "parts",
    [[CHUNKED, b"7d0\r\n", b"x" * 2000 + b"\r\n0\r\n\r\n"], [(PUT % 2000)[:20], (PUT % 2000)[20:] + b"x" * 2000]],
    ids=["chunk", "head"],
)
async def test_a_single_large_body_is_always_accepted(parts: list[bytes]) -> None:
    """The limit on all bodies together never refuses a body that is alone, or beside small requests."""
    stage = Stage(buffered_bytes=1000, waits=True)
    stage.connect(GET)
    protocol, wire = stage.connect()
    for part in parts:
        protocol.data_received(part)
        await asyncio.sleep(0)
    await stage.settled()
    assert wire.answers(200) == 1


@pytest.mark.parametrize("sent", [PUT % 20 + bytes(10), CHUNKED + b"a\r\n" + bytes(10) + b"malformed"])
async def test_an_upload_beside_a_very_large_body_is_refused_once(sent: bytes) -> None:
    """A second answer, for want of room or for what follows, would break the connection before the client reads the first."""
    stage = Stage(waits=True, buffered_bytes=1000)
    stage.connect(PUT % 1500 + bytes(1500))
    _, wire = stage.connect(sent)
    assert wire.answers(503) + wire.answers(400) == 1
    assert not wire.ending
    await stage.settled()


async def test_the_client_with_the_most_unread_bytes_makes_room() -> None:
    """When connections hold too much, the one with the largest unread answer is cut off, and no request is refused."""
    stage = Stage(buffered_bytes=1000)
    wires = []
    for untaken in (300, 360, 330):
        protocol, wire = stage.connect()
        wire.untaken = untaken
        protocol.pause_writing()
        wires.append(wire)
    protocol, wire = stage.connect(PUT % 2 + b"ab")
    assert [one.ending for one in wires] == ["", "aborted", ""]
    assert stage.counted("buffered-bytes")
    await stage.settled()
    assert wire.answers(200) == 1
    assert stage.connections.held == 630
    wire.untaken = 600
    protocol.pause_writing()
    assert [one.ending for one in (*wires, wire)] == ["", "aborted", "", "aborted"]
    assert stage.connections.held == 630


async def test_an_incomplete_head_counts_as_held() -> None:
    """A head takes room like a body, also behind a request that is answered, and releases it when it is complete, refused or lost."""
    stage = Stage(buffered_bytes=100_000)
    protocol, _ = stage.connect(GET + b"GET /" + b"a" * 40_000)
    await stage.settled()
    assert 40_000 < stage.connections.held <= 40_005 + len(GET)
    protocol.data_received(b" HTTP/1.1\r\nHost: a\r\n\r\n")
    await stage.settled()
    assert stage.connections.held == 0
    others = [stage.connect(b"GET /" + b"a" * 40_000) for _ in range(3)]
    assert sum(wire.answers(503) for _, wire in others) == 1
    for other, _ in others:
        other.connection_lost(None)
    assert stage.connections.held == 0


async def test_an_idle_connection_keeps_nothing_of_its_last_request() -> None:
    """Otherwise thousands of idle connections would keep the longest paths ever requested."""
    stage = Stage()
    protocol, _ = stage.connect(b"GET /kv/" + b"a" * 200_000 + b" HTTP/1.1\r\nHost: a\r\n\r\n")
    await stage.settled()
    assert not any((protocol.url, protocol.headers, protocol.scope, protocol.cycle))


@pytest.mark.parametrize(("ends", "answers"), [("", 3), ("lost", 0), ("closed", 0)])
async def test_requests_wait_until_the_client_reads_earlier_answers(ends: str, answers: int) -> None:
    """If the connection ends first, they are dropped: sent again and done twice, a write could replace a newer value."""
    stage = Stage()
    protocol, wire = stage.connect()
    protocol.pause_writing()
    protocol.data_received(GET * 3)
    assert not stage.connections.tasks
    if ends == "lost":
        protocol.connection_lost(None)
    else:
        wire.ending = ends
        protocol.resume_writing()
    await stage.settled()
    assert wire.answers(200) == answers


@pytest.mark.parametrize(
    "sent",
    [b"", GET[:1], PUT % 5 + b"ab", CHUNKED + b"2\r\nab\r\n", GET],
    ids=["nothing", "part of a head", "part of a body", "a chunk", "a request before"],
)
async def test_a_client_that_keeps_the_node_waiting_makes_place_for_another(sent: bytes) -> None:
    """The one that has done so for the longest is closed. Connections in use stay."""
    stage = Stage(connections=3)
    wires = []
    for _ in range(2):
        wires.append(stage.connect(sent)[1])
        await stage.run()
        stage.clock.now_s += 0.6
    stage.may_answer.clear()
    wires.append(stage.connect(GET)[1])
    await asyncio.sleep(0)
    protocol, new = stage.connect()
    assert [bool(wire.ending) for wire in (*wires, new)] == [True, False, False, False]
    assert stage.counted("connections")
    protocol.data_received(GET)
    stage.may_answer.set()
    await stage.run()
    assert new.answers(200) == wires[2].answers(200) == 1


async def test_a_new_connection_is_refused_while_all_others_are_in_use() -> None:
    """It is answered 503 and its requests are ignored. A client that has just got an answer counts as using its connection."""
    stage = Stage(connections=2)
    wires = [stage.connect(GET)[1] for _ in range(2)]
    await stage.settled()
    _, refused = stage.connect(GET)
    assert refused.answers(503) == 1
    assert b"\r\nretry-after: 1\r\n" in refused.written
    assert refused.ending == "closed"
    assert stage.counted("connections")
    assert [wire.ending for wire in wires] == ["", ""]


async def test_slow_uploads_make_room_for_other_requests() -> None:
    """The one that has held the most for the longest is refused with an error that says so, and another client is served."""
    stage = Stage(buffered_bytes=1000)
    wires = []
    for size in (250, 500, 50):
        wires.append(stage.connect(PUT % 1000 + b"x" * size)[1])
        stage.clock.now_s += 1
    _, wire = stage.connect(PUT % 200 + b"x" * 200)
    await stage.run()
    assert [one.answers(503) for one in wires] == [0, 1, 0]
    assert b"not-applied" in wires[1].written
    assert wire.answers(200) == 1
    assert len(stage.connections.tasks) == 2


@pytest.mark.parametrize(("files", "allowed"), [(64, 32), (1024, 512), (4096, 3072), (65_536, 4096)])
def test_connections_leave_files_for_databases_and_servers(
    files: int, allowed: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The limit of open files lowers the limit of connections, and the log says so."""
    limits = [10, files]
    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", lambda _, wanted: limits.__setitem__(slice(2), wanted))
    assert connections_allowed(4096) == allowed
    assert [f"at most {allowed} connections" in record.message for record in caplog.records] == [True] * (files < 5120)


def test_a_system_that_allows_no_more_files_serves_fewer_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS the hard limit may be infinite, and the system refuses large numbers all the same."""

    def refuse(*_: object) -> None:
        raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", refuse)
    assert connections_allowed(4096) == 128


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


@pytest.mark.parametrize("sent", MALFORMED.values(), ids=MALFORMED)
async def test_a_malformed_request_costs_no_other_its_answer(sent: bytes, caplog: pytest.LogCaptureFixture) -> None:
    """It ends the connection and is answered 400, unless earlier requests still wait. Theirs are then the last answers."""
    for parts, status, count in (([sent + GET], 400, 1), ([GET * 2 + sent], 200, 2), ([GET * 2, sent], 200, 2)):
        stage = Stage(waits=True)
        protocol, wire = stage.connect()
        for part in parts:
            protocol.data_received(part)
            await asyncio.sleep(0)
        assert bool(wire.written) == (status == 400)
        await stage.settled()
        assert wire.answers(status) == wire.written.count(b"\r\n\r\n") == count
        assert wire.written.count(CLOSE) == 1
        assert wire.is_half_closed
        protocol.connection_lost(None)
        assert stage.connections.held == 0
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


OFFER = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n\r\n"


@pytest.mark.parametrize("reads", [1, 1000], ids=["byte by byte", "at once"])
async def test_an_offer_to_upgrade_is_ignored(reads: int) -> None:
    """The request, its body and those behind it are served in HTTP/1.1. Java's HttpClient makes this offer by default."""
    requests: list[tuple[bool, bytes]] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body, more = b"", True
        while more:
            event = await receive()
            body, more = body + event["body"], event["more_body"]
        requests.append(((b"host", b"a") in scope["headers"], body))
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})

    stage = Stage(app=app)
    protocol, wire = stage.connect()
    offers = [request.removesuffix(b"\r\n") + OFFER for request in (GET, PUT % 0, PUT % 3, CHUNKED)]
    sent = b"".join(offers[:3]) + b"abc" + offers[3] + b"2\r\nde\r\n0\r\nTrailer: 1\r\n\r\n" + PUT % 1 + b"f"
    for start in range(0, len(sent), reads):
        protocol.data_received(sent[start : start + reads])
    await stage.settled()
    assert requests == [(True, body) for body in (b"", b"", b"abc", b"de", b"f")]
    assert CLOSE not in wire.written
    assert not wire.ending
    assert stage.connections.held == 0


@pytest.mark.parametrize(("size", "status"), [(MAX_HEAD_BYTES - 100, 200), (MAX_HEAD_BYTES + 100, 431)])
@pytest.mark.parametrize(
    "sent",
    [
        b"GET /%s HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nX: %s\r\n\r\n",
        CHUNKED + b"0\r\nX: %s\r\n\r\n",
    ],
    ids=["target", "header", "trailer"],
)
async def test_a_head_beyond_the_limit_is_refused_when_it_is_complete(sent: bytes, size: int, status: int) -> None:
    """Its last part may arrive together with its end. The limit holds for the fields behind a chunked body too."""
    stage = Stage()
    protocol, wire = stage.connect()
    for part in (sent % (b"x" * size)).partition(b"xxx"):
        protocol.data_received(part)
    await stage.settled()
    assert wire.answers(status) == 1


@pytest.mark.parametrize(
    "sent", [b"GET /", GET[:-2] + b"X: ", CHUNKED + b"0\r\nX: "], ids=["target", "header", "trailer"]
)
async def test_a_head_without_end_is_refused(sent: bytes) -> None:
    """The node does not collect more than twice the limit."""
    stage = Stage()
    protocol, wire = stage.connect(sent)
    for _ in range(2 * MAX_HEAD_BYTES // 1000 + 1):
        protocol.data_received(b"x" * 1000)
    assert wire.answers(431) == 1
    assert stage.counted("head-size")
    await stage.settled()


async def test_a_refusal_is_sent_although_the_last_answer_is_unread() -> None:
    """A client that reads slowly still learns that its next request was refused."""
    stage = Stage()
    protocol, wire = stage.connect(GET)
    await stage.settled()
    protocol.pause_writing()
    protocol.data_received(CHUNKED + b"no length\r\n")
    assert wire.answers(400) == 1
    assert wire.is_half_closed


async def test_too_many_pipelined_requests_are_answered_in_part() -> None:
    """A hundred are answered, the last answer closes the connection, and the limit is counted."""
    stage = Stage()
    _, wire = stage.connect(GET * 300)
    await stage.settled()
    assert wire.answers(200) == 100
    assert wire.written.count(CLOSE) == 1
    assert stage.counted("pipelined-requests")


@pytest.mark.parametrize(("method", "refusals"), [(b"PUT", 1), (b"DELETE", 0)])
async def test_a_delete_that_has_started_is_not_refused(method: bytes, refusals: int) -> None:
    """It does not wait for its body, so "not-applied" could be false: the connection closes without a response."""
    stage = Stage(waits=True)
    protocol, wire = stage.connect(PUT.replace(b"PUT", method) % 5)
    await stage.run()
    protocol.give_way("connections")
    assert (wire.is_half_closed, wire.written.count(b"not-applied")) == (True, refusals)
    await stage.settled()


async def test_a_crash_while_checking_one_connection_ends_only_that_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The crash is counted, and the other connections still time out."""
    stage = Stage()
    (_, broken), (_, slow) = stage.connect(), stage.connect(GET[:5])
    monkeypatch.setattr(broken, "get_write_buffer_size", lambda: 1 // 0)
    stage.connections.check(stage.clock.now_s + 10)
    assert (broken.ending, slow.answers(408)) == ("aborted", 1)
    assert stage.metrics.registry.get_sample_value("kvcore_task_crashes_total", {"task": "connections"}) == 1
