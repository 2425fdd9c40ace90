"""When the parts of a response are written."""

import asyncio
import json
from typing import Any

import pytest

from kvcore.backends.operations import ReadResult
from kvcore.http.routes.kv import build_read_response
from kvcore.model import Entry, version_at
from tests.unit.http.protocol_harness import CHUNKED, GET, PUT, FakeTransport, ProtocolHarness

HEAD = b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n"


def start(length: int) -> dict[str, Any]:
    """Return the beginning of a response."""
    return {"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % length)]}


def part(body: bytes, *, more: bool = False) -> dict[str, Any]:
    """Return a part of a response's body."""
    return {"type": "http.response.body", "body": body, "more_body": more}


async def run_request(request: bytes, *messages: dict[str, Any]) -> FakeTransport:
    """Return what a connection writes when the application sends these messages."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        for message in messages:
            await send(message)

    harness = ProtocolHarness(app=app)
    _, transport = harness.connect(request)
    await harness.finish_requests()
    return transport


@pytest.mark.parametrize(
    ("payload", "messages", "written"),
    [
        (GET, [start(0), part(b"")], [b""]),
        (GET, [start(65_536), part(b"x" * 65_536)], [b"x" * 65_536]),
        (GET, [start(65_537), part(b"x" * 65_537)], [b"x" * 65_537]),
        (GET + HEAD + GET, [start(2), part(b"ok")], [b"ok", b"", b"ok"]),
        (GET, [start(2)], []),
    ],
    ids=["empty", "small", "large", "several", "broken off"],
)
async def test_the_head_of_a_response_is_written_with_its_body(
    payload: bytes, messages: list[dict[str, Any]], written: list[bytes]
) -> None:
    """Half a response could not be taken back. As long as nothing is sent, a proxy can ask another node."""
    transport = await run_request(payload, *messages)
    assert len(transport.writes) == len(written)
    for write, body in zip(transport.writes, written, strict=True):
        assert write.startswith(b"HTTP/1.1 200 OK\r\n")
        assert write.endswith(b"\r\n\r\n" + body)
    assert transport.is_half_closed == (not written)


async def test_a_body_in_parts_is_written_as_it_comes() -> None:
    """Parts are not collected."""
    transport = await run_request(GET, start(3), part(b"a", more=True), part(b"b", more=True), part(b"c"))
    assert [write[-1:] for write in transport.writes] == [b"a", b"b", b"c"]


@pytest.mark.parametrize("version", [b"1.1", b"1.0"])
async def test_100_continue_is_sent_at_once_to_clients_that_know_it(version: bytes) -> None:
    """A client that sends `Expect: 100-continue` may wait for it before the body. HTTP/1.0 does not know it."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect()
    head = (PUT % 2).replace(b"1.1", version)
    protocol.data_received(head[:-2] + b"Expect: 100-continue\r\n\r\n")
    for _ in range(10):
        await asyncio.sleep(0)
    assert transport.writes == ([b"HTTP/1.1 100 Continue\r\n\r\n"] if version == b"1.1" else [])
    protocol.data_received(b"hi")
    await harness.finish_requests()
    assert transport.count_responses(200) == 1


async def test_no_100_continue_follows_a_refusal(caplog: pytest.LogCaptureFixture) -> None:
    """A request that is refused for its body before the application reads it gets one response."""
    harness = ProtocolHarness()
    _, transport = harness.connect(CHUNKED[:-2] + b"Expect: 100-continue\r\n\r\nno chunk\r\n")
    await harness.finish_requests()
    assert len(transport.writes) == transport.count_responses(400) == 1
    assert [record for record in caplog.records if record.exc_info] == []


def test_the_response_to_a_read_does_not_copy_a_large_value() -> None:
    """The connection gets the bytes that the cache has."""
    value = json.dumps("x" * 100_000).encode()
    parts = build_read_response(ReadResult(Entry(version_at(1), value), "hit"), False).encode(b"", True)
    head, _, body = b"".join(parts).partition(b"\r\n\r\n")
    assert any(part is value for part in parts)
    assert body == b'{"data":{"value":%s}}' % value
    assert b"content-length: %d" % len(body) in head.splitlines()
