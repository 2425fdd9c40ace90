"""Ending the connection of an attempt that the client gives up, so that the node drops its write."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import Final

__all__ = ("prepare_reset",)

_NO_LINGER: Final = struct.pack("ii", 1, 0)


def prepare_reset(fileno: int) -> None:
    """Tell the node now that the client has gone, and make closing the socket discard what is not delivered yet.

    A plain close is not enough. It does nothing while a forked process has the socket too. And the kernel would go on
    sending the request, so that it could arrive after a partition: see SO_LINGER in socket(7).
    """
    # The sockets of uvloop and of urllib3's TLS have no `shutdown`. OSError: the connection has ended already.
    with suppress(OSError), socket.socket(fileno=socket.dup(fileno)) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        sock.shutdown(socket.SHUT_RDWR)
