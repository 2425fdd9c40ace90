"""Allocates ports that stay available across server restarts."""

import random
import socket
from contextlib import suppress
from pathlib import Path

HOST = "127.0.0.1"

_MIN_PORT = 10_000
_PORT_LIMIT = 65_536
_MIN_CANDIDATES = 4_000
_BLOCK_SIZE = 100
_WELL_KNOWN_PORTS = {15_672, 25_672, 26_257, 26_379}  # left to the user's own RabbitMQ, CockroachDB and Sentinel
_reserved_ports: list[int] = []


def free_port() -> int:
    """Return a free TCP port of 127.0.0.1. While this process runs, no other call in any process returns that port.

    If possible, the port is outside the range that the kernel uses for outgoing connections. Such a connection could
    take the port of a killed server, and the server could then not restart.

    Raises:
        OSError: no port is free.
    """
    while True:
        if not _reserved_ports:
            _reserved_ports.extend(_reserve_block())

        port = _reserved_ports.pop()
        if port not in _WELL_KNOWN_PORTS and is_free(port):
            return port


def _reserve_block() -> range:
    """Reserve consecutive ports until this process exits, or raise OSError.

    A port looks free until its server has started, and again while the server restarts. Without a reservation, a
    parallel test run could give the port to another server in that time. The lock of a block is a UDP socket on its
    first port, because that works between users and leaves nothing behind after a crash.
    """
    ports = _candidates(*_ephemeral_range())
    blocks = [ports[start : start + _BLOCK_SIZE] for start in range(0, len(ports) - _BLOCK_SIZE, _BLOCK_SIZE)]
    random.shuffle(blocks)

    for block in blocks:
        with socket.socket(type=socket.SOCK_DGRAM) as lock, suppress(OSError):
            lock.bind((HOST, block[0]))
            lock.detach()  # keeps the socket open
            return block[1:]

    raise OSError(f"found no free port of {HOST} from {ports[0]} to {ports[-1]}")


def _candidates(first: int, last: int) -> range:
    outside = max(range(_MIN_PORT, first), range(max(_MIN_PORT, last + 1), _PORT_LIMIT), key=len)
    return outside if len(outside) >= _MIN_CANDIDATES else range(_MIN_PORT, _PORT_LIMIT)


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
