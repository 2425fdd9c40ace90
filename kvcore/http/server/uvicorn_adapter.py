"""The only module that uses uvicorn's internals.

uvicorn listens, handles signals, and speaks ASGI with the application. The classes for that are not part of its
documented interface, so `tests/unit/http/test_uvicorn_adapter.py` tests each assumption about them.
"""

import asyncio
import logging
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Final, cast, final

import uvicorn
from litestar.types import ASGIApp
from uvicorn.protocols.http.flow_control import HIGH_WATER_LIMIT, FlowControl
from uvicorn.protocols.http.httptools_impl import RequestResponseCycle
from uvicorn.protocols.utils import get_local_addr, get_remote_addr
from uvicorn.server import ServerState as ServerState

from kvcore.http.metering import STATUS_PATHS

_UVICORN_LOG: Final = logging.getLogger("uvicorn.error")
_MAX_ACCEPTS: Final = 32
"""How many further connections are accepted in one iteration of the event loop."""
_CHUNKED: Final = b"\r\ntransfer-encoding: chunked\r\n"


class UvicornServer(uvicorn.Server):
    """A server whose connections share `state`. Subclasses extend `startup`, `handle_exit` and `shutdown`."""

    should_exit: bool
    """Set it to stop the server."""
    force_exit: bool
    """The server stops without waiting for requests."""

    def __init__(
        self, app: ASGIApp, protocol: Callable[..., UvicornProtocol], state: ServerState, shutdown_s: float
    ) -> None:
        _UVICORN_LOG.setLevel(logging.ERROR)
        config = uvicorn.Config(
            app,
            http=cast("type[asyncio.Protocol]", self._create_protocol),  # uvicorn only calls it, so any factory works
            ws="none",
            lifespan="off",  # the node is opened before the server, and closed after it
            interface="asgi3",
            log_config=None,
            proxy_headers=False,
            timeout_graceful_shutdown=max(1, round(shutdown_s)),
        )
        config.load()

        super().__init__(config)
        self.server_state = state
        self._protocol = protocol
        self._listeners: list[socket.socket] = []

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Begin to listen."""
        await super().startup(sockets)
        self._listeners = sockets or []

    def _create_protocol(self, **arguments: Any) -> UvicornProtocol:
        """Return the protocol for a connection that the event loop has accepted, and accept those behind it.

        uvloop accepts only one connection in each iteration. If 500 clients connect and each asks for 10 ms of work, a
        health check that connects after them would wait for 5 seconds before the node even sees its request.
        """
        for listener in self._listeners:
            with suppress(OSError):  # usually, no further connection waits
                for _ in range(_MAX_ACCEPTS):
                    connection, _ = listener.accept()
                    task = asyncio.create_task(self.serve_accepted(connection))
                    self.server_state.tasks.add(task)
                    task.add_done_callback(self.server_state.tasks.discard)

        return self._protocol(**arguments)

    @property
    def address(self) -> tuple[str, int]:
        """The host and port on which the server listens."""
        host, port = self.servers[0].sockets[0].getsockname()[:2]
        return host, port

    def stop_listening(self) -> None:
        """Close the port. Connections stay open."""
        for server in self.servers:
            server.close()

    async def serve_accepted(self, connection: socket.socket) -> None:
        """Begin to serve a connection that the caller has accepted."""
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: self._protocol(self.config, self.server_state, {}), connection
            )
        except OSError:  # the client has reset the connection
            connection.close()

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Begin to stop. A second signal stops the server at once."""
        self.force_exit = self.should_exit
        self.should_exit = True


class _Flow(FlowControl):
    """Adds a second reason to pause reading. uvicorn ends its own pause whenever the application asks for the body."""

    _is_held = False

    def hold_reading(self) -> None:
        """Read nothing from the socket until `release_reading`, not even the end of the input."""
        self._is_held = True
        self._transport.pause_reading()

    def release_reading(self) -> None:
        """Read again, unless the application has fallen behind."""
        self._is_held = False
        if not (self.read_paused or self._transport.is_closing()):
            self._transport.resume_reading()

    def resume_reading(self) -> None:
        if self.read_paused:
            self.read_paused = False
            if not self._is_held:
                self._transport.resume_reading()


class UvicornProtocol(asyncio.Protocol, ABC):
    """What uvicorn's server and requests need of a connection."""

    transport: asyncio.Transport
    flow: _Flow
    """Tells whether reading or writing is paused."""
    client: tuple[str, int] | None
    scheme = "http"

    def __init__(
        self,
        config: uvicorn.Config,
        server_state: ServerState,
        app_state: dict[str, Any],
        _loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self.loop = _loop or asyncio.get_running_loop()
        self.server_state = server_state
        self._app = config.loaded_app

    @abstractmethod
    def shutdown(self) -> None:
        """Close after the pending responses. The server calls this when it stops."""

    @abstractmethod
    def on_response_complete(self) -> None:
        """Continue with the next request."""

    @abstractmethod
    def write_counted(self, *parts: bytes) -> None:
        """Write to the transport, and count what the client does not take."""

    @abstractmethod
    def begin_status_response(self) -> None:
        """Let the client read its response even if the memory budget is used up."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection when the client has read its last response."""

    @abstractmethod
    def is_closing(self) -> bool:
        """Return True if nothing more can be written."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection with the server."""
        self.server_state.connections.add(cast("Any", self))  # its type names only uvicorn's own protocols
        self.transport = cast("asyncio.Transport", transport)
        self.flow = _Flow(self.transport)
        self.client = get_remote_addr(self.transport)
        self._local_address = get_local_addr(self.transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection, and wake a response that waits to write."""
        self.server_state.connections.discard(cast("Any", self))
        self.flow.resume_writing()

    def pause_writing(self) -> None:
        """Make responses wait."""
        self.flow.pause_writing()

    def resume_writing(self) -> None:
        """Let responses continue."""
        self.flow.resume_writing()

    def build_scope(self, method: str, http_version: str, headers: list[tuple[bytes, bytes]]) -> dict[str, Any]:
        """Return the ASGI scope of a request, without its path and query."""
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": http_version,
            "method": method,
            "scheme": self.scheme,
            "root_path": "",
            "headers": headers,
            "client": self.client,
            "server": self._local_address,
            "state": {},
        }

    def start_request(self, request: AsgiRequest) -> None:
        """Run the application in a task, which the server waits for when it stops."""
        task = request.task = self.loop.create_task(request.run_asgi(self._app))
        self.server_state.tasks.add(task)
        task.add_done_callback(self.server_state.tasks.discard)


@final
class AsgiRequest(RequestResponseCycle):
    """A request for the application. Other modules use only the attributes and methods that are declared here."""

    scope: Any
    keep_alive: bool
    """If False, the connection closes after the response."""
    more_body: bool
    """The body is not complete yet."""
    response_started: bool
    disconnected: bool
    body: bytearray
    """What has arrived, and the application has not taken yet."""

    def __init__(self, connection: UvicornProtocol, scope: Any, *, keep_alive: bool, expects_continue: bool) -> None:
        super().__init__(
            scope=scope,
            transport=cast("asyncio.Transport", _ResponseTransport(connection, scope)),
            flow=connection.flow,
            logger=_UVICORN_LOG,
            access_logger=_UVICORN_LOG,
            access_log=False,
            default_headers=[],  # uvicorn's Date lags, and could be before the Last-Modified of a new value
            message_event=asyncio.Event(),
            expect_100_continue=expects_continue,
            keep_alive=keep_alive,
            on_response=connection.on_response_complete,
        )
        self.head_bytes = 0  # the memory of the request without its body
        self.task: asyncio.Task[None] | None = None

    def feed_body(self, data: bytes) -> None:
        """Pass on a part of the body. Pause reading if the application falls behind."""
        if not self.response_complete:
            self.body += data
            if len(self.body) > HIGH_WATER_LIMIT:
                self.flow.pause_reading()
            self.message_event.set()

    def end_body(self) -> None:
        """Tell the application that the body is complete."""
        self.more_body = False
        self.message_event.set()

    def disconnect(self) -> None:
        """Tell the application that the client is gone, and drop what it sends."""
        self.disconnected = True
        self.message_event.set()


class _ResponseTransport:
    """The transport to which uvicorn writes one response.

    uvicorn writes the head and the body separately. This class holds the head back, and writes it with the body. So if
    the node is killed between the two, a proxy has seen no response and can ask another node. The head of a stream is
    written at once, because the first chunk may take long.
    """

    def __init__(self, connection: UvicornProtocol, scope: dict[str, Any]) -> None:
        self.close = connection.close
        self.is_closing = connection.is_closing
        self._connection = connection
        self._is_status = scope["path"].startswith(STATUS_PATHS)
        self._transport = connection.transport
        self._has_body = scope["method"] != "HEAD"
        self._is_http_10 = scope["http_version"] == "1.0"
        self._strips_chunks = False
        self._head: bytes | None = None  # None until uvicorn writes the head, and empty once the head is sent

    def write(self, data: bytes) -> None:
        """Take the next output of uvicorn: first the head, and then the parts of the body."""
        if self._head is None:
            self._write_head(data)
            return

        # For HTTP/1.0, take the data out of its chunk, which is `<size in hex>\r\n<data>\r\n`.
        if self._strips_chunks:
            hex_size, _, rest = data.partition(b"\r\n")
            chunk_bytes = int(hex_size or b"0", 16)
            data = rest[:chunk_bytes]

        if self._head or data:
            if self._is_status:
                self._connection.begin_status_response()
            self._connection.write_counted(self._head, data)
        self._head = b""

    def _write_head(self, head: bytes) -> None:
        """Send a head at once, or hold it back until `write` can send it together with the body."""
        # uvicorn always streams in chunks, but HTTP/1.0 has no chunks. There, a stream ends with the connection.
        is_stream = _CHUNKED in head
        if self._is_http_10 and is_stream:
            head = head.replace(_CHUNKED, b"\r\n")
            self._strips_chunks = True

        if is_stream:
            self._head = b""
            # Thousands of streams may be stuck, so each may buffer only one chunk.
            self._transport.set_write_buffer_limits(0)
            self._transport.write(head)
        elif self._has_body and not head.startswith(b"HTTP/1.1 100 "):
            self._head = head
        else:  # no body follows a response to HEAD, or `100 Continue`
            self._transport.write(head)
