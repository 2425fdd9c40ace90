"""What handlers return: a complete response, which is a small ASGI application."""

import time
from http import HTTPStatus
from typing import Any, Final

import msgspec
from litestar.types import Receive, Scope, Send

from kvcore.http.headers import http_date

MAX_COPIED_BYTES: Final = 64 * 1024
"""Copying a larger value into a response takes about as long as serving another request."""
_STATUS_LINES: Final = {int(status): f"HTTP/1.1 {status:d} {status.phrase}\r\n".encode() for status in HTTPStatus}
CLOSE: Final = b"connection: close\r\n"
NO_CACHE: Final = b"cache-control: no-cache\r\n"
"""Caches may keep the response, but must ask the node before they use it."""
NO_STORE: Final = b"cache-control: no-store\r\n"
_SECURITY_HEADERS: Final = b"cross-origin-resource-policy: same-origin\r\nx-content-type-options: nosniff\r\n"
"""With these, no page of another site can load a response without CORS, and a browser does not guess its type."""
_encode: Final = msgspec.json.Encoder().encode


class Response(msgspec.Struct, frozen=True, gc=False):
    """Status, headers and body. `headers` are the header lines as they are sent, each with CRLF at its end.

    `before` and `after` are sent around `body`, so the fast path need not copy a large value into its JSON envelope.
    """

    status: int
    headers: bytes
    body: bytes = b""
    before: bytes = b""
    after: bytes = b""

    def encode(self, extra_headers: bytes, keep_alive: bool) -> tuple[bytes, ...]:
        """Return the response in HTTP/1.1: as one part, or as several if joining them would copy a large body."""
        end = b"\r\n" if keep_alive else CLOSE + b"\r\n"
        parts = (_STATUS_LINES[self.status], self.headers, extra_headers, end, self.before, self.body, self.after)
        return parts if len(self.body) > MAX_COPIED_BYTES else (b"".join(parts),)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response."""
        await send({"type": "http.response.start", "status": self.status, "headers": asgi_headers(self.headers)})
        body = b"".join((self.before, self.body, self.after)) if self.before or self.after else self.body
        await send({"type": "http.response.body", "body": body, "more_body": False})

    def to_asgi_response(self, **_: Any) -> Response:
        """Return the response itself. Litestar calls this on the result of an exception handler."""
        return self


def make_response(body: bytes, media_type: bytes, headers: bytes = b"", *, status: int = 200) -> Response:
    """Return a response that has a body."""
    return Response(status, b"%scontent-type: %s\r\ncontent-length: %d\r\n" % (headers, media_type, len(body)), body)


def json_response(body: msgspec.Struct, headers: bytes, *, status: int = 200) -> Response:
    """Return a Struct as a JSON response. `headers` are lines such as `NO_CACHE`."""
    return make_response(_encode(body), b"application/json", headers, status=status)


def build_common_headers() -> bytes:
    """Return the header lines that every response gets now. The last line still needs the request id and CRLF."""
    return b"date: %s\r\n%sx-request-id: " % (http_date(int(time.time())), _SECURITY_HEADERS)


def asgi_headers(headers: bytes) -> list[tuple[bytes, bytes]]:
    """Return the names and values in lines of headers."""
    return [line.partition(b": ")[::2] for line in headers.splitlines()]  # the slice drops the separator
