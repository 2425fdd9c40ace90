"""HTTP/1.1 clients that know whether a request without a response may have been sent."""

import asyncio
import json
import secrets
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

_TIMEOUT_S: Final = 30.0

_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Response(NamedTuple):
    """`headers` by lowercase name."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def version(self) -> str:
        """The ETag without its quotes, or ""."""
        return self.headers.get("etag", "").strip('"')

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the node says that the value may be stale without limit."""
        return "detail=unconfirmed" in self.headers.get("cache-status", "")

    @property
    def document(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)


class NoResponseError(Exception):
    """There was no response; `sent` tells whether the server may have received the request."""

    def __init__(self, message: str, *, sent: bool) -> None:
        super().__init__(message)
        self.sent = sent


class Connection:
    """A connection to one of several URLs; when it is lost, the next request goes to the next URL."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls
        self._streams: _Streams | None = None
        self._was_used = False

    async def request(
        self, method: str, target: str, headers: Mapping[str, str] | None = None, body: bytes = b""
    ) -> Response:
        """Send a request and return the response.

        Raises:
            NoResponseError: there was none within 30 s.
        """
        sent = False
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                await self._open()
                sent = True
                response = await self._exchange(_encode_request(method, target, headers or {}, body))
        except (OSError, EOFError, TimeoutError) as error:
            self.close()
            self._urls = [*self._urls[1:], self._urls[0]]
            raise NoResponseError(f"{type(error).__name__}: {error}", sent=sent) from error
        self._was_used = True
        if response.headers.get("connection") == "close":
            self.close()
        return response

    def close(self) -> None:
        """Close the connection without waiting."""
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None

    async def _open(self) -> None:
        if self._streams is None:
            url = urlsplit(self._urls[0])
            self._streams = await asyncio.open_connection(url.hostname, url.port)
            self._was_used = False

    async def _exchange(self, message: bytes) -> Response:
        assert self._streams is not None
        reader, writer = self._streams
        writer.write(message)
        status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").rstrip().split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        return Response(
            int(status_line.split()[1]), headers, await reader.readexactly(int(headers.get("content-length", "0")))
        )


class ProxyConnection(Connection):
    """A connection to NGINX, used as ordinary clients do.

    NGINX may close an idle connection while a request is on its way. So a request on a connection that was used before
    is sent again if the connection ends before the response begins (RFC 9112, section 9.3.1). Conditional writes carry
    an Idempotency-Key, as those of `kvcore.client` do.
    """

    async def request(
        self, method: str, target: str, headers: Mapping[str, str] | None = None, body: bytes = b""
    ) -> Response:
        headers = dict(headers or {})
        if headers.keys() & {"If-Match", "If-None-Match"}:
            headers["Idempotency-Key"] = secrets.token_hex(16)
        return await super().request(method, target, headers, body)

    async def _exchange(self, message: bytes) -> Response:
        try:
            return await super()._exchange(message)
        except (ConnectionError, EOFError) as error:
            has_begun = isinstance(error, asyncio.IncompleteReadError) and bool(error.partial)
            if has_begun or not self._was_used:
                raise
            self.close()
            await self._open()
            return await super()._exchange(message)


def _encode_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> bytes:
    lines = [f"{method} {target} HTTP/1.1", "Host: 127.0.0.1", *(f"{name}: {value}" for name, value in headers.items())]
    lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + body
