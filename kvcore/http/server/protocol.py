"""HTTP/1.1, with limits on what a client may send, how much is buffered for it, and how slow it may be."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Any, Final, Literal, NoReturn, cast
from urllib.parse import unquote

from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpRequestParser, parse_url

from kvcore.errors import OverloadedError
from kvcore.http.headers import http_date
from kvcore.http.middleware import DROP_PIPELINED, EVICT, LONG_LIVED, REQUESTER, SAMPLED
from kvcore.http.problems import problem, problem_response
from kvcore.http.requests import RAW_PREFIX
from kvcore.http.responses import Response
from kvcore.http.server.connections import UNCOUNTED_BYTES, ConnectionManager, LimitedConnection, WaitState
from kvcore.http.server.fast_path import FastRequest
from kvcore.http.server.uvicorn_adapter import AsgiRequest, UvicornProtocol
from kvcore.node.metrics.families import Limit
from kvcore.node.requester import Requester

__all__ = ("MAX_HEAD_BYTES", "HttpProtocol")

MAX_HEAD_BYTES: Final = 256 * 1024
"""Request line and headers: enough for a key of 64 KiB with every byte percent-encoded."""

_MAX_HEADERS: Final = 100
_MAX_LENGTH_DIGITS: Final = 20
_MAX_DECODED_CHARS: Final = 3072
"""The maximum length of a path that is decoded here. Only paths of keys are longer, and handlers decode those."""
_MAX_PIPELINED: Final = 100
_FEW_PIPELINED: Final = 4
"""The limit while room is short. Thousands of connections would take seconds to parse what is dropped anyway."""
# The memory of a parsed head is far more than its bytes on the wire.
_REQUEST_BYTES: Final = 3072
_HEADER_BYTES: Final = 192
_TARGET_COPIES: Final = 6
"""As it has arrived, as a path, and as a key with up to four bytes for each character."""
_HEAD_TOO_LARGE: Final = problem(
    "header-too-large", f"a request has at most {MAX_HEAD_BYTES} bytes of headers, and {_MAX_HEADERS} headers"
)


class HttpProtocol(LimitedConnection, UvicornProtocol):
    """One connection.

    It parses requests, passes them to the fast path or the application, responds in order, and lets the client read the
    last response before the connection closes. The parser calls the methods from `on_message_begin` to
    `on_message_complete`.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # Keep it below 30 attributes: CPython finds them more slowly in a larger object.
        super().__init__(*args, **kwargs)
        self.manager = cast("ConnectionManager", self.server_state)
        self.parser = self._create_parser()
        self.url = b""
        self.headers: list[tuple[bytes, bytes]] = []
        self.last_request: FastRequest | AsgiRequest | None = None  # None once its response is sent
        self._pending: deque[FastRequest | AsgiRequest] = deque()
        self._is_serving = False  # the first of them
        self._parse_state: Literal["", "head", "body"] = ""
        self._header_count = self._header_bytes = 0  # of a head, or after a chunked body
        self._unparsed_bytes = 0  # at least as many bytes as have arrived of a head or trailer that is not complete
        self._ignores_input = self._is_half_closed = self._has_eof = False
        self.requester = Requester()
        self.is_new = True
        self.received_bytes = self.unread_bytes = 0
        self.responses = None
        self.waiting_since = self.loop.time()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept a connection, or refuse it if there are too many."""
        has_capacity = self.manager.reserve_connection(self.waiting_since)
        super().connection_made(transport)
        if (connection := transport.get_extra_info("socket")) is not None:
            self.requester.fileno = connection.fileno()
        self.transport.set_write_buffer_limits(UNCOUNTED_BYTES, 0)
        self.manager.mark_active(self)
        if not has_capacity:
            self.refuse(problem_response(OverloadedError("there are too many connections: try again")), "connections")

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell every request that its client is gone."""
        super().connection_lost(exc)
        self.manager.remove(self)
        request = self._pending[0] if self._is_serving else None
        is_running = request is not None and not (request.disconnected or request.response_started)
        self._release()
        if request is not None and is_running and _size_of(request) > UNCOUNTED_BYTES:
            # It goes on without its client, so it counts until it ends.
            self.received_bytes = _size_of(request)
            self.manager.memory.input_bytes += self.received_bytes
        if isinstance(request, AsgiRequest) and request.task is not None:
            request.task.add_done_callback(self._forget_request)

    def _forget_request(self, _: object = None) -> None:
        """Free a request that has ended without its client. It refers to this object, which refers to it."""
        self._stop_reading(keep=0)
        self._is_serving = False
        self._count_input()

    # --- reading requests ---------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Read what has arrived."""
        if not self._ignores_input:
            self._parse(data)
            self._enforce_buffer_limits(len(data))

    def _create_parser(self) -> HttpRequestParser:
        parser = HttpRequestParser(self)
        parser.set_dangerous_leniencies(lenient_data_after_close=True)  # ignores what follows the last request
        return parser

    def _parse(self, data: bytes) -> None:
        while data:
            try:
                self.parser.feed_data(data)
            except HttpParserUpgrade as upgrade:
                # The parser stops after a head that offers another protocol, as that of `curl --http2` does.
                # A server may ignore the offer (RFC 9110, section 7.8): another parser reads the same head without it.
                data = self._head_without_upgrade() + data[upgrade.args[0] :]
                self.parser = self._create_parser()
            except HttpParserError as error:
                self.refuse(problem("malformed-http", _describe_parse_error(data, error)))
                return
            else:
                return

    def _head_without_upgrade(self) -> bytes:
        lines = [b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())]
        lines += [b"%s: %s" % header for header in self.headers if header[0] != b"upgrade"]
        return b"\r\n".join((*lines, b"", b""))

    def _fail(self, response: Response, limit: Limit | None = None) -> NoReturn:
        """Refuse the request and stop the parser, which turns every exception into an HttpParserError."""
        self.refuse(response, limit)
        raise ValueError

    def on_message_begin(self) -> None:
        """Begin to read a request."""
        self.url, self.headers = b"", []
        self._parse_state = "head"
        self._header_count = self._header_bytes = self._unparsed_bytes = 0
        self.waiting_since = self.loop.time()
        self.manager.mark_active(self)

    def on_url(self, url: bytes) -> None:
        """Read a part of the request target."""
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Read a header. Trailers are counted and ignored."""
        self._header_count += 1
        self._header_bytes += len(name) + len(value) + 4  # colon, space and line end
        if self._header_count > _MAX_HEADERS or len(self.url) + self._header_bytes > MAX_HEAD_BYTES:
            self._fail(_HEAD_TOO_LARGE, "head-size")
        if self._parse_state == "head":
            self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        """Serve a request, or let it wait for those before it."""
        parser, fast_path = self.parser, self.manager.fast_path
        method = parser.get_method()
        if method == b"CONNECT":
            self._fail(problem("malformed-http", "this is not a proxy: it does not support CONNECT"))
        if parser.should_upgrade():
            return  # `_parse` repeats the head
        if len(self._pending) >= _FEW_PIPELINED:
            self._check_pipelined()
        keep_alive = parser.should_keep_alive() and not self.manager.is_draining
        fast_request = None
        if fast_path is not None and parser.get_http_version() == "1.1":
            fast_request = fast_path.match_request(self, method, self.url, self.headers, keep_alive)
        head_bytes = (
            _REQUEST_BYTES + _TARGET_COPIES * len(self.url) + self._header_bytes + _HEADER_BYTES * self._header_count
        )
        if head_bytes > UNCOUNTED_BYTES:
            self._check_room(head_bytes)
        if fast_request is None:
            self._begin_asgi(keep_alive, head_bytes)
        elif fast_request.is_sampled:  # spans need a task for each request
            self._begin_asgi(keep_alive, head_bytes, is_sampled=True)
        else:
            fast_request.head_bytes = head_bytes
            self.last_request = fast_request
            self._pending.append(fast_request)
        self._parse_state = "body"
        self._header_count = self._header_bytes = 0
        self.waiting_since = self.loop.time()

    def _check_pipelined(self) -> None:
        """Stop the parser if too many requests wait. The connection ends after their responses."""
        memory = self.manager.memory
        if len(self._pending) >= _MAX_PIPELINED or memory.input_bytes > memory.max_input_bytes * 3 // 4:
            self._fail(problem("malformed-http", "too many requests wait on this connection"), "pipelined-requests")

    def _begin_asgi(self, keep_alive: bool, head_bytes: int, *, is_sampled: bool | None = None) -> AsgiRequest:
        """Turn the head into a request for the application. `is_sampled`: see `FastRequest`."""
        self._check_headers()
        version = self.parser.get_http_version()
        scope = self.build_scope(self.parser.get_method().decode(), version, self.headers)
        scope["path"], scope["raw_path"], scope["query_string"] = _split_target(self.url)
        scope[EVICT] = self.evict_for_memory
        scope[DROP_PIPELINED], scope[REQUESTER] = self.drop_pipelined, self.requester
        if is_sampled is not None:
            scope[SAMPLED] = is_sampled
        expects_continue = version == "1.1" and any(  # RFC 9110, section 10.1.1
            name == b"expect" and value.rstrip().lower() == b"100-continue" for name, value in self.headers
        )
        # A client that expects 100 may send its body after another response, or not: the next request cannot be found.
        keep_alive = keep_alive and version != "1.0" and not expects_continue
        request = self.last_request = AsgiRequest(self, scope, keep_alive=keep_alive, expects_continue=expects_continue)
        request.head_bytes = head_bytes
        self._pending.append(request)
        self._serve_next()
        return request

    def _move_upload_to_asgi(self) -> None:
        """Move a request with an incomplete body from the fast path to the application, which can refuse it at once."""
        request = self.last_request
        if type(request) is FastRequest and self._parse_state == "body":
            self._pending.pop()
            self._begin_asgi(request.keep_alive, request.head_bytes, is_sampled=request.is_sampled).feed_body(
                request.body
            )

    def _check_headers(self) -> None:
        """Refuse a request if a proxy could see the end of its body elsewhere."""
        is_http_11 = self.parser.get_http_version() == "1.1"
        for name, value in self.headers:
            if name == b"content-length" and len(value) > _MAX_LENGTH_DIGITS:
                self._fail(problem("malformed-http", "Content-Length has too many digits"))
            if name == b"transfer-encoding" and not (is_http_11 and value.lower() == b"chunked"):
                detail = "a body needs Content-Length or, in HTTP/1.1, Transfer-Encoding: chunked"
                self._fail(problem("malformed-http", detail))

    def on_body(self, body: bytes) -> None:
        """Read a part of a body, and ignore it if the response was already sent."""
        self._unparsed_bytes = 0
        self.record_progress(len(body))
        if type(self.last_request) is FastRequest:
            self.last_request.body += body
            if 2 * len(self.last_request.body) > UNCOUNTED_BYTES:
                self._check_room(_size_of(self.last_request))
        elif self.last_request is not None:
            self.last_request.feed_body(body)

    def on_message_complete(self) -> None:
        """Note that a request is complete."""
        if self.parser.should_upgrade():
            return
        self._parse_state = ""
        if type(self.last_request) is FastRequest:
            self.last_request.more_body = False
            self._serve_next()
        elif self.last_request is not None:
            self.last_request.end_body()

    # --- responding in order ------------------------------------------------------------------------------------------

    def _serve_next(self) -> None:
        """Serve the oldest request, unless one is being served, or the client does not read its responses."""
        if not self._pending or self._is_serving or self.flow.write_paused or self.is_closing():
            return
        request = self._pending[0]
        if type(request) is not FastRequest:
            self._is_serving = True
            self.start_request(request)
        elif self.manager.fast_path is not None and not request.more_body:
            self._is_serving = True
            self.manager.fast_path.add(request)

    def send_response(self, request: FastRequest, parts: tuple[bytes, ...]) -> None:
        """Write the whole response to the oldest request, and continue with the next one."""
        if not (request.disconnected or self.transport.is_closing()):
            if len(parts) > 1 or len(parts[0]) > UNCOUNTED_BYTES:
                self.write_counted(*parts)
            else:
                self.transport.write(parts[0])
            if not request.keep_alive:
                self.close()
            self.on_response_complete()
        else:
            self._forget_request()

    def on_response_complete(self) -> None:
        """Continue with the next request."""
        self._pending.popleft()
        self._is_serving = self.is_new = False
        if self._is_half_closed:
            return
        if not self._pending:
            self.last_request = None
            if self._parse_state != "head":  # an idle connection keeps no head, which may be large
                self.url, self.headers = b"", []
        self._count_input()
        if self.flow.read_paused:
            self.flow.resume_reading()
        if self._pending:
            self._serve_next()

    def pause_writing(self) -> None:
        """Note that the client does not read its responses as fast as it gets them."""
        super().pause_writing()
        self.waiting_since = self.loop.time()
        self.set_unread(self.transport.get_write_buffer_size())
        self.manager.make_room(self, self.waiting_since)

    def resume_writing(self) -> None:
        """Go on: the client has read everything."""
        super().resume_writing()
        self.set_unread(0)
        self._serve_next()

    def is_closing(self) -> bool:
        """Return True if nothing more can be written."""
        return self._is_half_closed or self.transport.is_closing()

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the connection when the client has read its last response.

        If the node closed its socket while the client still sends, the connection would be reset, and the response
        could be lost (RFC 9112, section 9.6). So it ends its own side only, and ignores what arrives. `check` does the
        rest.
        """
        if not self.is_closing():
            self._is_half_closed = True
            self._disconnect_requests()
            self.waiting_since = self.loop.time()
            self.flow.resume_reading()
            self.transport.write_eof()
            if self._has_eof:
                self.transport.close()

    def abort(self) -> None:
        """Close the connection at once, and drop all that it holds."""
        self._release()
        self.transport.abort()

    def _release(self) -> None:
        self.requester.is_gone = True
        self._disconnect_requests()
        self.unread_bytes = 0
        if self.responses is not None:
            self.responses.close()

    def _disconnect_requests(self) -> None:
        """Tell the current request that its client is gone, and drop the others."""
        for request in self._pending:
            if type(request) is FastRequest:
                request.disconnected = True
            else:
                request.disconnect()
        self._stop_reading(keep=int(self._is_serving))
        self._count_input()

    def _stop_reading(self, *, keep: int) -> None:
        """Ignore further input, and free all requests but the first ones."""
        self._ignores_input, self._parse_state = True, ""
        # The parser has a part of a head. It also refers to this object: free both without a garbage collection.
        self.parser = cast("HttpRequestParser", None)
        self.url, self.headers, self.last_request = b"", [], None
        while len(self._pending) > keep:
            self._pending.pop()

    def has_pipelined(self) -> bool:
        """Return True if requests wait behind the one that is being served."""
        return len(self._pending) + (self._parse_state == "head") > 1

    def drop_pipelined(self) -> None:
        """Drop these requests, and close after the current response. The client sends them again."""
        if self.has_pipelined():
            self._stop_reading(keep=1)
            self._pending[0].keep_alive = False
            self._count_input()

    def eof_received(self) -> bool:
        """Return True to keep the connection until a client that has stopped sending has its responses.

        Its writes are dropped, because a client that has given up looks the same.
        """
        self._has_eof = self.requester.is_gone = True
        complete_requests = [request for request in self._pending if not request.more_body]
        if self._is_half_closed or not complete_requests:
            return False
        if self._is_watching():
            return False  # a watcher has left: release its capacity now, not when a write fails
        complete_requests[-1].keep_alive = False
        return True

    def _is_watching(self) -> bool:
        """Return True if the current response waits for events."""
        request = self._pending[0] if self._pending else None
        return isinstance(request, AsgiRequest) and bool(request.scope.get(LONG_LIVED))

    def shutdown(self) -> None:
        """Close after the responses to the requests that are here. uvicorn calls this when the server stops."""
        self._move_upload_to_asgi()
        if self._is_watching() and self.flow.write_paused:
            self.transport.abort()  # it can resume on another node
        elif self._pending:
            self._pending[-1].keep_alive = False
        else:
            self.transport.close()

    def refuse(self, response: Response, limit: Limit | None = None) -> None:
        """Respond to the incoming request with a problem, and close.

        If earlier requests wait for their responses, close after those instead.
        """
        if self._ignores_input:
            return
        self._ignores_input = True
        if limit is not None:
            self.manager.metrics.count_limit_hit(limit)
        refused_request = self.last_request if self._parse_state == "body" else None
        has_response = self._parse_state == "body" and (refused_request is None or refused_request.response_started)
        # A DELETE does not wait for its body. It may have been applied, so it must not get a refusal.
        is_deleting = isinstance(refused_request, AsgiRequest) and refused_request.scope["method"] == "DELETE"
        self._parse_state = ""
        earlier_requests = [request for request in self._pending if request is not refused_request]
        if earlier_requests:
            earlier_requests[-1].keep_alive = False
            self._stop_reading(keep=len(earlier_requests))
            self._count_input()
            return
        if not (has_response or is_deleting):
            date = b"date: %s\r\n" % http_date(int(time.time()))
            self.transport.write(b"".join(response.encode(date, keep_alive=False)))
        self.close()
        if limit == "connections":
            self.transport.close()  # at the connection limit, the node cannot wait for the client

    # --- limits -------------------------------------------------------------------------------------------------------

    def check(self, now: float) -> None:
        """End the connection if the client has kept the node waiting for too long."""
        if self._has_eof and self._is_watching():  # the client left before its stream began
            self.transport.close()
        self._move_upload_to_asgi()
        self._count_input()
        super().check(now)

    def is_evictable(self, now: float) -> bool:
        """Include a watcher with a large head, because its bytes count for as long as it watches."""
        return super().is_evictable(now) or (self.received_bytes > UNCOUNTED_BYTES and self._is_watching())

    def _enforce_buffer_limits(self, size: int) -> None:
        """Refuse an endless request head, and data that exceeds the buffer limit."""
        self._unparsed_bytes += size
        if self._unparsed_bytes > 2 * MAX_HEAD_BYTES:
            self.refuse(_HEAD_TOO_LARGE, "head-size")
        self._count_input()
        memory = self.manager.memory
        if memory.input_bytes > memory.max_input_bytes:
            self._refuse_without_room(self.received_bytes)

    def _check_room(self, size_bytes: int) -> None:
        """Stop the parser if there is no room for a request. Once it is complete, it can no longer be refused."""
        memory = self.manager.memory
        if memory.input_bytes > memory.max_input_bytes:
            self._refuse_without_room(size_bytes)
            if self._ignores_input:
                raise ValueError

    def _refuse_without_room(self, size_bytes: int) -> None:
        if not self.manager.make_room(self, self.loop.time()) and size_bytes > UNCOUNTED_BYTES:
            error = OverloadedError("too many bytes are being received: try again")
            self.refuse(problem_response(error), "buffered-bytes")

    def _count_input(self) -> None:
        """Count the memory of the requests. A body that the application has taken counts in its reservation."""
        received_bytes = 0
        for request in self._pending:
            if not request.disconnected:
                received_bytes += _size_of(request)
        if self._parse_state == "head":
            received_bytes += self._unparsed_bytes + _HEADER_BYTES * self._header_count
        elif self._parse_state and self._unparsed_bytes > UNCOUNTED_BYTES:  # it may be a part of a trailer
            received_bytes += max(0, self._unparsed_bytes - len(self.last_request.body if self.last_request else b""))
        self.manager.memory.input_bytes += received_bytes - self.received_bytes
        self.received_bytes = received_bytes

    def wait_state(self) -> WaitState | None:
        """Return what the client keeps the node waiting for. None: the node works on a request."""
        if self.transport.get_write_buffer_size():
            return "response"
        if self._is_half_closed:
            return "close"
        if self._parse_state == "body" and len(self._pending) < 2:
            return None if self.flow.read_paused else "body"
        if self._pending:
            return None
        return "head" if self._parse_state else "request"


def _size_of(request: FastRequest | AsgiRequest) -> int:
    """Return the memory of a request. The fast path copies the value from the body."""
    return request.head_bytes + len(request.body) * (2 if type(request) is FastRequest else 1)


def _split_target(target: bytes) -> tuple[str, bytes, bytes]:
    """Return the decoded path, the raw path and the query. An exception makes the parser refuse the request."""
    if target.startswith(b"/"):  # `parse_url` takes at most 65,535 bytes
        raw_path, _, query = target.partition(b"?")
    else:
        url = parse_url(target)
        if not url.path:
            raise ValueError("the target has no path")
        raw_path, query = url.path, url.query or b""
    path = raw_path.decode("ascii")
    if len(path) <= _MAX_DECODED_CHARS and not path.startswith(RAW_PREFIX):
        path = unquote(path)
    return path, raw_path, query


def _describe_parse_error(data: bytes, error: HttpParserError) -> str:
    """Return what is wrong with a request, as far as the parser and the last bytes tell."""
    if data.startswith(b"PRI * HTTP/2"):
        return "this is HTTP/2, and the node takes HTTP/1.1: choose that in the client, or put a proxy in front"
    if data.startswith(b"\x16\x03"):
        return "this is TLS, and this port takes plain HTTP: begin the address with http://"
    if not data.partition(b"\r\n")[0].isascii():
        return "the address has letters that are not ASCII: percent-encode them (curl: --get --data-urlencode key=…)"
    if str(error).startswith("Expected HTTP/"):
        return "the address has a space: write %20"
    if isinstance(error, HttpParserCallbackError):
        return "the address has no valid host, port or path"
    return f"the request is not valid HTTP/1.1: {error}"
