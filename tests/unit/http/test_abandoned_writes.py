"""A node drops a write whose client has gone, wherever the write waits."""

import asyncio
import select
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

import pytest
from litestar import Response, post
from litestar.background_tasks import BackgroundTask
from litestar.di import NamedDependency

from kvcore.backends.operations import Write
from kvcore.backends.service import Service
from kvcore.hookspecs import hookimpl
from kvcore.model import Entry, version_at, version_ms
from kvcore.node.tuning import TierTuning, Tuning
from tests.support.fake_plugins import FakePlugin
from tests.support.fakes import EPOCH_MS, loop_ms
from tests.unit.http.nodes import open_app
from tests.unit.http.protocol_harness import ProtocolHarness
from tests.unit.http.test_fast_path import Server, open_server

OLD: Final = Entry(version_at(EPOCH_MS - 5000), b"1")


def encode(line: str, body: str = "", header: str = "X: y") -> bytes:
    """Return a request."""
    head = f"{line} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n{header}\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


PUT: Final = encode("PUT /kv/a", "2")
WRITES: Final = {
    "put": encode("PUT /kv", '{"data": {"key": "a", "value": 2}}'),
    "raw": PUT,
    "conditional": encode("PUT /kv/a", "2", "If-Match: *"),
    "delete": encode("DELETE /kv?key=a"),
    "patch": encode("PATCH /kv", '{"data": {"key": "a", "increment": 1}}'),
    "batch": encode("POST /batch", '{"operations": [{"op": "put", "key": "a", "value": 2}]}'),
    "patches": encode("POST /batch", '{"operations": [{"op": "patch", "key": "a", "increment": 1}]}'),
    "transaction": encode("POST /batch", '{"atomic": true, "operations": [{"op": "delete", "key": "a"}]}'),
    "prefix": encode("DELETE /keys?prefix=a"),
    "import": encode(
        "POST /admin/restore", f'{{"entries": [{{"key": "a", "value": 2, "version": "{version_at(EPOCH_MS - 9)}"}}]}}'
    ),
}


@contextmanager
def connect(server: Server, request: bytes) -> Iterator[tuple[socket.socket, Any]]:
    """Send a request. Yield the client's socket, which the event loop does not watch, and the node's transport."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as accepted,
    ):
        protocol, transport = server.harness.connect(request)
        protocol.requester.fileno = accepted.fileno()
        client.sendall(b"bytes that hide the FIN from a read")
        yield client, transport


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("queue", ["none", "fake"])
async def test_no_kind_of_write_outlives_its_client(fast_path: bool, queue: str) -> None:
    """The event loop has not seen the FIN, as after a pause. Another request of the group is served."""
    async with open_server(fast_path=fast_path, queue__backend=queue) as server:
        server.store.entries["a"] = OLD
        for kind, request in WRITES.items():
            other = request.replace(b'"a"', b'"b"').replace(b"/a ", b"/b ").replace(b"=a ", b"=b ")
            with connect(server, request) as (client, transport), connect(server, other) as (_, other_transport):
                client.shutdown(socket.SHUT_WR)
                await server.wait_until_idle()
            assert b'"outcome":"not-applied"' in transport.written, kind
            assert b'"status":503' not in other_transport.written, kind
            await asyncio.sleep(1)  # virtual time, for the worker
            assert server.store.entries["a"] == OLD, kind
        assert server.store.faults.calls["fence"] == 1  # only that of the deletion whose client has stayed


@pytest.mark.parametrize("kind", ["raw", "transaction"])
async def test_a_version_is_from_before_the_client_left(kind: str) -> None:
    """If the process pauses right after it has looked at the connection, the client's next write still wins."""
    paused_ms, poll = 0, select.poll

    def pause() -> Any:
        nonlocal paused_ms
        paused_ms = 3000
        return poll()

    with patch("tests.unit.http.nodes.loop_ms", lambda: loop_ms() + paused_ms):
        async with open_server() as server:
            with patch("select.poll", pause):
                assert await server.statuses(WRITES[kind]) == [200]
            assert paused_ms
            assert version_ms(server.store.entries["a"].version) <= loop_ms()


async def test_an_abandoned_write_gets_no_second_version() -> None:
    """The store has a newer version, which the write would replace in its next attempt."""
    async with open_server() as server:
        newer = server.store.entries["a"] = Entry(version_at(loop_ms() + 1000), b"3")
        with connect(server, PUT) as (client, _):
            while not server.store.faults.calls["apply"]:
                await asyncio.sleep(0)
            client.close()
            await server.wait_until_idle()
        assert server.store.entries["a"] == newer


@pytest.mark.parametrize("kind", ["raw", "patch", "import"])
async def test_a_write_that_waits_for_the_store_is_dropped(kind: str) -> None:
    """It is in a batcher, behind a call that hangs."""
    async with open_server(tuning=Tuning(store=TierTuning(in_flight=1))) as server:
        server.store.entries["a"], server.store.faults.always = OLD, "hang"
        server.send(WRITES[kind])
        await asyncio.sleep(0.1)  # virtual time
        protocol, _ = server.harness.connect(WRITES[kind])
        await asyncio.sleep(0.1)  # virtual time
        protocol.connection_lost(None)
        server.store.faults.heal()
        await server.wait_until_idle()
        assert server.store.entries["a"] == OLD


async def test_an_abandoned_write_does_not_fall_back_to_the_store() -> None:
    """The queue may have it, so the outcome is unknown."""
    with patch("tests.support.fakes.FakeQueue.publish", lambda *_: asyncio.Event().wait()):
        async with open_server(queue__backend="fake") as server:
            protocol, transport = server.harness.connect(PUT)
            await asyncio.sleep(0.1)  # virtual time
            protocol.eof_received()
            await server.wait_until_idle()
            assert b"was dropped" in transport.written
            assert b'"outcome":"unknown"' in transport.written
            assert "a" not in server.store.entries


async def test_a_client_that_has_stopped_sending_can_still_read() -> None:
    """Also in a transaction."""
    async with open_server() as server:
        server.store.entries["a"] = OLD
        read = encode("POST /batch", '{"atomic": true, "operations": [{"op": "get", "key": "a"}]}')
        protocol, transport = server.harness.connect(encode("GET /kv/a") + read)
        protocol.eof_received()
        await server.wait_until_idle()
        assert transport.count_responses(200) == 2


async def test_a_route_of_a_plugin_can_write_after_its_response() -> None:
    """Nobody waits for that write, so nobody can abandon it."""

    @post("/later")
    async def later(service: NamedDependency[Service]) -> Any:
        async def write() -> None:
            await asyncio.sleep(1)  # virtual time
            await service.write([Write("a", b"2")])

        return Response("", background=BackgroundTask(write))

    class Plugin(FakePlugin):
        @hookimpl
        def kvcore_routes(self) -> list[Any]:
            return [later]

    async with open_app(plugin := Plugin()) as (node, app):
        harness = ProtocolHarness(app=app, memory=node.memory)
        protocol, transport = harness.connect(encode("POST /later"))
        await asyncio.sleep(0.1)  # virtual time
        assert transport.count_responses(201) == 1
        protocol.connection_lost(None)
        await asyncio.gather(*harness.connections.tasks)
        assert plugin.opened["FakeStore"].entries["a"].value == b"2"
