"""A stand-in for a node, which records the requests that reach it and can die or hang."""

from http.client import HTTPMessage, parse_headers
from socketserver import StreamRequestHandler, ThreadingTCPServer
from threading import Event, Thread
from typing import Final, NamedTuple, Self

from deploy.servers.ports import HOST, free_port

OK_RESPONSE: Final = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndone"


class RecordedRequest(NamedTuple):
    """A request: its first line, its headers and its body."""

    line: bytes
    headers: HTTPMessage
    body: bytes


class Connection(StreamRequestHandler):
    """One connection, which may carry several requests."""

    server: FakeNode

    def handle(self) -> None:
        """Record each request and send the response."""
        self.server.connections += 1
        while line := self.rfile.readline():
            headers = parse_headers(self.rfile)
            body = self.rfile.read(int(headers["content-length"] or 0))
            request = RecordedRequest(line.rstrip(b"\r\n"), headers, body)
            if request.line.startswith(b"OPTIONS /kv "):
                self.server.token_checks.append(request)
                self.wfile.write(self.server.response)
                continue
            self.server.requests.append(request)
            if self.server.hangs:
                self.server.released.wait()
            self.wfile.write(self.server.response)
            if self.server.disconnects:
                return


class FakeNode(ThreadingTCPServer):
    """A server that listens while it is entered.

    Args:
        response: What it sends for each request.
        disconnects: Whether it closes the connection after that.
        hangs: Whether it responds only once `released` is set.
        port: The port of an earlier node that this one replaces. Default: a free port.
    """

    daemon_threads = True
    block_on_close = False
    allow_reuse_address = True
    request_queue_size = 128

    def __init__(
        self, response: bytes = OK_RESPONSE, *, disconnects: bool = False, hangs: bool = False, port: int = 0
    ) -> None:
        super().__init__((HOST, port or free_port()), Connection, bind_and_activate=False)
        self.address = f"{HOST}:{self.server_address[1]}"
        self.response, self.disconnects, self.hangs = response, disconnects, hangs
        self.requests: list[RecordedRequest] = []
        self.token_checks: list[RecordedRequest] = []
        """The requests by which NGINX asks whether a token is known."""
        self.connections = 0
        self.released = Event()

    def __enter__(self) -> Self:
        self.server_bind()
        self.server_activate()
        Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.released.set()
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: object) -> None:
        """Ignore connections that the peer has closed."""
