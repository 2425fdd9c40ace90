"""HTTP/1.1: uvicorn's protocol, with limits on what a client may send, how much it may hold, and how slow it may be."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Any, Final, Literal, NoReturn, cast
from urllib.parse import unquote

import uvicorn
from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpRequestParser
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState

from kvcore.errors import OverloadedError
from kvcore.http.answers import Answer
from kvcore.http.bulk import PlainRequest
from kvcore.http.middleware import SEND_WHOLE, WAITS
from kvcore.http.problems import problem, problem_of
from kvcore.http.reading.headers import http_date
from kvcore.http.reading.requests import RAW_PREFIX
from kvcore.http.server.connections import Awaited, Connection, Connections
from kvcore.node.metrics import Limit

__all__ = ("MAX_HEAD_BYTES", "HttpProtocol")

MAX_HEAD_BYTES: Final = 256 * 1024
"""Request line and header fields: enough for a key of 64 KiB with every byte percent-encoded."""

_MAX_FIELDS: Final = 100
_MAX_LENGTH_DIGITS: Final = 20
_MAX_DECODED_CHARS: Final = 3072
"""Of a path. Only paths of keys are longer, and handlers decode those."""
_MAX_PIPELINED: Final = 100
_WATCHER_BYTES: Final = 16 << 10
_LARGE_HEAD: Final = problem(
    "header-too-large", f"a request has at most {MAX_HEAD_BYTES} bytes of header fields, and {_MAX_FIELDS} fields"
)


class HttpProtocol(Connection, HttpToolsProtocol):
    """One connection.

    uvicorn's class parses requests and speaks ASGI with the application. This one adds limits, passes plain requests to
    the bulk path, answers requests in order, and lets the client read the last answer before the connection closes.
    """

    # CPython finds attributes more slowly if an object has over 30 in its dictionary, and uvicorn's nearly fill that.
    __slots__ = (
        *("_answer_head", "_arriving", "_field_bytes", "_fields", "_has_eof", "_ignores_input", "_is_ending"),
        *("_is_serving", "_unanswered", "_unparsed", "is_new", "received", "shared", "since", "unread"),
    )

    cycle: Any  # the last request, or None if it is answered
    scope: Any

    def __init__(
        self,
        config: uvicorn.Config,
        server_state: ServerState,
        app_state: dict[str, Any],
        _loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        super().__init__(config, server_state, app_state, _loop)
        self.shared = cast("Connections", server_state)
        self._unanswered: deque[Any] = deque()  # each a RequestResponseCycle or a PlainRequest
        self._is_serving = False  # the first of them
        self._arriving: Literal["", "head", "body"] = ""
        self._fields = self._field_bytes = 0  # of a head, or after a chunked body
        self._unparsed = 0  # at least as many bytes as have arrived of a head or field that is not complete
        self._answer_head: bytes | None = None
        self._ignores_input = self._is_ending = self._has_eof = False
        self.is_new = True
        self.received = self.unread = 0
        self.since = self.loop.time()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as in uvicorn
        """Accept a connection, or refuse it if there are too many."""
        has_place = self.shared.make_place(self.since)
        super().connection_made(transport)
        self.shared.note(self)
        if not has_place:
            self.refuse(problem_of(OverloadedError("there are too many connections: try again")), "connections")

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell every request that its client is gone. uvicorn tells only the last one."""
        self.cycle = None
        super().connection_lost(exc)
        self.shared.forget(self)
        self._disconnect_requests()
        self.hold(0, 0)

    # --- reading requests ---------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        """Read what has arrived."""
        if not self._ignores_input:
            self._parse(data)
            self._limit_received(len(data))

    def _parse(self, data: bytes) -> None:
        while data:
            try:
                self.parser.feed_data(data)
            except HttpParserUpgrade as stopped:
                # The parser stops after a head that offers another protocol, as Java's HttpClient and `curl --http2` do.
                # A server may ignore the offer (RFC 9110, section 7.8): another parser reads the same head without it.
                data = self._head_without_offer() + data[stopped.args[0] :]
                self.parser = HttpRequestParser(self)
            except HttpParserError as error:
                self.refuse(problem("malformed-http", _explained(data, error)))
                return
            else:
                return

    def _head_without_offer(self) -> bytes:
        lines = [b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())]
        lines += [b"%s: %s" % field for field in self.headers if field[0] != b"upgrade"]
        return b"\r\n".join((*lines, b"", b""))

    def _fail(self, answer: Answer, limit: Limit | None = None) -> NoReturn:
        """Refuse the request and stop the parser, which turns every exception into an HttpParserError."""
        self.refuse(answer, limit)
        raise ValueError

    def on_message_begin(self) -> None:
        """Begin to read a request."""
        self.url, self.headers = b"", []
        self._arriving = "head"
        self._fields = self._field_bytes = self._unparsed = 0
        self.since = self.loop.time()
        self.shared.note(self)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Read a header field. Fields after a chunked body are counted and ignored."""
        self._fields += 1
        self._field_bytes += len(name) + len(value) + 4  # colon, space and line end
        if self._fields > _MAX_FIELDS or len(self.url) + self._field_bytes > MAX_HEAD_BYTES:
            self._fail(_LARGE_HEAD, "head-size")
        if self._arriving == "head":
            self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        """Serve a request, or let it wait for those before it."""
        parser, bulk = self.parser, self.shared.bulk
        method = parser.get_method()
        if method == b"CONNECT":
            self._fail(problem("malformed-http", "this is not a proxy: it does not support CONNECT"))
        if parser.should_upgrade():
            return  # `_parse` repeats the head
        if len(self._unanswered) >= _MAX_PIPELINED:
            detail = f"more than {_MAX_PIPELINED} requests wait on this connection"
            self._fail(problem("malformed-http", detail), "pipelined-requests")
        plain = None
        if bulk is not None and parser.get_http_version() == "1.1":
            plain = bulk.recognise(self, method, self.url, self.headers, parser.should_keep_alive())
        if plain is None:
            self._begin_asgi()
        else:
            self.cycle = plain
            self._unanswered.append(plain)
        self._arriving = "body"
        self._fields = self._field_bytes = 0
        self.since = self.loop.time()
        if self.shared.is_draining:
            self.cycle.keep_alive = False

    def _begin_asgi(self) -> None:
        """Give the head to uvicorn, which makes a request for the application."""
        target, headers = self.url, self.headers
        super().on_message_begin()
        self.url = target
        for name, value in headers:
            super().on_header(name, value)
        self._check_fields()
        self.cycle = None  # so that uvicorn leaves the order to `_serve_next`
        if target.startswith(b"/"):
            self.url = b"/"  # uvicorn cannot split a target of more than 65,535 bytes
            super().on_headers_complete()
            self._split_target(target)
        else:
            super().on_headers_complete()
        self.cycle.transport = self  # see `write`
        self.scope[SEND_WHOLE] = self._send_whole
        if self.expect_100_continue:
            # A client that expects 100 may send its body after another answer, or not: the next request cannot be found.
            self.cycle.keep_alive = False

    def _hand_over_upload(self) -> None:
        """Give a plain request whose body is incomplete to the application, which can count or refuse it at once."""
        if type(self.cycle) is PlainRequest and self._arriving == "body":
            plain = self._unanswered.pop()
            self._begin_asgi()
            self.cycle.keep_alive = plain.keep_alive
            super().on_body(plain.body)

    def _check_fields(self) -> None:
        """Refuse a request if a proxy could see the end of its body elsewhere. Ignore `Expect` before HTTP/1.1."""
        is_current = self.parser.get_http_version() == "1.1"
        for name, value in self.headers:
            if name == b"content-length" and len(value) > _MAX_LENGTH_DIGITS:
                self._fail(problem("malformed-http", "Content-Length has too many digits"))
            if name == b"transfer-encoding" and not (is_current and value.lower() == b"chunked"):
                detail = "a body needs Content-Length or, in HTTP/1.1, Transfer-Encoding: chunked"
                self._fail(problem("malformed-http", detail))
        self.expect_100_continue &= is_current  # RFC 9110, section 10.1.1

    def _split_target(self, target: bytes) -> None:
        raw_path, _, self.scope["query_string"] = target.partition(b"?")
        path = raw_path.decode("ascii")
        if len(path) <= _MAX_DECODED_CHARS and not path.startswith(RAW_PREFIX):
            path = unquote(path)
        self.scope["path"], self.scope["raw_path"] = path, raw_path

    def on_body(self, body: bytes) -> None:
        """Read a part of a body, and ignore it if the request is answered."""
        self._unparsed = 0
        self.progressed(len(body))
        if type(self.cycle) is PlainRequest:
            self.cycle.body += body
        elif self.cycle is not None:
            super().on_body(body)

    def on_message_complete(self) -> None:
        """Note that a request is complete."""
        if self.parser.should_upgrade():
            return
        self._arriving = ""
        if type(self.cycle) is PlainRequest:
            self.cycle.more_body = False
            self._serve_next()
        elif self.cycle is not None:
            super().on_message_complete()

    # --- answering them in order --------------------------------------------------------------------------------------

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self._unanswered.append(cycle)
        self._serve_next()

    def _serve_next(self) -> None:
        """Serve the oldest request, unless one is being served, or the client does not read its answers."""
        if not self._unanswered or self._is_serving or self.flow.write_paused or self.is_closing():
            return
        request = self._unanswered[0]
        if type(request) is not PlainRequest:
            self._is_serving = True
            super()._start_asgi_task(request, self.app)
        elif self.shared.bulk is not None and not request.more_body:
            self._is_serving = True
            self.shared.bulk.add(request)

    def _send_whole(self, answer: Answer, fields: bytes) -> None:
        """Write the answer of a handler, with more fields. Through ASGI, it would be taken apart and joined again."""
        request = self._unanswered[0]
        request.response_started = request.response_complete = True
        request.keep_alive &= not answer.closes
        data = answer.encoded(fields, request.keep_alive)
        self.send_answer(request, data.removesuffix(answer.body) if request.scope["method"] == "HEAD" else data)

    def send_answer(self, request: PlainRequest | RequestResponseCycle, data: bytes) -> None:
        """Write the whole answer to the oldest request, and go on with the next one."""
        if not (request.disconnected or self.transport.is_closing()):
            self.transport.write(data)
            if not request.keep_alive:
                self.close()
            self.on_response_complete()

    def on_response_complete(self) -> None:
        """Go on with the next request. uvicorn calls this."""
        self._unanswered.popleft()
        self._is_serving = self.is_new = False
        self._answer_head = None
        if self._is_ending:
            return
        if not self._unanswered:
            self.hold(self._begun_bytes, self.unread)
            self.cycle = None
            if not self._arriving:  # an idle connection keeps no head, which may be large
                self.url, self.headers, self.scope = b"", [], None
        if self.flow.read_paused:
            self.flow.resume_reading()
        if self._unanswered:
            self._serve_next()

    def pause_writing(self) -> None:
        """Note that the client does not read its answers as fast as it gets them."""
        super().pause_writing()
        self.since = self.loop.time()
        self.hold(self.received, self.transport.get_write_buffer_size())
        self.shared.make_room(self, self.since)

    def resume_writing(self) -> None:
        """Go on: the client has read nearly everything."""
        super().resume_writing()
        self.hold(self.received, 0)
        self._serve_next()

    # An answer takes this connection for its transport: `write`, `is_closing`, `close`.

    def write(self, data: bytes) -> None:
        """Write a part of an answer. The head waits for the body.

        Both go out together. So a node that is killed leaves no half answer, and a proxy can ask another node.
        """
        request = self._unanswered[0]
        has_body = request.response_started and request.scope["method"] != "HEAD"  # not started: this is "100 Continue"
        if request.chunked_encoding and request.scope["http_version"] == "1.0":
            data = _unchunked(data)
        if not has_body:
            self.transport.write(data)
        elif self._answer_head is None:
            self._answer_head = data
        else:
            self.transport.writelines((self._answer_head, data))
            self._answer_head = b""

    def is_closing(self) -> bool:
        """Return True if nothing more can be written."""
        return self._is_ending or self.transport.is_closing()

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the connection when the client has read its last answer.

        If the node closed its socket while the client still sends, the connection would be reset, and the answer could be
        lost (RFC 9112, section 9.6). So it ends its own side only, and ignores what arrives. `check` does the rest.
        """
        if not self.is_closing():
            self._ignores_input = self._is_ending = True
            self._disconnect_requests()
            self.hold(0, self.unread)
            self.since = self.loop.time()
            self.flow.resume_reading()
            self.transport.write_eof()
            if self._has_eof:
                self.transport.close()

    def _disconnect_requests(self) -> None:
        for request in self._unanswered:
            request.disconnected = True
            if type(request) is not PlainRequest:
                request.message_event.set()

    def eof_received(self) -> bool:  # type: ignore[override]  # uvicorn's always closes
        """Return True to keep the connection until a client that sends nothing more, such as `nc -N`, has its answers."""
        self._has_eof = True
        complete = [request for request in self._unanswered if not request.more_body]
        if self._is_ending or not complete:
            return False
        if self._is_watching():
            return False  # a watcher has left: free its place now, not when a write fails
        complete[-1].keep_alive = False
        return True

    def _is_watching(self) -> bool:
        """Return True if the current answer waits for events."""
        request = self._unanswered[0] if self._unanswered else None
        return isinstance(request, RequestResponseCycle) and bool(request.scope.get(WAITS))

    def shutdown(self) -> None:
        """Close after the answers to the requests that are here. uvicorn calls this when the server stops."""
        self._hand_over_upload()
        if self._is_watching() and self.flow.write_paused:
            self.transport.abort()  # it can resume on another node
        elif self._unanswered:
            self._unanswered[-1].keep_alive = False
        else:
            self.transport.close()

    def refuse(self, answer: Answer, limit: Limit | None = None) -> None:
        """Answer what is arriving with a problem, and close.

        If earlier requests wait for their answers, close after those instead.
        """
        if self._ignores_input:
            return
        self._ignores_input = True
        if limit is not None:
            self.shared.metrics.limited(limit)
        refused = self.cycle if self._arriving == "body" else None
        is_answered = self._arriving == "body" and (refused is None or refused.response_started)
        # A DELETE does not wait for its body. It may have been applied, so it must not get a refusal.
        is_deleting = isinstance(refused, RequestResponseCycle) and refused.scope["method"] == "DELETE"
        self._arriving = ""
        earlier = [request for request in self._unanswered if request is not refused]
        if earlier:
            earlier[-1].keep_alive = False
            return
        if not (is_answered or is_deleting):
            self.transport.write(answer.encoded(b"date: %s\r\n" % http_date(int(time.time())), keep_alive=False))
        self.close()
        if limit == "connections":
            self.transport.close()  # there is no place to wait for the client

    # --- limits -------------------------------------------------------------------------------------------------------

    def check(self, now: float) -> None:
        """End the connection if the client has kept the node waiting for too long."""
        self._hand_over_upload()
        super().check(now)

    def may_give_way(self, now: float) -> bool:
        """Include a watcher that has sent a lot of data, because its bytes count for as long as it watches."""
        return super().may_give_way(now) or (self.received > _WATCHER_BYTES and self._is_watching())

    def _limit_received(self, size: int) -> None:
        """Refuse a head without end, and what there is no room for."""
        self._unparsed += size
        if self._unparsed > 2 * MAX_HEAD_BYTES:
            self.refuse(_LARGE_HEAD, "head-size")
        if self._ignores_input:
            return
        self.hold(self.received + size if self._unanswered else self._begun_bytes, self.unread)
        if self.shared.held > self.shared.max_held and not self.shared.make_room(self, self.loop.time()):
            self.refuse(problem_of(OverloadedError("too many bytes are being received: try again")), "buffered-bytes")

    @property
    def _begun_bytes(self) -> int:
        """Of a request whose head is not complete."""
        return self._unparsed if self._arriving == "head" else 0

    def awaited(self) -> Awaited | None:
        """Return what the client keeps the node waiting for. None: the node works on a request."""
        if self.transport.get_write_buffer_size():
            return "answer"
        if self._is_ending:
            return "close"
        if self._arriving == "body" and len(self._unanswered) < 2:
            return None if self.flow.read_paused else "body"
        if self._unanswered:
            return None
        return "head" if self._arriving else "request"


def _unchunked(data: bytes) -> bytes:
    """Return a head or a chunk for HTTP/1.0, where a stream ends with the connection. uvicorn always uses chunks."""
    if data.startswith(b"HTTP/"):
        return data.replace(b"transfer-encoding: chunked\r\n", b"")
    size, _, rest = data.partition(b"\r\n")
    return rest[: int(size or b"0", 16)]


def _explained(data: bytes, error: HttpParserError) -> str:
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
