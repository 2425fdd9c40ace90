"""Turns the bytes of a connection into requests, and refuses requests that are malformed or too large."""

from typing import Final, Literal, NoReturn
from urllib.parse import unquote

from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpRequestParser, parse_url

from kvcore.http.problems import problem
from kvcore.http.responses import Response
from kvcore.http.scope import ABORT, REQUESTER, SAMPLED
from kvcore.http.server.connections import NO_MEMORY, TINY_BYTES, LimitedConnection
from kvcore.http.server.fast_path import FastRequest
from kvcore.http.server.pipeline import Pipeline, Request, request_bytes
from kvcore.http.server.uvicorn_adapter import AsgiRequest
from kvcore.node.metrics.families import Limit

MAX_HEAD_BYTES: Final = 256 * 1024
"""The limit for the request line and the headers. It allows a key of 64 KiB with every byte percent-encoded."""

_MAX_HEADERS: Final = 100
_MAX_LENGTH_DIGITS: Final = 20
_MAX_DECODED_CHARS: Final = 3072
"""The maximum length of a path that is decoded here. Only paths with a key are longer, and handlers decode those."""
_MAX_PIPELINED: Final = 100
_MAX_IGNORED_CHUNKS: Final = 10_000
"""If a body goes on for so many chunks after its response, keeping the connection is not worth parsing the rest."""
# A parsed head takes far more memory than its bytes on the wire. These constants estimate how much.
_REQUEST_BYTES: Final = 3072
_HEADER_BYTES: Final = 192
_TARGET_COPIES: Final = 6
"""The target is kept as it has arrived, as a path, and as a key with up to four bytes for each character."""
_HEAD_TOO_LARGE: Final = problem(
    "header-too-large", f"a request has at most {MAX_HEAD_BYTES} bytes of headers, and {_MAX_HEADERS} headers"
)


class RequestReader:
    """Parses the input of one connection, and appends each request to its pipeline as soon as the head is complete.

    The parser of httptools calls the methods whose names begin with `on_`.

    Attributes:
        part: The part of a request that is arriving. It is empty between requests.
        request: The request whose head arrived last. None once all requests have their responses.
        is_stopped: The connection takes no more requests, so `feed` must not be called.
        chunk_count: How many parts of bodies the connection has had, apart from those for the fast path.
        declared_bytes: How much of the arriving body is missing, by its `Content-Length`. At most 0 if unknown.
    """

    def __init__(self, connection: LimitedConnection, pipeline: Pipeline) -> None:
        self._connection = connection
        self._pipeline = pipeline
        self._parser = self._create_parser()

        self.part: Literal["", "head", "body"] = ""
        self.request: Request | None = None
        self.is_stopped = False
        self.chunk_count = self.declared_bytes = self._ignored_chunks = 0

        self.url = b""
        self.headers: list[tuple[bytes, bytes]] = []
        self._header_count = self._header_bytes = 0  # of the head, or of the trailer after a chunked body
        # The parser keeps an incomplete header to itself, and does not tell its size. This is an upper bound: the
        # size of all reads since the head began, or since the last part of the body.
        self._unparsed_bytes = 0

    def feed(self, data: bytes) -> None:
        """Parse bytes that have arrived."""
        size_bytes = len(data)
        while data:
            try:
                self._parser.feed_data(data)
                break
            except HttpParserUpgrade as upgrade:
                # The parser stops after a head that offers another protocol, as `curl --http2` does. A server may
                # ignore the offer (RFC 9110, section 7.8), so a new parser reads the same head without the offer.
                head_end = upgrade.args[0]
                data = self._head_without_upgrade() + data[head_end:]
                self._parser = self._create_parser()
            except HttpParserError as error:
                if not self.is_stopped:  # otherwise `_fail` has caused the error
                    self._connection.refuse(problem("malformed-http", _describe_parse_error(data, error)))
                return

        self._unparsed_bytes += size_bytes
        if self._unparsed_bytes > 2 * MAX_HEAD_BYTES:  # a header without an end never reaches `on_header`
            self._connection.refuse(_HEAD_TOO_LARGE, "head-size")

    def incomplete_bytes(self) -> int:
        """Return the memory of a head or a trailer that is still arriving."""
        if self.part == "head":
            return self._unparsed_bytes + _HEADER_BYTES * self._header_count
        if self.part and self._unparsed_bytes > TINY_BYTES:  # whatever the body did not get may belong to a trailer
            body = self.request.body if self.request else b""
            return max(0, self._unparsed_bytes - len(body))
        return 0

    def move_upload_to_asgi(self) -> None:
        """If the fast path still waits for the body of a request, pass the request to the application instead.

        The application checks the token and the limits without waiting for the body, so it can refuse at once.
        """
        request = self.request
        if type(request) is FastRequest and self.part == "body":
            self._pipeline.pop()
            asgi_request = self._begin_asgi(request.keep_alive, request.head_bytes, request.is_sampled)
            asgi_request.feed_body(request.body)

    def forget_request(self) -> None:
        """Free the last request, which has its response. An idle connection must not keep a head that may be large."""
        self.request = None
        if self.part != "head":
            self.url = b""
            self.headers = []

    def stop(self) -> None:
        """Take no more requests, and free what has arrived of the next one."""
        if not self.is_stopped:
            self.is_stopped = True
            self.part = ""
            self.forget_request()
            # The parser and the connection refer to this reader. Breaking the cycles frees all three at once,
            # without waiting for a garbage collection.
            del self._parser, self._connection

    # --- callbacks of the parser --------------------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        """Begin to read a request."""
        self.url = b""
        self.headers = []
        self.part = "head"
        self._header_count = self._header_bytes = self._unparsed_bytes = 0
        self._connection.mark_active()

    def on_url(self, url: bytes) -> None:
        """Read a part of the request target."""
        self.url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Read a header. The fields of a trailer count towards the same limits, but are ignored."""
        self._header_count += 1
        self._header_bytes += len(name) + len(value) + 4  # a colon, a space and CRLF
        if self._header_count > _MAX_HEADERS or len(self.url) + self._header_bytes > MAX_HEAD_BYTES:
            self._fail(_HEAD_TOO_LARGE, "head-size")

        if self.part == "head":
            self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        """Append the request to the pipeline, either for the fast path or for the application."""
        parser = self._parser
        connection = self._connection
        method = parser.get_method()

        if method == b"CONNECT":
            self._fail(problem("malformed-http", "this is not a proxy: it does not support CONNECT"))
        if parser.should_upgrade():
            return  # `feed` repeats the head without the offer
        if len(self._pipeline) >= _MAX_PIPELINED:
            self._fail(problem("malformed-http", "too many requests wait on this connection"), "pipelined-requests")

        keep_alive = parser.should_keep_alive() and not connection.manager.is_draining
        fast_path = connection.manager.fast_path
        fast_request = None
        if fast_path is not None and parser.get_http_version() == "1.1":
            fast_request = fast_path.match_request(connection, method, self.url, self.headers, keep_alive)

        # Estimate the memory of the parsed head, which is far more than its size on the wire.
        head_bytes = (
            _REQUEST_BYTES + _TARGET_COPIES * len(self.url) + self._header_bytes + _HEADER_BYTES * self._header_count
        )
        if head_bytes > TINY_BYTES:
            self._check_memory(head_bytes)

        if fast_request is None:
            self._begin_asgi(keep_alive, head_bytes, is_sampled=None)
        elif fast_request.is_sampled:  # a request with spans needs its own task
            self._begin_asgi(keep_alive, head_bytes, is_sampled=True)
        else:
            fast_request.head_bytes = head_bytes
            self.request = fast_request
            self._pipeline.append(fast_request)

        # The body gets a timeout of its own, and its trailer is counted from zero.
        self.part = "body"
        self._header_count = self._header_bytes = 0
        connection.waiting_since = connection.loop.time()

    def on_body(self, body: bytes) -> None:
        """Read a part of a body. If the request has its response already, ignore the part."""
        self._unparsed_bytes = 0
        self._connection.record_progress(len(body))

        request = self.request
        if type(request) is FastRequest:
            request.body += body
        else:
            self.chunk_count += 1
            self.declared_bytes -= len(body)
            if request is None:
                self._ignore_chunk()
                return
            request.feed_body(body)

        if request.head_bytes + 2 * len(request.body) > TINY_BYTES:  # a cheap upper bound of `request_bytes`
            self._check_memory(request_bytes(request))

    def on_message_complete(self) -> None:
        """Mark the request as complete. The fast path takes only complete requests."""
        if self.part == "head":
            return  # `feed` repeats a head that offers an upgrade

        self.part = ""
        if type(self.request) is FastRequest:
            self.request.more_body = False
            self._connection.serve_next()
        elif self.request is not None:
            self.request.end_body()

    # --- steps of the callbacks ---------------------------------------------------------------------------------------

    def _begin_asgi(self, keep_alive: bool, head_bytes: int, is_sampled: bool | None) -> AsgiRequest:
        """Turn the head into a request for the application. `is_sampled` is None if the application must decide it."""
        connection = self._connection
        version = self._parser.get_http_version()
        framing_error = _find_framing_error(version, self.headers)
        if framing_error:
            self._fail(problem("malformed-http", framing_error))

        scope = connection.build_scope(self._parser.get_method().decode(), version, self.headers)
        scope["path"], scope["raw_path"], scope["query_string"] = _split_target(self.url)
        scope[ABORT] = connection.abort
        scope[REQUESTER] = connection.requester
        if is_sampled is not None:
            scope[SAMPLED] = is_sampled

        expects_continue = version == "1.1" and any(  # RFC 9110, section 10.1.1
            name == b"expect" and value.rstrip().lower() == b"100-continue" for name, value in self.headers
        )
        # If a client expects 100 and gets another status, it may or may not send its body. The node then cannot tell
        # where the next request begins, so the connection ends with this request.
        keep_alive = keep_alive and version != "1.0" and not expects_continue

        request = self.request = AsgiRequest(
            connection, scope, keep_alive=keep_alive, expects_continue=expects_continue
        )
        request.head_bytes = head_bytes
        self.declared_bytes = int(dict(self.headers).get(b"content-length", 0))
        self._ignored_chunks = 0

        self._pipeline.append(request)
        connection.serve_next()
        return request

    def _ignore_chunk(self) -> None:
        self._ignored_chunks += 1
        if self._ignored_chunks > _MAX_IGNORED_CHUNKS:
            self._fail(problem("malformed-http", "the body goes on after its response"))

    def _check_memory(self, size_bytes: int) -> None:
        """Refuse the arriving request if it does not fit. Once it is complete it may run, so it cannot be refused."""
        if not self._connection.may_keep_input(size_bytes):
            self._fail(NO_MEMORY, "buffered-bytes")

    def _fail(self, response: Response, limit: Limit | None = None) -> NoReturn:
        """Refuse the arriving request, and stop the parser, which turns any exception into an `HttpParserError`."""
        self._connection.refuse(response, limit)
        raise ValueError

    def _create_parser(self) -> HttpRequestParser:
        parser = HttpRequestParser(self)
        parser.set_dangerous_leniencies(lenient_data_after_close=True)  # ignore what follows the last request
        return parser

    def _head_without_upgrade(self) -> bytes:
        lines = [b"%s %s HTTP/%s" % (self._parser.get_method(), self.url, self._parser.get_http_version().encode())]
        lines += [b"%s: %s" % header for header in self.headers if header[0] != b"upgrade"]
        return b"\r\n".join((*lines, b"", b""))


def _find_framing_error(version: str, headers: list[tuple[bytes, bytes]]) -> str | None:
    """Return what is wrong if a proxy could see the end of the body at another place than the node does."""
    for name, value in headers:
        if name == b"content-length" and len(value) > _MAX_LENGTH_DIGITS:
            return "Content-Length has too many digits"
        if name == b"transfer-encoding" and not (version == "1.1" and value.lower() == b"chunked"):
            return "a body needs Content-Length or, in HTTP/1.1, Transfer-Encoding: chunked"
    return None


def _split_target(target: bytes) -> tuple[str, bytes, bytes]:
    """Return the decoded path, the raw path and the query. An exception makes the parser refuse the request."""
    if target.startswith(b"/"):  # `parse_url` takes at most 65,535 bytes
        raw_path, _, query = target.partition(b"?")
    else:
        url = parse_url(target)
        if not url.path:
            raise ValueError("the target has no path")
        raw_path = url.path
        query = url.query or b""

    path = raw_path.decode("ascii")
    if len(path) <= _MAX_DECODED_CHARS:
        path = unquote(path)
    return path, raw_path, query


def _describe_parse_error(data: bytes, error: HttpParserError) -> str:
    """Return what is wrong with a request, as far as the parser and the last bytes tell."""
    if data.startswith(b"PRI * HTTP/2"):
        return "this is HTTP/2, and the node takes HTTP/1.1: choose that in the client, or put a proxy in front"
    if data.startswith(b"\x16\x03"):
        return "this is TLS, and this port takes plain HTTP: begin the address with http://"
    request_line, _, _ = data.partition(b"\r\n")
    if not request_line.isascii():
        return "the address has letters that are not ASCII: percent-encode them (curl: --get --data-urlencode key=…)"
    if str(error).startswith("Expected HTTP/"):
        return "the address has a space: write %20"
    if isinstance(error, HttpParserCallbackError):
        return "the address has no valid host, port or path"
    return f"the request is not valid HTTP/1.1: {error}"
