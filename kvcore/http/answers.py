"""What handlers return: a complete answer, which is a small ASGI application."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any, Final

import msgspec
from litestar.types import Receive, Scope, Send

__all__ = ("CLOSE", "NO_CACHE", "NO_STORE", "Answer", "answer_with", "asgi_headers", "json_answer")

_STATUS_LINES: Final = {int(status): f"HTTP/1.1 {status:d} {status.phrase}\r\n".encode() for status in HTTPStatus}
CLOSE: Final = b"connection: close\r\n"
NO_CACHE: Final = b"cache-control: no-cache\r\n"
"""Caches may keep the answer, but must ask the node before they use it."""
NO_STORE: Final = b"cache-control: no-store\r\n"
_encode: Final = msgspec.json.Encoder().encode


class Answer(msgspec.Struct, frozen=True, gc=False):
    """Status, header fields and body. `fields` are lines as they are sent, each with CRLF at its end."""

    status: int
    fields: bytes
    body: bytes = b""

    @property
    def closes(self) -> bool:
        """True if the connection must end with this answer. Its first field says so."""
        return self.fields.startswith(CLOSE)

    def encoded(self, more_fields: bytes, keep_alive: bool) -> bytes:
        """Return the answer in HTTP/1.1."""
        end = b"\r\n" if keep_alive or self.closes else CLOSE + b"\r\n"
        return b"".join((_STATUS_LINES[self.status], self.fields, more_fields, end, self.body))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the answer."""
        await send({"type": "http.response.start", "status": self.status, "headers": asgi_headers(self.fields)})
        await send({"type": "http.response.body", "body": self.body, "more_body": False})

    def to_asgi_response(self, **_: Any) -> Answer:
        """Return the answer itself. Litestar calls this on the result of an exception handler."""
        return self


def answer_with(body: bytes, media_type: bytes, fields: bytes = b"", *, status: int = 200) -> Answer:
    """Return an answer that has a body."""
    return Answer(status, b"%scontent-type: %s\r\ncontent-length: %d\r\n" % (fields, media_type, len(body)), body)


def json_answer(body: msgspec.Struct, cache_control: bytes, *, status: int = 200) -> Answer:
    """Return a form as a JSON answer. `cache_control` is `NO_CACHE` or `NO_STORE`."""
    return answer_with(_encode(body), b"application/json", cache_control, status=status)


def asgi_headers(fields: bytes) -> list[tuple[bytes, bytes]]:
    """Return the names and values in lines of header fields."""
    return [line.partition(b": ")[::2] for line in fields.splitlines()]
