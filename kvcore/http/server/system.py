"""What the server needs of the operating system: a port, open files, memory, and systemd notification."""

import asyncio
import ctypes
import errno
import logging
import os
import resource
import socket
import struct
import sys
from array import array
from contextlib import suppress
from typing import Any, Final

from kvcore.errors import SettingsError

logger = logging.getLogger(__name__)

_OTHER_FILES: Final = 1024
"""At most this many open files are kept for other things than clients, such as databases and backend servers."""
_MAX_UNSENT_BYTES: Final = 64 << 10
_TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""A Python that was built with old headers, such as conda-forge's, lacks the name. The number is from linux/tcp.h."""
_M_ARENA_MAX: Final = -8
"""From malloc.h of glibc."""
_SO_ATTACH_FILTER: Final = 26
"""From asm-generic/socket.h of Linux."""


def create_socket(host: str, port: int) -> tuple[socket.socket, tuple[Any, ...]]:
    """Return a socket for a server, and the address to bind it to. The system decides whether `::` includes IPv4."""
    addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, kind, proto, _, address = addresses[0]

    listener = socket.socket(family, kind, proto)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return listener, address


def bind_socket(section: str, host: str, port: int) -> socket.socket:
    """Return a socket that is bound but does not listen yet, so that clients are refused while the process starts.

    `section` names the settings that host and port come from.

    Raises:
        SettingsError: this machine does not have the address, or the port is in use.
    """
    try:
        listener, address = create_socket(host, port)
    except (OSError, UnicodeError) as error:
        raise SettingsError(f"{section}.host: cannot listen on {host}: {error}") from None

    try:
        listener.bind(address)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRNOTAVAIL:
            raise SettingsError(f"{section}.host: this machine does not have the address {host}") from None
        hint = f"choose another one with --port or KVCORE_{section.upper()}__PORT"
        raise SettingsError(f"{section}.port: cannot listen on {host}:{port}: {error.strerror}; {hint}") from None
    return listener


def raise_file_limit(max_connections: int) -> int:
    """Raise the limit of open files as needed. Return how many connections it allows, at most `max_connections`.

    Half of the open files, at most 1,024, are kept for databases and connections to servers.
    """
    soft = _allow_files(max_connections + _OTHER_FILES)
    reserved_files = min(_OTHER_FILES, soft // 2)
    allowed = min(max_connections, soft - reserved_files)
    if allowed < max_connections:
        logger.warning(
            "the system allows %d open files, so at most %d connections are served instead of limits.connections = %d."
            " To serve more, raise the hard limit (ulimit -Hn, LimitNOFILE)",
            soft,
            allowed,
            max_connections,
        )
    return allowed


def raise_file_limit_for_port(max_connections: int) -> int:
    """Raise the limit of open files for a second port. Return how many connections that port may have.

    If the first port may take all files for clients, the second port gets half of the files that are kept for others.
    """
    soft = _allow_files(2 * max_connections + _OTHER_FILES)
    reserved_files = min(_OTHER_FILES, soft // 2)
    return min(max_connections, max(soft - reserved_files - max_connections, reserved_files // 2))


def _allow_files(required_files: int) -> int:
    """Raise the limit of open files as far as needed and possible. Return it, but at most `required_files`."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= required_files:
        return required_files

    new_limit = required_files if hard == resource.RLIM_INFINITY else min(required_files, hard)
    with suppress(ValueError, OSError):  # macOS has another limit, `kern.maxfilesperproc`, below the hard one
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))
        return new_limit
    return soft


def use_one_heap() -> None:
    """Make glibc allocate for all threads in one heap. With a heap for each thread, each would keep its peak size."""
    _call_libc("mallopt", _M_ARENA_MAX, 1)


def return_free_memory() -> None:
    """Make glibc return its free memory to the kernel.

    Python keeps small objects in arenas of its own, so it cannot reuse what large values have left free in glibc's
    heap. After a flood of large values, the process would otherwise grow further.
    """
    _call_libc("malloc_trim", 0)


def _call_libc(name: str, *arguments: int) -> None:
    if sys.platform == "linux":
        function = getattr(ctypes.CDLL(None), name, None)
        if function is not None:  # musl lacks glibc's functions
            function(*arguments)


def limit_unsent_bytes(transport: asyncio.BaseTransport) -> None:
    """Make the kernel take more data as soon as the client has read a little: see TCP_NOTSENT_LOWAT in tcp(7).

    By default the kernel's buffer can have megabytes, and takes more data only when a third of it is free. The node
    would then see no progress for a long time, and a slow client would look like a client that does not read.
    """
    if _TCP_NOTSENT_LOWAT is None:
        return

    connection = transport.get_extra_info("socket")
    if connection is not None:
        with suppress(OSError):  # the connection has just ended
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _MAX_UNSENT_BYTES)


def notify_ready() -> None:
    """Tell systemd that the process is ready, if it was started with `Type=notify`: see sd_notify(3)."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):  # an abstract socket, whose name begins with a zero byte
        address = "\0" + address.removeprefix("@")

    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.setblocking(False)
        manager.sendto(b"READY=1", address)


def ignore_new_connections(listener: socket.socket) -> None:
    """On Linux, drop the SYN packet of each new connection. The client tries again a second later."""
    if sys.platform == "linux":
        instructions = (  # classic BPF, see socket(7)
            (0x30, 0, 0, 13),  # load the TCP flags
            (0x45, 0, 1, 0x02),  # unless SYN is set, skip the next instruction
            (0x06, 0, 0, 0),  # drop the packet
            (0x06, 0, 0, 0xFFFF_FFFF),  # keep the packet
        )
        # The kernel takes a `struct sock_fprog`: the number of instructions, and their address in memory.
        program = array("B", b"".join(struct.pack("HBBI", *instruction) for instruction in instructions))
        address, _ = program.buffer_info()

        with suppress(OSError):  # a sandbox may not allow it
            listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", len(instructions), address))
