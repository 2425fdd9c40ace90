"""CORS: lets the web pages of some other origins use the API (https://fetch.spec.whatwg.org/#http-cors-protocol).

No response allows credentials, so a page cannot use the cookies or passwords of the browser. The page must send
its own token.
"""

from collections.abc import Iterable
from typing import Final

from litestar.types import HTTPScope

from kvcore.http.responses import Response

PREFLIGHT_HEADERS: Final = {
    "access-control-allow-methods": "GET, HEAD, PUT, PATCH, POST, DELETE",
    "access-control-allow-headers": "*, authorization",  # the wildcard does not cover Authorization
    "access-control-max-age": "7200",  # the most that Chromium accepts
}
_PREFLIGHT_RESPONSE: Final = Response(204, "".join(f"{n}: {v}\r\n" for n, v in PREFLIGHT_HEADERS.items()).encode())


class Cors:
    """The CORS headers for the allowed origins. If no origin is allowed, responses get no such headers."""

    def __init__(self, origins: Iterable[str]) -> None:
        allow = b"vary: origin\r\naccess-control-allow-origin: %s\r\naccess-control-expose-headers: *\r\n"
        self._headers = {origin: allow % origin for origin in map(str.encode, origins)}
        # Responses to other origins need `Vary` too. Otherwise a cache could give them to a page of an allowed origin.
        self._vary = b"vary: origin\r\n" if self._headers else b""

    def get_headers(self, scope: HTTPScope) -> bytes:
        """Return the header lines to add to the response to a request."""
        if not self._headers:
            return b""

        origin = dict(scope["headers"]).get(b"origin", b"")
        return self._headers.get(origin, self._vary)

    def get_preflight_response(self, scope: HTTPScope) -> Response | None:
        """Return the response if an OPTIONS request is the preflight of an allowed origin, or else None."""
        headers = dict(scope["headers"])
        is_allowed = headers.get(b"origin") in self._headers and b"access-control-request-method" in headers
        return _PREFLIGHT_RESPONSE if is_allowed else None
