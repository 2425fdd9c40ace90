"""The transport of `Client`: urllib3."""

from __future__ import annotations

import io
import queue
import socket
import ssl
from contextvars import ContextVar
from functools import lru_cache
from http.client import HTTPException, HTTPResponse
from time import monotonic
from typing import Any, Final

import urllib3
from urllib3.exceptions import HTTPError, ReadTimeoutError
from urllib3.util.ssltransport import SSLTransport

from kvcore.client._endpoint import UPLOAD_CHUNK_BYTES, Endpoint, get_connect_timeout_s, split_upload
from kvcore.client._reset import prepare_reset
from kvcore.client._responses import ReceivedResponse
from kvcore.client._retry import Call

__all__ = ("Urllib3Transport",)

_NO_RETRIES: Final = urllib3.Retry(total=False)
_deadline_at: Final[ContextVar[float]] = ContextVar("deadline_at")
"""The deadline of the request in progress. urllib3 limits only single waits, so a slow peer could exceed it."""


class Urllib3Transport:
    """Sends each request once. Its caller limits the connections."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        manager = _build_manager(endpoint)
        manager.pool_classes_by_scheme = {
            name: _extend_pool(pool_class, endpoint) for name, pool_class in manager.pool_classes_by_scheme.items()
        }
        self._pool = manager.connection_from_url(endpoint.url)
        self._prefix = endpoint.base.path
        if endpoint.proxy and not endpoint.proxy.is_socks and endpoint.base.scheme == "http":
            self._prefix = endpoint.url  # the proxy forwards the request instead of opening a tunnel

    def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        """Return the response. `timeout_s` limits each wait for the node, and `deadline_s` all of them together.

        Raises:
            UnavailableError: there is no response. `outcome` says whether the request may have been sent.
        """
        headers = {**self._endpoint.headers, **call.headers}
        body: Any = call.body
        if body is not None and len(body) > UPLOAD_CHUNK_BYTES:
            headers["Content-Length"], body = str(len(body)), split_upload(body)
        previous = _deadline_at.set(monotonic() + deadline_s)
        try:
            response = self._pool.urlopen(
                call.method,
                self._prefix + call.target,
                body,
                headers,
                retries=_NO_RETRIES,
                redirect=False,
                assert_same_host=False,
                timeout=_build_timeout(timeout_s),
            )
        except HTTPError as error:
            raise self._endpoint.response_error(_describe_error(error)) from None
        finally:
            _deadline_at.reset(previous)
        return ReceivedResponse(response.status, response.headers, response.data, self._endpoint)

    def close(self) -> None:
        """Close the idle connections. The others are closed when their requests end."""
        self._pool.close()


class _IdleConnections:
    """A stack for urllib3's pool.

    `queue.LifoQueue` can stay locked after an exception from a signal handler, or a fork.
    """

    def __init__(self, maxsize: int) -> None:
        self._connections: list[Any] = []

    def put(self, connection: Any, **_: object) -> None:
        if connection is not None:
            self._connections.append(connection)

    def get(self, **_: object) -> Any:
        try:
            return self._connections.pop()
        except IndexError:
            raise queue.Empty from None

    def qsize(self) -> int:
        return len(self._connections)


class _BorrowedContext:
    """An SSL context for urllib3 that also works if gevent patches `ssl` after the context was created.

    Setting `verify_mode` on such a context recurses without end. urllib3 sets it for each connection, so it sets it on
    this object instead.
    """

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def wrap_socket(self, sock: socket.socket, server_hostname: str | None) -> Any:
        socket_class: type = self._context.sslsocket_class
        if issubclass(socket_class, ssl.SSLSocket):
            return self._context.wrap_socket(sock, server_hostname=server_hostname)
        return SSLTransport(sock, self._context, server_hostname)  # its own sockets would block all greenlets


class _Reader(io.RawIOBase):
    """Reads a socket until the deadline."""

    def __init__(self, file: Any, sock: Any) -> None:
        self._file = file
        self._sock = sock

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> Any:
        _apply_deadline(self._sock)
        return self._file.readinto(buffer)

    def close(self) -> None:
        self._file.close()
        super().close()


class _HttpResponse(HTTPResponse):
    def __init__(self, sock: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(sock, *args, **kwargs)
        self.fp = io.BufferedReader(_Reader(self.fp.detach(), sock))


def _apply_deadline(sock: Any) -> None:
    remaining_s = _deadline_at.get() - monotonic()
    if remaining_s <= 0:
        raise TimeoutError
    if remaining_s < sock.gettimeout():
        sock.settimeout(remaining_s)


def _extend_pool(pool_class: Any, endpoint: Endpoint) -> Any:
    """Return a pool class with our stack, whose connections keep the deadline and raise their own connect error.

    urllib3 has the same errors for a failed TLS handshake or proxy as for a connection that breaks after the request.
    """

    class Connection(pool_class.ConnectionCls):  # type: ignore[misc]  # one of urllib3's connections
        response_class = _HttpResponse
        _socket_class: type | None = None

        @property
        def is_connected(self) -> bool:
            # A socket from before gevent's patches would block all greenlets.
            return self._socket_class is socket.socket and super().is_connected

        def send(self, data: Any) -> None:
            if self.sock is not None:
                _apply_deadline(self.sock)
            super().send(data)

        def getresponse(self) -> Any:
            sock = self.sock
            try:
                return super().getresponse()
            except BaseException:  # also an interrupt; urllib3 closes the socket
                prepare_reset(sock.fileno())
                raise

        def connect(self) -> None:
            timeout_s: float = self.timeout  # type: ignore[has-type]  # set by urllib3
            self.timeout = get_connect_timeout_s(timeout_s)
            try:
                super().connect()
            except (OSError, ValueError, HTTPError, HTTPException) as error:
                raise endpoint.connect_error(_describe_error(error)) from None
            self.timeout, self._socket_class = timeout_s, socket.socket
            self.sock.settimeout(timeout_s)

    return type(pool_class.__name__, (pool_class,), {"ConnectionCls": Connection, "QueueCls": _IdleConnections})


def _describe_error(error: BaseException) -> str:
    """Return the message of the error that urllib3 has wrapped, or "" for a timeout."""
    cause = error.args[-1] if error.args and isinstance(error.args[-1], Exception) else error.__cause__ or error
    return "" if isinstance(cause, TimeoutError | ReadTimeoutError) else str(cause) or type(cause).__name__


@lru_cache(maxsize=16)
def _build_timeout(timeout_s: float) -> urllib3.Timeout:
    return urllib3.Timeout(connect=timeout_s, read=timeout_s)


def _build_manager(endpoint: Endpoint) -> urllib3.PoolManager:
    proxy = endpoint.proxy
    options: dict[str, Any] = {}
    context: Any = endpoint.ssl_context and _BorrowedContext(endpoint.ssl_context)
    if context:
        options |= {"ssl_context": context, "cert_reqs": context.verify_mode}
        if not context.check_hostname:
            options["assert_hostname"] = False
    if proxy is None:
        return urllib3.PoolManager(**options)
    if not proxy.is_socks:
        return urllib3.ProxyManager(
            proxy.origin, proxy_headers=proxy.proxy_headers(), proxy_ssl_context=context, **options
        )
    from urllib3.contrib.socks import SOCKSProxyManager  # noqa: PLC0415 - it needs an optional package

    url = "socks5h" + proxy.origin.removeprefix(proxy.scheme)  # the proxy resolves the name of the node
    return SOCKSProxyManager(url, proxy.username, proxy.password.reveal() if proxy.password else None, **options)
