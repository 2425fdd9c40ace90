"""A connection without a network: the protocol on a transport that keeps what is written."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, cast

import uvicorn

from kvcore.config.settings import HttpSettings, LimitSettings
from kvcore.http.server.connections import ConnectionManager
from kvcore.http.server.protocol import HttpProtocol
from kvcore.node.memory import MemoryBudget
from kvcore.node.metrics.families import Metrics
from tests.support.fake_cluster import make_settings

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
PUT = b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n"
CHUNKED = b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
CLOSE = b"\r\nconnection: close\r\n"

App = Callable[[Any, Any, Any], Awaitable[None]]


class FakeTransport(asyncio.Transport):
    """The transport of a connection. The client has not read the last `unread_bytes` bytes yet."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.unread_bytes = 0
        self.close_state = ""
        self.is_half_closed = False
        self.reading_enabled = True

    def write(self, data: Any) -> None:
        assert not self.is_half_closed
        self.writes.append(bytes(data))

    @property
    def written(self) -> bytes:
        """All writes together."""
        return b"".join(self.writes)

    def count_responses(self, status: int = 200) -> int:
        """Count the responses with a status."""
        return self.written.count(b"HTTP/1.1 %d " % status)

    def get_write_buffer_size(self) -> int:
        return self.unread_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return bool(self.close_state)

    def close(self) -> None:
        self.close_state = self.close_state or "closed"

    def write_eof(self) -> None:
        assert not self.close_state
        self.is_half_closed = True

    def abort(self) -> None:
        self.close_state = "aborted"

    def pause_reading(self) -> None:
        self.reading_enabled = False

    def resume_reading(self) -> None:
        self.reading_enabled = True


class FakeLoop:
    """A fake event loop for a connection. Its time passes only in `ProtocolHarness.advance`."""

    now_s = 1000.0

    def time(self) -> float:
        return self.now_s

    def call_soon(self, callback: Callable[..., None], *args: Any) -> None:
        asyncio.get_running_loop().call_soon(callback, *args)

    def create_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return asyncio.create_task(coroutine)


class ProtocolHarness:
    """Connections to an application that reads each body and responds at once or, if `paused`, in `finish_requests`."""

    def __init__(
        self,
        *,
        app: App | None = None,
        paused: bool = False,
        connections: int = 10,
        memory: MemoryBudget | int = 1 << 24,
    ) -> None:
        http_settings = HttpSettings(head_timeout_s=10, body_timeout_s=10, send_timeout_s=30, keep_alive_s=75)
        limits = LimitSettings(
            connections=connections, buffered_bytes=memory if isinstance(memory, int) else memory.max_bytes
        )
        self.config = uvicorn.Config(app or self.app, http=HttpProtocol, ws="none", log_config=None, interface="asgi3")
        self.config.load()
        self.metrics = Metrics()
        self.memory = MemoryBudget(limits, self.metrics) if isinstance(memory, int) else memory
        self.connections = ConnectionManager(
            make_settings(http=http_settings, limits=limits), self.metrics, self.memory
        )
        self.connections.min_bytes_per_s = 100
        self.clock = FakeLoop()
        self.may_respond = asyncio.Event()
        if not paused:
            self.may_respond.set()

    async def app(self, scope: Any, receive: Callable[[], Any], send: Callable[[Any], Any]) -> None:
        while (await receive()).get("more_body"):
            pass
        await self.may_respond.wait()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
        await send({"type": "http.response.body", "body": b"ok"})

    def connect(self, payload: bytes = b"") -> tuple[HttpProtocol, FakeTransport]:
        """Return a new connection, on which something has been sent."""
        protocol, transport = HttpProtocol(self.config, self.connections, {}, cast("Any", self.clock)), FakeTransport()
        protocol.connection_made(transport)
        if payload:
            protocol.data_received(payload)
        return protocol, transport

    async def run(self) -> None:
        """Let all requests go as far as they can. They do no I/O, so a few iterations of the event loop are enough."""
        for _ in range(10):
            await asyncio.sleep(0)

    async def finish_requests(self) -> None:
        """Wait until all requests have a response."""
        self.may_respond.set()
        while self.connections.tasks:
            await asyncio.sleep(0)

    def advance(self, seconds: int = 1) -> None:
        """Let time pass, and have every connection checked once a second."""
        for _ in range(seconds):
            self.clock.now_s += 1
            for connection in list(self.connections.connections):
                cast("HttpProtocol", connection).check(self.clock.now_s)

    def limit_hit_once(self, limit: str) -> bool:
        """Return True if a limit was counted once."""
        return limit_hit_once(self.metrics, limit)


def limit_hit_once(metrics: Metrics, limit: str) -> bool:
    """Return True if a limit was counted once."""
    return metrics.registry.get_sample_value("kvcore_http_limited_total", {"limit": limit}) == 1
