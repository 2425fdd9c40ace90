"""The transport of `Client`.

urllib3 opens the connections, with their proxies and TLS, and decompresses responses. The messages themselves are in
`_http11`.

urllib3's pools are not used, for three reasons. A pool raises the same errors whether or not the request was sent.
It hides the socket, which `reset_connection` needs. And its lock stays held if a signal handler raises an exception at
the wrong moment, as Ctrl-C and the time limits of Celery do.
"""

from __future__ import annotations

import http.client
import io
import os
import socket
import ssl
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection, ProxyConfig
from urllib3.exceptions import HTTPError
from urllib3.util import parse_url, wait_for_read
from urllib3.util.ssltransport import SSLTransport

from kvcore.client._endpoint import (
    CHUNK_BYTES,
    CONNECT_TIMED_OUT,
    RESPONSE_TIMED_OUT,
    Endpoint,
    get_connect_timeout_s,
    reset_connection,
    split_upload,
)
from kvcore.client._http11 import Response, format_head
from kvcore.client._responses import ReceivedResponse
from kvcore.client._retry import Call

# The first `Client` imports this module. If a cassette of VCR.py is open then, the imports above give stubs without a
# socket, which would stay here after the cassette. VCR.py has no public way from a stub to the real class.
if not TYPE_CHECKING:
    HTTPConnection = getattr(HTTPConnection, "_baseclass", HTTPConnection)
    HTTPSConnection = getattr(HTTPSConnection, "_baseclass", HTTPSConnection)

_NETWORK_ERRORS: Final = (OSError, HTTPError, http.client.HTTPException)
_NO_CONTEXT: Final = nullcontext()
_METHODS_WITH_BODY: Final = ("PUT", "POST", "PATCH")


class Urllib3Transport:
    """Sends each request once. Any thread may use it. The dispatcher limits the number of connections."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._prefix = endpoint.url if endpoint.is_forwarded else endpoint.base.path
        self._headers = {"Host": endpoint.base.host_header(), **endpoint.headers}
        self._idle: list[_Connection] = []
        self._polling: set[Any] = set()  # the sockets of the long polls
        self._polling_lock = threading.RLock()
        self._is_closed = False
        weakref.finalize(self, _close_all, self._idle)

    def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        """Return the response. `timeout_s` limits each wait for the node, and `deadline_s` all waits together.

        Raises:
            UnavailableError: there is no response. `outcome` says whether the request may have been sent.
        """
        deadline_at = monotonic() + deadline_s
        chunks = self._format_request(call)
        connection = self._take_idle_connection() or self._connect(timeout_s)
        sock = connection.sock
        pid = os.getpid()

        def limit_next_wait() -> None:
            wait_s = min(timeout_s, deadline_at - monotonic())
            if wait_s <= 0:
                raise TimeoutError
            if wait_s != sock.gettimeout():  # setting a timeout takes a system call
                sock.settimeout(wait_s)

        def receive() -> bytes:
            limit_next_wait()
            return sock.recv(CHUNK_BYTES)

        response = Response(call.method)
        try:
            with self._end_on_close(sock) if call.is_long_poll else _NO_CONTEXT:
                _send_chunks(sock, chunks, limit_next_wait)
                response.read(receive)
            body = _decompress(response)
        except BaseException as error:  # also an interrupt; raised again
            if pid == os.getpid():  # a greenlet that a forked process has inherited must not reset its parent's socket
                reset_connection(sock.fileno())
            sock.close()
            if isinstance(error, _NETWORK_ERRORS):
                raise self._endpoint.response_error(_describe_error(error, if_timeout=RESPONSE_TIMED_OUT)) from None
            raise

        if response.keeps_connection:
            self._idle.append(connection)
        else:
            sock.close()
        # If the transport was closed during the request, closing it again closes this connection too.
        if self._is_closed:
            self.close()
        return ReceivedResponse(response.status, response.headers, body, self._endpoint)

    def close(self) -> None:
        """Close the idle connections and end the long polls now. Close the others when their requests end."""
        self._is_closed = True
        _close_all(self._idle)
        with self._polling_lock:
            for sock in tuple(self._polling):
                reset_connection(sock.fileno())

    @contextmanager
    def _end_on_close(self, sock: Any) -> Iterator[None]:
        """Let `close` end a request from another thread."""
        self._polling.add(sock)
        try:
            if self._is_closed:
                raise ConnectionError("the client is closed")
            yield
        finally:
            with self._polling_lock:  # so that `close` never uses the number of a socket that was closed meanwhile
                self._polling.discard(sock)

    def _format_request(self, call: Call[object]) -> list[bytes | memoryview]:
        body = call.body or b""
        headers = {**self._headers, **call.headers}
        if body or call.method in _METHODS_WITH_BODY:
            headers["Content-Length"] = str(len(body))
        head = format_head(call.method, self._prefix + call.target, headers)

        # A small body leaves in the same packet as the head. A second packet would wake the node twice.
        return [head + body] if len(body) <= CHUNK_BYTES else [head, *split_upload(body)]

    def _take_idle_connection(self) -> _Connection | None:
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None

            if connection.is_reusable():
                return connection
            connection.sock.close()

    def _connect(self, timeout_s: float) -> _Connection:
        connection = _build_connection(self._endpoint)
        connection.timeout = get_connect_timeout_s(timeout_s)

        try:
            connection.connect()
        except (*_NETWORK_ERRORS, ValueError) as error:
            connection.close()
            raise self._endpoint.connect_error(_describe_error(error, if_timeout=CONNECT_TIMED_OUT)) from None
        return _Connection(connection.sock)


class _Connection:
    def __init__(self, sock: Any) -> None:
        self.sock: socket.socket = sock
        self._socket_class = socket.socket

    def is_reusable(self) -> bool:
        # gevent's patches replace `socket.socket`. A socket of the old class would block all greenlets.
        if self._socket_class is not socket.socket:
            return False
        return not wait_for_read(self.sock, timeout=0)  # an idle socket is readable if the node has closed it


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
    """Return a connection to the node or its proxy, which is not open yet."""
    node = endpoint.base
    proxy = endpoint.proxy
    peer = proxy or node
    context: Any = endpoint.ssl_context
    if context is None:
        return HTTPConnection(peer.host, peer.port)

    if not isinstance(context, ssl.SSLContext):  # gevent has replaced the class
        context = _ContextFromBeforeGevent(context)
    # None lets urllib3 check the host name as usual, and False turns that check off.
    assert_hostname: Any = None if context.check_hostname else False
    options = {"ssl_context": context, "assert_hostname": assert_hostname}
    if proxy is None or endpoint.is_forwarded:
        return HTTPSConnection(peer.host, peer.port, **options)

    # HTTPS through a proxy needs a tunnel (CONNECT).
    config = ProxyConfig(
        context, use_forwarding_for_https=False, assert_hostname=assert_hostname, assert_fingerprint=None
    )
    connection = HTTPSConnection(peer.host, peer.port, proxy=parse_url(proxy.origin), proxy_config=config, **options)
    connection.set_tunnel(parse_url(node.origin).host or "", node.port, proxy.proxy_headers(), proxy.scheme)
    return connection


def _send_chunks(sock: socket.socket, chunks: list[bytes | memoryview], limit_next_wait: Callable[[], None]) -> None:
    """Write a request. `limit_next_wait` sets the timeout of the socket, or raises TimeoutError at the deadline."""
    try:
        for chunk in chunks:
            limit_next_wait()
            sock.sendall(chunk)
    except BrokenPipeError, ConnectionResetError, ssl.SSLEOFError:
        pass  # A node refuses a body that is too large without reading it. Its response can still be read.


def _decompress(response: Response) -> bytes:
    body = response.body.getvalue()
    encoding = response.headers.get("content-encoding")
    return urllib3.HTTPResponse(io.BytesIO(body), {"content-encoding": encoding}).data if body and encoding else body


def _close_all(idle: list[_Connection]) -> None:
    with suppress(IndexError):  # a test for an empty list would race with other threads
        while True:
            idle.pop().sock.close()


def _describe_error(error: BaseException, *, if_timeout: str) -> str:
    """Return the message of an error, or of the error that urllib3 has wrapped in it."""
    wraps_error = error.args and isinstance(error.args[-1], Exception)
    cause = error.args[-1] if wraps_error else (error.__cause__ or error)

    if isinstance(error, TimeoutError) or isinstance(cause, TimeoutError):
        return if_timeout
    return str(cause) or type(cause).__name__
