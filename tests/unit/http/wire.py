"""A connection without a network: the protocol on a transport that keeps what is written."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, cast

import uvicorn

from kvcore.config.settings import HttpSettings, LimitSettings
from kvcore.http.server.connections import Connections
from kvcore.http.server.protocol import HttpProtocol
from kvcore.node.metrics import Metrics
from tests.unit.core.stage import settings_of

__all__ = ("CHUNKED", "CLOSE", "GET", "PUT", "Stage", "Wire", "counted")

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
PUT = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n"
CHUNKED = b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
CLOSE = b"\r\nconnection: close\r\n"

App = Callable[[Any, Any, Any], Awaitable[None]]


class Wire(asyncio.Transport):
    """The transport of a connection. The client has not read the last `untaken` bytes yet."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.untaken = 0
        self.ending = ""
        self.is_half_closed = False
        self.is_read = True

    def write(self, data: Any) -> None:
        assert not self.is_half_closed
        self.writes.append(bytes(data))

    @property
    def written(self) -> bytes:
        """All writes together."""
        return b"".join(self.writes)

    def answers(self, status: int = 200) -> int:
        """Count the answers with a status."""
        return self.written.count(b"HTTP/1.1 %d " % status)

    def get_write_buffer_size(self) -> int:
        return self.untaken

    def is_closing(self) -> bool:
        return bool(self.ending)

    def close(self) -> None:
        self.ending = self.ending or "closed"

    def write_eof(self) -> None:
        assert not self.ending
        self.is_half_closed = True

    def abort(self) -> None:
        self.ending = "aborted"

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True


class Clock:
    """A fake event loop for a connection. Its time passes only in `Stage.wait`."""

    now_s = 1000.0

    def time(self) -> float:
        return self.now_s

    def create_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return asyncio.create_task(coroutine)


class Stage:
    """Connections to an application that reads each body and answers at once, or, if it `waits`, in `settled`."""

    def __init__(
        self, *, app: App | None = None, waits: bool = False, connections: int = 10, buffered_bytes: int = 1 << 20
    ) -> None:
        times = HttpSettings(
            head_timeout_s=10, body_timeout_s=10, send_timeout_s=30, keep_alive_s=75, min_bytes_per_s=100
        )
        limits = LimitSettings(connections=connections, buffered_bytes=buffered_bytes)
        self.config = uvicorn.Config(app or self.app, http=HttpProtocol, log_config=None, interface="asgi3")
        self.config.load()
        self.metrics = Metrics()
        self.connections = Connections(settings_of(http=times, limits=limits), self.metrics)
        self.clock = Clock()
        self.may_answer = asyncio.Event()
        if not waits:
            self.may_answer.set()

    async def app(self, scope: Any, receive: Callable[[], Any], send: Callable[[Any], Any]) -> None:
        while (await receive()).get("more_body"):
            pass
        await self.may_answer.wait()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
        await send({"type": "http.response.body", "body": b"ok"})

    def connect(self, sent: bytes = b"") -> tuple[HttpProtocol, Wire]:
        """Return a new connection, on which something has been sent."""
        protocol, wire = HttpProtocol(self.config, self.connections, {}, cast("Any", self.clock)), Wire()
        protocol.connection_made(wire)
        if sent:
            protocol.data_received(sent)
        return protocol, wire

    async def run(self) -> None:
        """Let all requests go as far as they can. They do no I/O, so a few turns of the event loop are enough."""
        for _ in range(10):
            await asyncio.sleep(0)

    async def settled(self) -> None:
        """Wait until all requests are answered."""
        self.may_answer.set()
        while self.connections.tasks:
            await asyncio.sleep(0)

    def wait(self, seconds: int = 1) -> None:
        """Let time pass, and have every connection checked once a second."""
        for _ in range(seconds):
            self.clock.now_s += 1
            for connection in list(self.connections.connections):
                cast("HttpProtocol", connection).check(self.clock.now_s)

    def counted(self, limit: str) -> bool:
        """Return True if a limit was counted once."""
        return counted(self.metrics, limit)


def counted(metrics: Metrics, limit: str) -> bool:
    """Return True if a limit was counted once."""
    return metrics.registry.get_sample_value("kvcore_http_limited_total", {"limit": limit}) == 1
