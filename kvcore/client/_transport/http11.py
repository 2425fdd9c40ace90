"""The messages of HTTP/1.1 for `Client`. httptools parses them, because `http.client` doubles the cost of a call."""

import io
from collections.abc import Callable, Mapping
from typing import Final

import httptools

from kvcore.errors import RequestError

_MAX_HEAD_BYTES: Final = 1 << 20
_WITHOUT_BODY: Final = (204, 304)


def format_head(method: str, target: str, headers: Mapping[str, str]) -> bytes:
    """Return the head of a request.

    Raises:
        RequestError: a part has a line break, with which it could add a header or a second request.
    """
    lines = [f"{method} {target} HTTP/1.1", *map(": ".join, headers.items()), "", ""]
    text = "".join(lines)
    if "\r" in text or "\n" in text or not text.isascii():
        raise RequestError("the headers of a request must be ASCII without line breaks")
    return "\r\n".join(lines).encode()


class _SecondResponseError(Exception):
    """Stops the parser, before it mixes a second response into the first."""


class Response:
    """One response. httptools calls the members that begin with `on_`.

    Attributes:
        headers: The last value of each header, by its name in lower case.
        keeps_connection: Whether the connection can take another request.
    """

    def __init__(self, method: str) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self.body = io.BytesIO()
        self.keeps_connection = False
        self._fields: dict[bytes, bytes] = {}
        self.on_header = self._fields.__setitem__
        self.on_body = self.body.write
        self._is_head = method == "HEAD"
        self._is_complete = False

    def read(self, receive: Callable[[], bytes]) -> None:
        """Read the response. `receive` returns the next bytes, or none at the end of the connection.

        Raises:
            ConnectionError: the response is cut off, or is not HTTP.
        """
        parser = self._parser = httptools.HttpResponseParser(self)
        # Accept the sloppy lines that aiohttp accepts. These only endanger a server that passes a message on.
        parser.set_dangerous_leniencies(
            lenient_headers=True,
            lenient_chunked_length=True,
            lenient_optional_cr_before_lf=True,
            lenient_spaces_after_chunk_size=True,
        )
        head_bytes = 0

        try:
            while not self._is_complete and (data := receive()):
                parser.feed_data(data)
                head_bytes += 0 if self.status else len(data)
                if head_bytes > _MAX_HEAD_BYTES:
                    raise ConnectionError(f"the head of the response has more than {_MAX_HEAD_BYTES:,} bytes")
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            # The parser wraps what a callback raises. That can come from a signal handler, as with Ctrl-C.
            cause = error.__context__ if isinstance(error, httptools.HttpParserCallbackError) else None
            if cause is not None and not isinstance(cause, _SecondResponseError):
                raise cause from cause.__cause__
            if not self._is_complete:
                raise ConnectionError(f"the response is not valid HTTP: {error}") from error
            self.keeps_connection = False  # the next request would take the surplus for its response
        finally:
            del self._parser  # a cycle would keep the body in memory until the next garbage collection

        # Without these headers, the end of the connection ends the body. Only its content can then reveal a cut.
        has_stated_end = "content-length" in self.headers or "transfer-encoding" in self.headers
        if not self._is_complete and (has_stated_end or not self.status):
            raise ConnectionError("the connection was closed before the end of the response")

    def on_message_begin(self) -> None:
        if self._is_complete:
            raise _SecondResponseError

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status < 200:  # an interim response, such as 103 Early Hints
            self._fields.clear()
            return

        self.status = status
        self.headers = {
            name.decode("latin-1").lower(): text.rstrip(b" \t").decode("latin-1")  # llhttp strips only the start
            for name, text in self._fields.items()
        }
        self.keeps_connection = self._parser.should_keep_alive()
        # The parser does not know the method of the request, and would wait for the body that the head describes.
        self._is_complete = self._is_head or status in _WITHOUT_BODY

    def on_message_complete(self) -> None:
        self._is_complete = self.status != 0
