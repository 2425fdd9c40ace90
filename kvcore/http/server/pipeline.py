"""The requests of one connection that have no complete response yet."""

from collections import deque

from kvcore.http.scope import LONG_LIVED
from kvcore.http.server.fast_path import FastRequest
from kvcore.http.server.uvicorn_adapter import AsgiRequest

Request = FastRequest | AsgiRequest


class Pipeline(deque[Request]):
    """Requests in the order of their arrival.

    A client may send requests without waiting for the responses. HTTP/1.1 requires the responses in the same order, so
    only the first request is served. The others are *pipelined*. The body of the last request may still be arriving.

    Attributes:
        is_serving: The fast path or the application has the first request.
    """

    __slots__ = ("is_serving",)

    def __init__(self) -> None:
        super().__init__()
        self.is_serving = False

    def is_watching(self) -> bool:
        """Return True if the response to the first request waits for events."""
        request = self[0] if self else None
        return isinstance(request, AsgiRequest) and bool(request.scope.get(LONG_LIVED))

    def disconnect(self) -> None:
        """Tell every request that its client is gone."""
        for request in self:
            if type(request) is FastRequest:
                request.disconnected = True
            else:
                request.disconnect()

    def truncate(self, count: int) -> None:
        """Drop all but the first `count` requests. The connection will close after the last response that remains."""
        while len(self) > count:
            self.pop()
        if self:
            self[-1].keep_alive = False


def request_bytes(request: Request) -> int:
    """Return the memory of a request. On the fast path the body counts twice, because the value is copied from it."""
    body_copies = 2 if type(request) is FastRequest else 1
    return request.head_bytes + len(request.body) * body_copies
