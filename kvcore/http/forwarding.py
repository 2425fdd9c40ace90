"""Tells whether a request comes from another machine, directly or through a proxy.

A node without tokens listens only on the loopback interface, but a proxy on the same machine would open it to all.
So that node believes any header that names another machine, whoever has sent it: a forged header only harms its sender.
"""

import re
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from litestar.types import HTTPScope

FORWARDING_HEADERS: Final = frozenset((b"x-forwarded-for", b"forwarded", b"x-real-ip"))
_FOR: Final = re.compile(rb"(?:^|[;,])[ \t]*for[ \t]*=([^;,]*)", re.IGNORECASE)
"""Finds the clients in `Forwarded` (RFC 7239)."""
_LOCAL_CLIENTS: Final = frozenset((b"127.0.0.1", b"", b"localhost", b"unix:"))
"""NGINX calls a client of its Unix socket `unix:`. The most common address is here to save parsing it."""


def is_remote(scope: HTTPScope) -> bool:
    """Return True if the connection or a proxy shows that a request comes from another machine."""
    host, _ = scope.get("client") or ("", 0)
    address = None if host == "127.0.0.1" else parse_address(host)  # a Unix socket or a test client has none
    return (address is not None and not address.is_loopback) or is_forwarded_from_afar(scope["headers"])


def is_forwarded_from_afar(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return True if a proxy names a client that is not on this machine. A hidden one, as in `for=unknown`, counts."""
    for name, value in headers:
        if name in FORWARDING_HEADERS:
            clients = _FOR.findall(value) if name == b"forwarded" else value.split(b",")
            if not all(_is_local(client.strip(b' \t"')) for client in clients):
                return True
    return False


def _is_local(client: bytes) -> bool:
    if client in _LOCAL_CLIENTS:
        return True
    address = parse_address(client.decode("latin-1"))
    return address is not None and address.is_loopback


def parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Return the address in a string, without the port that some proxies add and without an IPv6 zone."""
    if text.startswith("["):  # [2001:db8::1]:80
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:  # 192.0.2.1:80
        text = text.partition(":")[0]

    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    # `::ffff:192.0.2.1` is the same client as `192.0.2.1`.
    return getattr(address, "ipv4_mapped", None) or address
