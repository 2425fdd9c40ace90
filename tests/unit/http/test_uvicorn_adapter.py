"""One test for each assumption about uvicorn's internals. Run them before allowing a newer uvicorn."""

import asyncio
import re
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from uvicorn.protocols.http.flow_control import FlowControl

import kvcore
from kvcore.http.server.protocol import HttpProtocol
from kvcore.http.server.uvicorn_adapter import AsgiRequest, UvicornServer
from tests.unit.http.protocol_harness import CLOSE, GET, App, FakeTransport, ProtocolHarness

START: Any = {"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]}
BODY: Any = {"type": "http.response.body", "body": b"ok"}
HEAD = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n"


def test_only_the_adapter_imports_uvicorn_internals() -> None:
    """Other modules may use the documented names of the top-level package."""
    pattern = re.compile(rb"^\s*(from|import) uvicorn\.", re.MULTILINE)
    modules = Path(kvcore.__file__).parent.rglob("*.py")
    assert [path.name for path in modules if pattern.search(path.read_bytes())] == ["uvicorn_adapter.py"]


# --- requests ---------------------------------------------------------------------------------------------------------


def make_request(
    method: str = "GET", version: str = "1.1", *, expects_continue: bool = False
) -> tuple[AsgiRequest, Mock]:
    """Return a request and its connection."""
    transport = FakeTransport()
    connection = Mock(transport=transport, flow=FlowControl(transport), is_closing=transport.is_closing)
    connection.write_counted = lambda *parts: transport.writelines(parts)
    scope = {"path": "/", "method": method, "http_version": version}
    return AsgiRequest(connection, scope, keep_alive=True, expects_continue=expects_continue), connection


async def test_the_declared_attributes_exist() -> None:
    """Assigning to an attribute that uvicorn has renamed would have no effect."""
    assert AsgiRequest.__annotations__.keys() <= vars(make_request()[0]).keys()


async def test_receive_waits_for_each_part_of_the_body() -> None:
    """`feed_body` and `end_body` wake the application."""
    request, _ = make_request()
    asyncio.get_running_loop().call_soon(request.feed_body, b"a")
    assert await request.receive() == {"type": "http.request", "body": b"a", "more_body": True}
    asyncio.get_running_loop().call_soon(request.end_body)
    assert await request.receive() == {"type": "http.request", "body": b"", "more_body": False}


async def test_receive_resumes_reading() -> None:
    """A large body pauses the transport until the application takes it."""
    request, connection = make_request()
    request.feed_body(bytes(1 << 17))
    assert connection.flow.read_paused
    assert not connection.transport.reading_enabled
    await request.receive()
    assert not connection.flow.read_paused
    assert connection.transport.reading_enabled


async def test_receive_sends_100_continue() -> None:
    """It goes out at once, and is not taken for the head of the response."""
    request, connection = make_request(expects_continue=True)
    request.end_body()
    await request.receive()
    await request.send(START)
    await request.send(BODY)
    assert connection.transport.writes == [b"HTTP/1.1 100 Continue\r\n\r\n", HEAD + b"ok"]


async def test_a_disconnected_request_writes_nothing() -> None:
    """The application wakes up, and its response is dropped."""
    request, connection = make_request()
    asyncio.get_running_loop().call_soon(request.disconnect)
    assert await request.receive() == {"type": "http.disconnect"}
    await request.send(START)
    await request.send(BODY)
    assert connection.transport.writes == connection.method_calls == []


@pytest.mark.parametrize(("method", "expected"), [("GET", HEAD + b"ok"), ("HEAD", HEAD)])
async def test_a_response_is_written_once_and_reported(method: str, expected: bytes) -> None:
    """The head is uvicorn's first write, it has no added headers, and HEAD gets no second write."""
    request, connection = make_request(method)
    await request.send(START)
    assert request.response_started
    await request.send(BODY)
    assert connection.transport.writes == [expected]
    assert [call[0] for call in connection.method_calls] == ["on_response_complete"]


async def test_an_empty_body_is_written_too() -> None:
    """Otherwise the head would wait forever."""
    request, connection = make_request()
    await request.send({"type": "http.response.start", "status": 204})
    await request.send(BODY | {"body": b""})
    assert connection.transport.count_responses(204) == 1


async def test_each_write_of_a_stream_is_one_chunk() -> None:
    """So the framing can be removed for HTTP/1.0."""
    request, connection = make_request(version="1.0")
    await request.send(START | {"headers": []})
    for body in (b"", b"a\r\n" * 6):
        await request.send(BODY | {"body": body, "more_body": True})
    await request.send(BODY)
    assert connection.transport.writes == [b"HTTP/1.1 200 OK\r\n\r\n", b"a\r\n" * 6, b"ok"]


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_the_head_of_a_stream_does_not_wait(version: str) -> None:
    """The first event of a plugin's stream may come much later."""
    request, connection = make_request(version=version)
    await request.send(START | {"headers": []})
    assert connection.transport.count_responses() == 1


async def test_keep_alive_can_be_turned_off_later() -> None:
    """The response says so, and the connection closes before the next request could start."""
    request, connection = make_request()
    request.keep_alive = False
    await request.send(START)
    await request.send(BODY)
    assert CLOSE in connection.transport.written
    assert [call[0] for call in connection.method_calls] == ["close", "on_response_complete"]


async def test_send_waits_while_writing_is_paused() -> None:
    """A client that does not read stops its response."""
    harness = ProtocolHarness()
    protocol, transport = harness.connect(GET)
    protocol.pause_writing()
    await harness.run()
    assert transport.count_responses() == 0
    protocol.resume_writing()
    await harness.finish_requests()
    assert transport.count_responses() == 1


# --- the server -------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def running_server(app: App) -> AsyncIterator[UvicornServer]:
    """Yield a server that listens, and wait until it has stopped."""
    started, stopped = asyncio.Event(), asyncio.Event()

    class Server(UvicornServer):
        async def startup(self, sockets: list[socket.socket] | None = None) -> None:
            await super().startup(sockets)
            started.set()

        async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
            await super().shutdown(sockets)
            stopped.set()

    server = Server(app, HttpProtocol, ProtocolHarness().connections, shutdown_s=60)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            tasks.create_task(server.serve([listener]))
            await started.wait()
            yield server
            server.should_exit = True
    assert stopped.is_set()


async def test_the_server_creates_and_shuts_down_connections() -> None:
    """It passes the application and the state to the protocol, and closes an idle connection when it stops."""
    addresses: list[object] = []

    async def app(scope: Any, _: Any, send: Any) -> None:
        addresses.extend((scope["client"], scope["server"]))
        await send(START)
        await send(BODY)

    async with running_server(app) as server:
        reader, writer = await asyncio.open_connection(*server.address)
        writer.write(GET)
        await reader.readuntil(b"ok")
        assert addresses == [writer.get_extra_info("sockname"), server.address]
    assert await reader.read() == b""
    writer.close()


async def test_an_accepted_connection_is_served_after_the_port_closes() -> None:
    """`stop_listening` refuses only new connections."""
    async with running_server(ProtocolHarness().app) as server:
        address = server.address
        server.stop_listening()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*address)
        client, accepted = socket.socketpair()
        await server.serve_accepted(accepted)
        reader, writer = await asyncio.open_connection(sock=client)
        writer.write(GET)
        assert await reader.readuntil(b"ok") == HEAD + b"ok"
        writer.close()


@pytest.mark.parametrize(("signals", "work_s", "finishes"), [(1, 0.4, True), (2, 60, False)])
async def test_the_server_waits_for_tasks_until_a_second_signal(signals: int, work_s: float, finishes: bool) -> None:
    """Signals reach `handle_exit`, and are not raised again when the server has stopped."""
    async with running_server(ProtocolHarness().app) as server:
        task = asyncio.create_task(asyncio.sleep(work_s))
        server.server_state.tasks.add(task)
        task.add_done_callback(server.server_state.tasks.discard)
        assert signal.getsignal(signal.SIGTERM) == server.handle_exit
        for _ in range(signals):
            signal.raise_signal(signal.SIGTERM)
    assert task.done() == finishes
    task.cancel()
