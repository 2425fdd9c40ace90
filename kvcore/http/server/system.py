"""What the server needs of the operating system: a port, open files, and a word to systemd."""

from __future__ import annotations

import errno
import logging
import os
import resource
import socket
import struct
import sys
from array import array
from contextlib import suppress
from typing import Final

from kvcore.errors import SettingsError

__all__ = ("bound", "connections_allowed", "ignore_new_connections", "notify_ready")

logger = logging.getLogger(__name__)

_OTHER_FILES: Final = 1024
"""Open files, at most, that are not connections of clients: databases, connections to servers."""


def bound(table: str, host: str, port: int) -> socket.socket:
    """Return a socket that is bound but does not listen yet, so that clients are refused while the process starts.

    `table` names the settings that host and port come from.

    Raises:
        SettingsError: this machine does not have the address, or the port is in use.
    """
    try:
        family, kind, proto, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        listener = socket.socket(family, kind, proto)
    except (OSError, UnicodeError) as error:
        raise SettingsError(f"{table}.host: cannot listen on {host}: {error}") from None
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind(address)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRNOTAVAIL:
            raise SettingsError(f"{table}.host: this machine does not have the address {host}") from None
        hint = f"choose another one with --port or KVCORE_{table.upper()}__PORT"
        raise SettingsError(f"{table}.port: cannot listen on {host}:{port}: {error.strerror}; {hint}") from None
    return listener


def connections_allowed(wanted: int) -> int:
    """Raise the limit of open files as far as needed, and return how many connections it allows, at most `wanted`.

    Half of the open files, at most 1,024, are kept for databases and connections to servers.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + _OTHER_FILES
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    raised = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    with suppress(ValueError, OSError):  # macOS has another limit, `kern.maxfilesperproc`, below the hard one
        resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
        soft = raised
    allowed = min(wanted, soft - min(_OTHER_FILES, soft // 2))
    if allowed < wanted:
        logger.warning(
            "the system allows %d open files, so at most %d connections are served instead of limits.connections = %d."
            " To serve more, raise the hard limit (ulimit -Hn, LimitNOFILE)",
            soft,
            allowed,
            wanted,
        )
    return allowed


def notify_ready() -> None:
    """Tell systemd that the process serves, if it was started with `Type=notify`: see sd_notify(3)."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):  # an abstract socket, whose name begins with a zero byte
        address = "\0" + address[1:]
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.setblocking(False)
        manager.sendto(b"READY=1", address)


def ignore_new_connections(listener: socket.socket) -> None:
    """On Linux, drop the first packet of each new connection. Its client sends it again a second later."""
    if sys.platform == "linux":
        # Classic BPF, see socket(7): load the TCP flags; if SYN is set, drop the packet; otherwise keep it.
        steps = ((0x30, 0, 0, 13), (0x45, 0, 1, 0x02), (0x06, 0, 0, 0), (0x06, 0, 0, 0xFFFF_FFFF))
        program = array("B", b"".join(struct.pack("HBBI", *step) for step in steps))
        so_attach_filter = 26
        with suppress(OSError):  # a sandbox may not allow it
            listener.setsockopt(
                socket.SOL_SOCKET, so_attach_filter, struct.pack("HP", len(steps), program.buffer_info()[0])
            )
