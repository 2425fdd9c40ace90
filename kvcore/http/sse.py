"""The format of Server-Sent Events."""

import random
import re
from typing import Any, Final

from kvcore.http.responses import Response

STREAM_HEADERS: Final = (
    b"content-type: text/event-stream; charset=utf-8\r\n"
    # Proxies must not collect events to buffer or compress them.
    b"cache-control: no-store, no-transform\r\nx-accel-buffering: no\r\n"
)
_ACCEPTS: Final = re.compile(rb"text/event-stream(?!\s*;\s*q=0(\.0*)?\s*(,|$))", re.IGNORECASE)
_ONE_LINE: Final = bytes.maketrans(b"\r\n", b"  ")
_UNICODE_BREAKS: Final = [(end.encode(), b"\\u%04x" % ord(end)) for end in "\x85\u2028\u2029"]
"""Some clients, such as httpx and requests, also split lines at these characters, so they are escaped."""


def accepts_events(scope: Any) -> bool:
    """Return True if a request asks for an event stream."""
    return any(name == b"accept" and _ACCEPTS.search(value) for name, value in scope["headers"])


def last_event_id(scope: Any) -> str:
    """Return the `Last-Event-ID` of a request, or ""."""
    return str(dict(scope["headers"]).get(b"last-event-id", b""), "latin-1").strip()


def format_event(data: bytes, id_: str = "", name: bytes = b"") -> bytes:
    """Return an event with a JSON document on one line."""
    data = data.translate(_ONE_LINE)
    if not data.isascii():
        for end, escaped in _UNICODE_BREAKS:
            data = data.replace(end, escaped)

    name_line = b"event: %s\n" % name if name else b""
    id_line = b"id: %s\n" % id_.encode() if id_ else b""
    return b"%s%sdata: %s\n\n" % (name_line, id_line, data)


def retry_line() -> bytes:
    """Return the `retry` field. The delay is random, so that clients do not all reconnect at once."""
    return b"retry: %d\n" % random.randrange(250, 1000)  # noqa: S311 - not used for security


def adapt_for_event_source(scope: Any, response: Response) -> Response:
    """Return a temporary failure as an event if an event stream reconnects. Return other responses unchanged.

    EventSource gives up after any status but 200, while it connects again after a stream that has ended.
    """
    is_temporary = response.status in (429, 503)
    if is_temporary and scope["path"] == "/changes" and accepts_events(scope) and last_event_id(scope):
        body = retry_line() + format_event(response.body, name=b"problem")
        return Response(200, b"%scontent-length: %d\r\n" % (STREAM_HEADERS, len(body)), body)
    return response
