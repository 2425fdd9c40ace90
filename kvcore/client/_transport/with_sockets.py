"""The transport of `Client`: a pool of sockets. `http11` has their messages.

urllib3's pools are not used, for three reasons. A pool raises the same errors whether or not the request was sent.
It hides the socket, which `reset_connection` needs. And its lock stays held if a signal handler raises an exception at
the wrong moment, as Ctrl-C and the time limits of Celery do.
"""

import os
import select
import socket
import ssl
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from time import monotonic
from typing import Any, Final

from kvcore.client._calls.responses import ReceivedResponse, decode_body, may_be_local_outage
from kvcore.client._calls.retry import Call
from kvcore.client._endpoint.endpoint import (
    CHUNK_BYTES,
    CONNECT_TIMED_OUT,
    RESPONSE_TIMED_OUT,
    Endpoint,
    get_connect_timeout_s,
    reset_connection,
    split_upload,
)
from kvcore.client._endpoint.failures import MAX_IDLE_S
from kvcore.client._transport.addresses import connect
from kvcore.client._transport.http11 import Response, format_head
lazy from kvcore.client._endpoint.with_urllib3 import start_tls

_NO_CONTEXT: Final = nullcontext()
_METHODS_WITH_BODY: Final = ("PUT", "POST", "PATCH")


class SocketTransport:
    """Sends each request once. Any thread may use it. The dispatcher limits the number of connections."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._failures = endpoint.failures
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
        started_at = monotonic()
        deadline_at = started_at + deadline_s
        chunks = self._format_request(call)
        connection = self._take_idle_connection(started_at) or self._connect(timeout_s)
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
            body = decode_body(response.body.getvalue(), response.headers)
        except BaseException as error:  # also an interrupt; raised again
            if pid == os.getpid():  # a greenlet that a forked process has inherited must not reset its parent's socket
                reset_connection(sock.fileno())
            sock.close()

            elapsed_s = monotonic() - started_at
            if not isinstance(error, OSError):
                if not call.is_long_poll:
                    self._failures.record_interruption(connection.address, connection.generation, elapsed_s)
                raise
            if call.expects_response_within(timeout_s):
                self._failures.record_silence(connection.address, connection.generation, timeout_s, elapsed_s)
            raise self._endpoint.response_error(_describe_error(error, if_timeout=RESPONSE_TIMED_OUT)) from error

        received = ReceivedResponse(response.status, response.headers, body, self._endpoint)
        self._failures.record_response(
            connection.address, connection.generation, is_outage=may_be_local_outage(received, call.target)
        )
        self._give_back(connection, is_reusable=response.keeps_connection)
        return received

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

    def _take_idle_connection(self, now: float) -> _Connection | None:
        while True:
            try:
                connection = self._idle.pop()
            except IndexError:
                return None

            may_be_dead = connection.generation != self._failures.generation or now - connection.idle_since > MAX_IDLE_S
            if not may_be_dead and connection.is_reusable():
                return connection
            connection.sock.close()

    def _give_back(self, connection: _Connection, *, is_reusable: bool) -> None:
        if is_reusable:
            connection.idle_since = monotonic()
            self._idle.append(connection)
        else:
            connection.sock.close()

        # If the transport was closed during the request, closing it again closes this connection too.
        if self._is_closed:
            self.close()

    def _connect(self, timeout_s: float) -> _Connection:
        endpoint = self._endpoint
        peer = endpoint.proxy or endpoint.base
        timeout_s = get_connect_timeout_s(timeout_s)
        address = ""

        try:
            sock, address = connect(peer.host, peer.port, timeout_s, self._failures)
            if endpoint.ssl_context is not None:
                sock = start_tls(endpoint, sock, timeout_s)
        except (OSError, ValueError) as error:
            if address:  # the handshake has failed
                self._failures.record_silence(address, self._failures.generation, timeout_s, elapsed_s=0)
            raise endpoint.connect_error(_describe_error(error, if_timeout=CONNECT_TIMED_OUT)) from error
        return _Connection(sock, address, self._failures.generation)


class _Connection:
    def __init__(self, sock: Any, address: str, generation: int) -> None:
        self.sock: socket.socket = sock
        self.address = address
        self.generation = generation
        self.idle_since = 0.0
        self._socket_class = socket.socket

    def is_reusable(self) -> bool:
        # gevent's patches replace `socket.socket`. A socket of the old class would block all greenlets.
        if self._socket_class is not socket.socket:
            return False

        # An idle socket is readable if the node has closed it. select() fails for high descriptors, but Windows and
        # eventlet have no poll().
        if not hasattr(select, "poll"):
            return not select.select([self.sock], [], [], 0)[0]
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return not poll.poll(0)


def _send_chunks(sock: socket.socket, chunks: list[bytes | memoryview], limit_next_wait: Callable[[], None]) -> None:
    """Write a request. `limit_next_wait` sets the timeout of the socket, or raises TimeoutError at the deadline."""
    try:
        for chunk in chunks:
            limit_next_wait()
            sock.sendall(chunk)
    except BrokenPipeError, ConnectionResetError, ssl.SSLEOFError:
        pass  # A node refuses a body that is too large without reading it. Its response can still be read.


def _close_all(idle: list[_Connection]) -> None:
    with suppress(IndexError):  # a test for an empty list would race with other threads
        while True:
            idle.pop().sock.close()


def _describe_error(error: Exception, *, if_timeout: str) -> str:
    return if_timeout if isinstance(error, TimeoutError) else str(error) or type(error).__name__
