"""One HTTP/1.1 connection: it serves requests in order, and closes without losing a response.

A connection has these parts:

    RequestReader       turns the bytes that arrive into requests (`reader`)
    Pipeline            holds the requests until they have their responses (`pipeline`)
    HttpProtocol        passes each request to the fast path or the application, and ends the connection
    LimitedConnection   its base class: the timeouts, and the memory of unread responses (`connections`)
    UvicornProtocol     the base class of that: what uvicorn needs to run the application (`uvicorn_adapter`)
"""

import asyncio
import time
from typing import Any, Final

from kvcore.errors import OverloadedError
from kvcore.http.headers import http_date
from kvcore.http.problems import problem_response
from kvcore.http.responses import Response
from kvcore.http.server.connections import NO_MEMORY, TINY_BYTES, LimitedConnection, WaitState
from kvcore.http.server.fast_path import FastRequest
from kvcore.http.server.pipeline import Pipeline, request_bytes
from kvcore.http.server.reader import RequestReader
from kvcore.http.server.uvicorn_adapter import AsgiRequest
from kvcore.node.metrics.families import Limit

SLICE_BYTES: Final = 16 << 10
"""Longer input is parsed in slices of this size. A slice takes 3 ms at worst, if it has only chunks of one byte."""
_MAX_SLICES: Final = 16
_MAX_STEPS: Final = 100
"""After so many slices, or so many steps (chunks and TLS records), a connection lets the other connections go first."""
_STEPS_PER_REQUEST: Final = 20
_COSTLY_SLICE_BYTES: Final = 1 << 10
"""The size of the next slices after the input has exceeded `_MAX_STEPS`."""


class HttpProtocol(LimitedConnection):
    """One connection without TLS."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._pipeline = Pipeline()
        self.reader = RequestReader(self, self._pipeline)
        self._is_half_closed = False  # the node has ended its side of the connection
        self._has_eof = False  # the client has ended its side

    # --- receiving ----------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept a connection, or refuse it if there are too many."""
        is_admitted = self.manager.admit_connection(self.loop.time())
        super().connection_made(transport)
        if not is_admitted:
            self.refuse(problem_response(OverloadedError("there are too many connections: try again")), "connections")

    def data_received(self, data: bytes, is_slice: bool = False) -> None:
        """Read requests. If they do not fit into the memory budget, give up those that have not started."""
        if self.reader.is_stopped:
            return
        if len(data) > SLICE_BYTES and not is_slice:
            self._receive_in_slices(data)
            return

        self.reader.feed(data)
        self._count_input()

        if self.input_bytes > TINY_BYTES and not self.may_keep_input(self.input_bytes):
            # Drop the requests that wait behind the first. If there are none, refuse the request that is arriving.
            if len(self._pipeline) > 1:
                self.manager.memory.count_limit_hit()
                self._drop_requests(keep=1)
            elif self.reader.part:
                self.refuse(NO_MEMORY, "buffered-bytes")

    def _receive_in_slices(self, data: bytes, is_costly: bool = False) -> None:
        """Parse a limited part of the input now, and the rest in later iterations of the event loop.

        The cost of input depends on its form. One read from the socket has up to 256,000 bytes, which can be 42,000
        chunks, and uvloop makes up to 32 such reads in a row. So one client could hold the event loop for a second.
        """
        # A "step" measures parsing work, such as one chunk. Input with too many steps continues in smaller slices.
        start = slices = 0
        max_steps = self._count_steps() + _MAX_STEPS
        while start < len(data):
            slice_bytes = _COSTLY_SLICE_BYTES if is_costly else self._next_slice_bytes()
            stop = start + slice_bytes
            self.data_received(data[start:stop], is_slice=True)
            if self.reader.is_stopped or self.transport.is_closing():
                return

            start = stop
            slices += 1
            has_many_steps = self._count_steps() > max_steps
            if slices == _MAX_SLICES or has_many_steps:
                self._postpone(data[start:], has_many_steps)  # even if nothing is left: another read may follow at once
                return

    def _next_slice_bytes(self) -> int:
        return max(SLICE_BYTES, self.reader.declared_bytes)  # a body without chunks needs no parsing

    def _count_steps(self) -> int:
        """Return a measure of the parsing work, to compare with `_MAX_STEPS`."""
        return self.reader.chunk_count + _STEPS_PER_REQUEST * len(self._pipeline)

    def _postpone(self, data: bytes, is_costly: bool) -> None:
        """Keep input for the next iteration of the event loop, and read no further input until then."""
        if not self.may_keep_input(len(data)):
            self.refuse(NO_MEMORY, "buffered-bytes")
            return

        self.manager.memory.add(len(data))
        self.flow.hold_reading()
        self.loop.call_soon(self._receive_postponed, data, is_costly)

    def _receive_postponed(self, data: bytes, is_costly: bool) -> None:
        self.manager.memory.add(-len(data))
        self.flow.release_reading()
        if not self.transport.is_closing():
            self._receive_in_slices(data, is_costly)

    def _count_input(self) -> None:
        """Update the memory of the requests. A body that the application has taken counts in the request's claim."""
        input_bytes = self.reader.incomplete_bytes() if self.reader.part else 0
        for request in self._pipeline:
            if not request.disconnected:
                input_bytes += request_bytes(request)

        self.manager.memory.add(input_bytes - self.input_bytes)
        self.input_bytes = input_bytes

    # --- responding ---------------------------------------------------------------------------------------------------

    def serve_next(self) -> None:
        """Serve the first request, unless it is being served, or the client has not read the earlier responses."""
        pipeline = self._pipeline
        if not pipeline or pipeline.is_serving or self.flow.write_paused:
            return
        if self._is_half_closed or self.transport.is_closing():
            return

        request = pipeline[0]
        # The application reads a body while it arrives. The fast path takes a request only when it is complete.
        if type(request) is not FastRequest:
            pipeline.is_serving = True
            self.start_request(request)
        elif self.manager.fast_path is not None and not request.more_body:
            pipeline.is_serving = True
            self.manager.fast_path.add(request)

    def send_response(self, request: FastRequest, parts: tuple[bytes, ...]) -> None:
        """Write the whole response to the first request, which the fast path has served."""
        if request.disconnected or self.transport.is_closing():
            self._forget_orphan()
            return

        # A tiny response is not counted in the memory budget now. If it stays unread, `check` counts it.
        if len(parts) > 1 or len(parts[0]) > TINY_BYTES:
            self.write_counted(*parts)
        else:
            self.transport.write(parts[0])

        if not request.keep_alive:
            self.close()
        self.on_response_complete()

    def on_response_complete(self) -> None:
        """Remove the first request, and continue with the next one."""
        pipeline = self._pipeline
        pipeline.popleft()
        pipeline.is_serving = False
        self.is_new = False
        if self._is_half_closed:
            return

        if not pipeline:
            self.reader.forget_request()
        self._count_input()

        if self.flow.read_paused:
            self.flow.resume_reading()
        if pipeline:
            self.serve_next()

    def refuse(self, response: Response, limit: Limit | None = None) -> None:
        """Respond to the arriving request with a problem, and close.

        If earlier requests still wait for their responses, the problem cannot be sent before those. The connection then
        closes after the last of them, and the client sends the remaining requests again.
        """
        reader = self.reader
        if reader.is_stopped:
            return
        if limit is not None:
            self.manager.metrics.count_limit_hit(limit)

        # A request exists only once its head is complete. If a body is arriving and the reader has no request, that
        # request has had its whole response already.
        refused = reader.request if reader.part == "body" else None
        has_response = reader.part == "body" and (refused is None or refused.response_started)
        # A DELETE does not wait for its body. It may have been applied, so it must not get a refusal.
        is_deleting = isinstance(refused, AsgiRequest) and refused.scope["method"] == "DELETE"

        reader.stop()
        earlier_count = sum(request is not refused for request in self._pipeline)
        if earlier_count:
            self._drop_requests(keep=earlier_count)
            return

        if not (has_response or is_deleting):
            date = b"date: %s\r\n" % http_date(int(time.time()))
            self.transport.write(b"".join(response.encode(date, keep_alive=False)))

        self.close()
        if limit == "connections":
            self.transport.close()  # the node needs the socket now, so it cannot wait for the client to close

    # --- timeouts -----------------------------------------------------------------------------------------------------

    def check(self, now: float) -> None:
        """End the connection if the client has kept the node waiting for too long."""
        if self._has_eof and self._pipeline.is_watching():  # the client left before its stream began
            self.transport.close()

        self.reader.move_upload_to_asgi()
        self._count_input()
        super().check(now)

    def wait_state(self) -> WaitState | None:
        """Return what the node waits for from the client, or None if the node is working on a request."""
        if self.transport.get_write_buffer_size():
            return "response"
        if self._is_half_closed:
            return "close"
        if self.reader.part == "body" and len(self._pipeline) < 2:  # no earlier request is being served
            return None if self.flow.read_paused else "body"
        if self._pipeline:
            return None
        return "head" if self.reader.part else "request"

    # --- closing ------------------------------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        """Return True if nothing more can be written."""
        return self._is_half_closed or self.transport.is_closing()

    def close(self) -> None:
        """Close the connection when the client has read its last response.

        If the node closed its socket while the client is still sending, the kernel would reset the connection, and the
        response could be lost (RFC 9112, section 9.6). So the node ends only its own side, and ignores further input.
        The socket is closed when the client ends its side too, or by the timeout in `check`.
        """
        if self.is_closing():
            return

        self._is_half_closed = True
        self._disconnect_requests()
        self.waiting_since = self.loop.time()

        self.flow.resume_reading()  # to notice when the client ends its side
        self.transport.write_eof()
        if self._has_eof:
            self.transport.close()

    def shutdown(self) -> None:
        """Close after the responses to the requests that have arrived. uvicorn calls this when the server stops."""
        self.reader.move_upload_to_asgi()
        if self._pipeline.is_watching() and self.flow.write_paused:
            self.transport.abort()  # the watcher can resume on another node
        elif self._pipeline:
            self._pipeline[-1].keep_alive = False
        else:
            self.transport.close()

    def eof_received(self) -> bool:
        """Handle a client that has stopped sending. Return True to keep the connection open for its responses.

        Its writes are dropped as abandoned, because TCP does not show whether the client has given up.
        """
        self._has_eof = True
        self.requester.is_gone = True

        complete_requests = [request for request in self._pipeline if not request.more_body]
        # With no response to send, let the transport close. Otherwise close after the last complete request.
        if self._is_half_closed or not complete_requests:
            return False
        if self._pipeline.is_watching():
            return False  # free the place of this watcher now, and not only when the next event cannot be sent

        complete_requests[-1].keep_alive = False
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Free all that the connection holds. A request that is being served goes on without its client."""
        # Look at the request first, because the base class marks it as disconnected and stops counting its memory.
        request = self._pipeline[0] if self._pipeline.is_serving else None
        is_running = request is not None and not (request.disconnected or request.response_started)
        super().connection_lost(exc)

        if request is not None and is_running and request_bytes(request) > TINY_BYTES:
            # Count the request until it ends. Otherwise clients could send long heads and leave, again and again.
            self.input_bytes = request_bytes(request)
            self.manager.memory.add(self.input_bytes)
        if isinstance(request, AsgiRequest) and request.task is not None:
            request.task.add_done_callback(self._forget_orphan)

    def _disconnect_requests(self) -> None:
        """Tell the request that is being served that its client is gone, and drop the others."""
        self._pipeline.disconnect()
        self._drop_requests(keep=1 if self._pipeline.is_serving else 0)

    def _forget_orphan(self, _: object = None) -> None:
        """Free a request that has ended without its client. The request and this object refer to each other."""
        self._pipeline.is_serving = False
        self._drop_requests(keep=0)

    def _drop_requests(self, *, keep: int) -> None:
        """Ignore further input, and drop all but the first `keep` requests. Close after their responses."""
        self.reader.stop()
        self._pipeline.truncate(keep)
        self._count_input()
