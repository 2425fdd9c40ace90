"""Connecting to a name with several IP addresses, for `Client`. aiohttp does the same for `AsyncClient`."""

import os
import selectors
import socket
import sys
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from time import monotonic
from typing import Any, Final
lazy import ctypes

from kvcore.client._endpoint.failures import Failures

NEXT_ADDRESS_DELAY_S: Final = 0.25
"""If an address has not accepted a connection within this time, the next one is tried beside it (RFC 8305)."""


def connect(host: str, port: int, timeout_s: float, failures: Failures) -> tuple[socket.socket, str]:
    """Return a socket to the first address of a name that accepts the connection, and that address.

    `socket.create_connection` would wait the whole timeout for each address that is silent.

    Raises:
        OSError: the name is unknown, or no address has accepted the connection in time.
    """
    found: list[Any] = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    untried = deque(failures.sort(found, lambda each: each[4][0]))
    deadline_at = monotonic() + timeout_s
    pending: dict[Any, str] = {}
    last_error = OSError(f"{host} has no address")

    try:
        while untried or pending:
            if untried:
                family, _, _, _, target = untried.popleft()
                try:
                    pending[_begin_connection(family, target)] = target[0]
                except OSError as error:  # for example, this machine has no route for IPv6
                    last_error = error
                    continue

            remaining_s = max(deadline_at - monotonic(), 0)
            ended = _wait_for_any(pending, min(remaining_s, NEXT_ADDRESS_DELAY_S))
            if not (ended or remaining_s):
                raise TimeoutError

            for sock in ended:
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if not code:
                    sock.settimeout(timeout_s)
                    return sock, pending.pop(sock)
                last_error = _build_error(code)
                failures.avoid(pending.pop(sock))
                sock.close()
        raise last_error
    finally:
        for sock, address in pending.items():
            failures.avoid(address)
            sock.close()


def _begin_connection(family: int, target: Any) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setblocking(False)
        with suppress(BlockingIOError):
            sock.connect(target)
    except BaseException:  # also an interrupt; raised again
        sock.close()
        raise
    return sock


def _wait_for_any(sockets: Iterable[socket.socket], timeout_s: float) -> list[Any]:
    """Return the sockets that have connected or failed."""
    with selectors.DefaultSelector() as selector:
        for sock in sockets:
            selector.register(sock, selectors.EVENT_WRITE)
        return [key.fileobj for key, _ in selector.select(timeout_s)]


def _build_error(code: int) -> OSError:
    if sys.platform == "win32":  # `os.strerror` lacks the codes of its sockets
        return ctypes.WinError(code)
    return OSError(code, os.strerror(code))
