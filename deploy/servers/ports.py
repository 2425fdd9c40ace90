"""Allocates ports that stay available across server restarts."""

from __future__ import annotations

import random
import socket
from pathlib import Path

__all__ = ("HOST", "free_port", "is_free")

HOST = "127.0.0.1"

_LOWEST = 10_000
_TRIES = 1_000
_given: set[int] = set()


def free_port() -> int:
    """Return a free TCP port of 127.0.0.1. Never returns the same port twice in one process.

    The port is below the ephemeral range. Otherwise an outgoing connection could take the port of a killed server and prevent its
    restart. A client could even connect to itself.

    Raises:
        OSError: none was found.
    """
    end = _first_outgoing_port()
    for _ in range(_TRIES):
        port = random.randrange(_LOWEST, end)
        if port not in _given and is_free(port):
            _given.add(port)
            return port
    raise OSError(f"found no free port of {HOST} from {_LOWEST} to {end - 1}")


def _first_outgoing_port() -> int:
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    except FileNotFoundError:
        return 32_768


def is_free(port: int) -> bool:
    """Return True if a server could listen on a TCP port of 127.0.0.1."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True
