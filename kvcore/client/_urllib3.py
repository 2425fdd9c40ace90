"""The transport of `Client`, on the connections of urllib3.

It does not use urllib3's pools, for three reasons. A pool raises the same errors whether or not the request was sent.
It hides the socket, which `reset_connection` needs. And its lock stays held if a signal handler raises an exception at
the wrong moment, as Ctrl-C and the time limits of Celery do.
"""

from __future__ import annotations

import io
import os
import socket
import ssl
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.client import HTTPException
from time import monotonic
from typing import Any, Final

from urllib3.connection import HTTPConnection, HTTPSConnection, ProxyConfig
from urllib3.exceptions import HTTPError, ReadTimeoutError
from urllib3.util import parse_url
from urllib3.util.ssltransport import SSLTransport

from kvcore.client._endpoint import CHUNK_BYTES, Endpoint, get_connect_timeout_s, reset_connection, split_upload
from kvcore.client._responses import ReceivedResponse
from kvcore.client._retry import Call

__all__ = ("Urllib3Transport",)

_NETWORK_ERRORS: Final = (OSError, HTTPError, HTTPException)


class Urllib3Transport:
    """Sends each request once. Any thread may use it. The dispatcher limits the number of connections."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._prefix = endpoint.url if endpoint.is_forwarded else endpoint.base.path
        self._idle: list[tuple[HTTPConnection, type[socket.socket]]] = []
        self._is_closed = False
        weakref.finalize(self, _close_all, self._idle)

    def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        """Return the response. `timeout_s` limits each wait for the node, and `deadline_s` all waits together.

        Raises:
            UnavailableError: there is no response. `outcome` says whether the request may have been sent.
        """
        deadline_at = monotonic() + deadline_s
        connection = self._take_idle_connection() or self._connect(timeout_s)
        sock: Any = connection.sock
        pid = os.getpid()

        def limit_next_wait() -> None:
            if (remaining_s := deadline_at - monotonic()) <= 0:
                raise TimeoutError
            connection.timeout = min(timeout_s, remaining_s)
            sock.settimeout(connection.timeout)

        try:
            response = self._exchange(connection, call, limit_next_wait)
        except BaseException as error:  # also an interrupt; raised again
            if pid == os.getpid():  # a greenlet that a forked process has inherited must not reset its parent's socket
                reset_connection(sock.fileno())
            connection.close()
            if isinstance(error, _NETWORK_ERRORS):
                raise self._endpoint.response_error(_describe_error(error)) from None
            raise
        self._idle.append((connection, socket.socket))
        if self._is_closed:
            self.close()
        return response

    def close(self) -> None:
        """Close the idle connections now, and the others when their requests end."""
        self._is_closed = True
        _close_all(self._idle)

    def _exchange(
        self, connection: HTTPConnection, call: Call[object], limit_next_wait: Callable[[], None]
    ) -> ReceivedResponse:
        headers = {**self._endpoint.headers, **call.headers}
        body: Any = call.body
        if body is not None and len(body) > CHUNK_BYTES:
            headers["Content-Length"], body = str(len(body)), _upload(body, limit_next_wait)
        limit_next_wait()
        # A node refuses a body that is too large without reading it. Its response can still be read.
        with suppress(BrokenPipeError, ConnectionResetError):
            connection.request(call.method, self._prefix + call.target, body, headers, preload_content=False)
        limit_next_wait()
        content = io.BytesIO()
        with connection.getresponse() as response:
            while chunk := response.read1(CHUNK_BYTES):
                content.write(chunk)
                if not response.closed:
                    limit_next_wait()
        return ReceivedResponse(response.status, response.headers, content.getvalue(), self._endpoint)

    def _take_idle_connection(self) -> HTTPConnection | None:
        with suppress(IndexError):
            while True:
                connection, socket_class = self._idle.pop()
                # gevent's patches replace `socket.socket`. A socket of the old class would block all greenlets.
                if socket_class is socket.socket and connection.is_connected:
                    return connection
                connection.close()
        return None

    def _connect(self, timeout_s: float) -> HTTPConnection:
        connection = _build_connection(self._endpoint)
        connection.timeout = get_connect_timeout_s(timeout_s)
        try:
            connection.connect()
        except (*_NETWORK_ERRORS, ValueError) as error:
            connection.close()
            raise self._endpoint.connect_error(_describe_error(error)) from None
        return connection


class _ContextFromBeforeGevent:
    """Stands in for an SSL context that was created before gevent patched the module `ssl`.

    urllib3 cannot use such a context: setting its `verify_mode` recurses without end, and its sockets block all
    greenlets. This object takes the assignments instead, and runs TLS over a patched socket.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def wrap_socket(self, sock: socket.socket, server_hostname: str | None) -> SSLTransport:
        return SSLTransport(sock, self._context, server_hostname)


def _build_connection(endpoint: Endpoint) -> HTTPConnection:
    node, proxy = endpoint.base, endpoint.proxy
    peer = proxy or node
    context: Any = endpoint.ssl_context
    if context is None:
        return HTTPConnection(peer.host, peer.port)
    if not isinstance(context, ssl.SSLContext):  # gevent has replaced the class
        context = _ContextFromBeforeGevent(context)
    assert_hostname: Any = None if context.check_hostname else False
    options = {"ssl_context": context, "assert_hostname": assert_hostname}
    if proxy is None or endpoint.is_forwarded:
        return HTTPSConnection(peer.host, peer.port, **options)
    config = ProxyConfig(context, False, assert_hostname, None)
    connection = HTTPSConnection(peer.host, peer.port, proxy=parse_url(proxy.origin), proxy_config=config, **options)
    connection.set_tunnel(parse_url(node.origin).host or "", node.port, proxy.proxy_headers(), proxy.scheme)
    return connection


def _upload(body: bytes, limit_next_wait: Callable[[], None]) -> Iterator[memoryview]:
    for chunk in split_upload(body):
        limit_next_wait()
        yield chunk


def _close_all(idle: list[tuple[HTTPConnection, type[socket.socket]]]) -> None:
    with suppress(IndexError):  # a test for an empty list would race with other threads
        while True:
            idle.pop()[0].close()


def _describe_error(error: BaseException) -> str:
    """Return the message of an error, or of the error that urllib3 has wrapped in it. Return "" for a timeout."""
    cause = error.args[-1] if error.args and isinstance(error.args[-1], Exception) else error.__cause__ or error
    is_timeout = any(isinstance(each, TimeoutError | ReadTimeoutError) for each in (error, cause))
    return "" if is_timeout else str(cause) or type(cause).__name__
