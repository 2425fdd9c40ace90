"""Allocates ports that stay available across server restarts."""

from __future__ import annotations

import random
import socket
from pathlib import Path

__all__ = ("HOST", "free_port", "is_free", "is_listening")

HOST = "127.0.0.1"

_MIN_PORT = 10_000
_PORT_LIMIT = 65_536
_MAX_ATTEMPTS = 1_000
_allocated_ports = {15_672, 25_672, 26_257, 26_379}  # left to the user's own RabbitMQ, CockroachDB and Sentinel


def free_port() -> int:
    """Return a free TCP port of 127.0.0.1. Never returns the same port twice in one process.

    If possible, the port is outside the range that the kernel uses for outgoing connections. Such a connection could
    take the port of a killed server, and the server could then not restart.

    Raises:
        OSError: no port is free.
    """
    ports = _candidates(*_ephemeral_range())
    for _ in range(_MAX_ATTEMPTS):
        port = random.choice(ports)
        if port not in _allocated_ports and is_free(port):
            _allocated_ports.add(port)
            return port
    raise OSError(f"found no free port of {HOST} from {ports[0]} to {ports[-1]}")


def _candidates(first: int, last: int) -> range:
    outside = max(range(_MIN_PORT, first), range(max(_MIN_PORT, last + 1), _PORT_LIMIT), key=len)
    return outside if len(outside) >= _MAX_ATTEMPTS else range(_MIN_PORT, _PORT_LIMIT)


def _ephemeral_range() -> tuple[int, int]:
    try:
        first, last = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
    except FileNotFoundError:
        return 32_768, 65_535
    return int(first), int(last)


def is_listening(port: int) -> bool:
    """Return True if a server accepts connections on a TCP port of 127.0.0.1. Otherwise raise OSError."""
    with socket.create_connection((HOST, port), timeout=2):
        return True


def is_free(port: int) -> bool:
    """Return True if a server could listen on a TCP port of 127.0.0.1."""
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((HOST, port))
        except OSError:
            return False
    return True
