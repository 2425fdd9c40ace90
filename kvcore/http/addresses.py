"""The address that a request comes from, behind any trusted proxies."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

from litestar.types import HTTPScope

__all__ = ("ClientAddressResolver",)

_IPV6_PREFIX: Final = 64
"""A provider gives each customer at least such a network, so its addresses count as one caller."""
_MAX_HOPS: Final = 16


class ClientAddressResolver:
    """Finds the caller behind trusted proxies.

    Each proxy appends the address that asked it to `X-Forwarded-For`. So the header is read from its end, as long as the
    addresses are those of trusted proxies. The client controls anything before them.
    """

    def __init__(self, trusted_proxies: Iterable[str] = ()) -> None:
        self._trusted = tuple(map(ip_network, trusted_proxies))
        self._classify_cached = lru_cache(4096)(self._classify)

    def caller(self, scope: HTTPScope) -> str:
        """Return the address or network that a request counts for."""
        client = scope["client"]
        caller, is_trusted = self._classify_cached(client[0] if client else "")
        if is_trusted:
            forwarded_for = b",".join(value for name, value in scope["headers"] if name == b"x-forwarded-for")
            for hop in reversed(forwarded_for.rsplit(b",", _MAX_HOPS)[-_MAX_HOPS:]):
                address = _parse_address(hop.decode("latin-1").strip())
                if address is None:
                    break
                caller, is_trusted = self._classify_cached(str(address))
                if not is_trusted:
                    break
        return caller

    def _classify(self, text: str) -> tuple[str, bool]:
        """Return what an address counts for, and True if it is a trusted proxy."""
        address = _parse_address(text)
        if address is None:
            return text, False
        is_trusted = any(address in network for network in self._trusted)
        if address.version == 6:
            return str(ip_network((address, _IPV6_PREFIX), strict=False)), is_trusted
        return str(address), is_trusted


def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Return the address in a string, without the port that some proxies add and without an IPv6 zone."""
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address
