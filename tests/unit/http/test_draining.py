"""The last response of a connection: no client loses a response."""

import socket
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from kvcore.http.server.run import NodeServer
from tests.unit.http.protocol_harness import CLOSE, GET, PUT, ProtocolHarness


async def test_a_draining_connection_ends_with_its_next_response() -> None:
    """That response says `connection: close`.

    Later requests are ignored, and the client has time to read the response.
    """
    harness = ProtocolHarness()
    protocol, transport = harness.connect(GET)
    await harness.finish_requests()
    harness.connections.is_draining = True
    assert CLOSE not in transport.written
    protocol.data_received(GET + GET)
    await harness.finish_requests()
    assert transport.count_responses(200) == 2
    assert transport.written.count(CLOSE) == 1
    assert transport.is_half_closed
    protocol.data_received(GET)
    await harness.finish_requests()
    assert not transport.is_closing()
    harness.advance()
    assert transport.is_closing()
    assert transport.count_responses(200) == 2


@pytest.mark.parametrize("payload", [GET, (PUT % 3 + b"abc") * 3])
async def test_requests_in_progress_are_served_at_shutdown(payload: bytes) -> None:
    """The last response says `connection: close`. A connection without a request is closed at once."""
    harness = ProtocolHarness(paused=True)
    protocol, transport = harness.connect(payload)
    idle, idle_transport = harness.connect()
    protocol.shutdown()
    idle.shutdown()
    assert idle_transport.close_state == "closed"
    await harness.finish_requests()
    assert transport.count_responses(200) == payload.count(b"HTTP/1.1")
    assert CLOSE in transport.written[transport.written.rindex(b"HTTP/1.1 ") :]
    assert harness.memory.used_bytes == 0


@pytest.mark.parametrize(
    ("request_line", "is_draining"),
    [(b"PUT / HTTP/1.1", True), (b"PUT / HTTP/1.0", False), (b"PUT /\xff HTTP/1.1", False)],
    ids=["draining", "HTTP/1.0", "malformed"],
)
async def test_a_client_can_finish_sending_after_an_early_response(request_line: bytes, is_draining: bool) -> None:
    """If the node closed while the client still sends, a reset could destroy the response before it is read."""
    harness = ProtocolHarness()
    harness.connections.is_draining = is_draining
    protocol, transport = harness.connect()
    protocol.data_received(request_line + b"\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n" + b"x" * 100_000)
    if protocol.reader.request is not None:
        protocol.reader.request.more_body = False  # an application that does not read to the end
    await harness.finish_requests()
    assert transport.written.count(CLOSE) == 1
    assert transport.is_half_closed
    assert transport.reading_enabled
    protocol.data_received(b"x" * 900_000 + GET)
    assert not transport.is_closing()
    harness.advance()
    assert transport.is_closing()
    assert harness.memory.used_bytes == 0
    assert transport.written.count(CLOSE) == 1


async def test_connections_that_wait_are_served_when_the_port_closes() -> None:
    """The kernel would reset them. On a real node they wait only by chance, so nothing accepts them here."""
    served: list[socket.socket] = []

    async def serve_accepted(connection: socket.socket) -> None:
        served.append(stack.enter_context(connection))

    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.setblocking(False)
        clients = [stack.enter_context(socket.create_connection(listener.getsockname())) for _ in range(3)]
        server: Any = SimpleNamespace(stop_listening=listener.close, serve_accepted=serve_accepted)
        await NodeServer._close_port(server, listener)
        assert {connection.getpeername() for connection in served} == {client.getsockname() for client in clients}
