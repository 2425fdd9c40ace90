"""Limits on concurrent requests, and rate limits for each address and token."""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from ipaddress import ip_network
from typing import Final

from litestar.types import HTTPScope

from kvcore.backends.authenticator import UNRESTRICTED, Grant
from kvcore.config.settings import Settings
from kvcore.errors import OverloadedError, RateLimitedError
from kvcore.http.forwarding import parse_address
from kvcore.http.turns import Turns
from kvcore.node.auth.rate_limit import optional_rate_limit
from kvcore.node.auth.usage import TokenUsage
from kvcore.node.metrics.families import Metrics

_EXEMPT_PATHS: Final = frozenset(("/health/live", "/health/ready"))
"""Load balancers ask these paths. If a busy node refused them, it would be taken out of service."""
_IPV6_PREFIX: Final = 64
"""A provider gives each customer at least such a network, so its addresses count as one caller."""
_MAX_HOPS: Final = 16
_MAX_ADDRESS_CHARS: Final = 64
"""Another ASGI server may take the address of a client from `X-Forwarded-For`, which can have any text."""


class Limiter:
    """The limits on requests in `[limits]`. Each refusal is counted in the metrics."""

    def __init__(self, settings: Settings, metrics: Metrics, usage: TokenUsage) -> None:
        limits = settings.limits
        self._count_rejection = metrics.http.count_limit_hit
        self._max_concurrent = limits.concurrent_requests

        resolver = ClientAddressResolver(settings.http.trusted_proxies)
        self.caller = resolver.caller
        self.apply_forwarded = resolver.apply_forwarded
        self.is_trusted_proxy = resolver.is_trusted_proxy
        self._by_address = optional_rate_limit(limits.address_rate_per_s, limits.address_burst)
        self.check_token_rate = usage.check_rate
        self.limits_tokens = usage.has_rate_limit

        self.turns = Turns(limits, metrics)
        self._limits = limits
        self._watchers: Counter[str] = Counter()
        metrics.changes.watchers.set_function(self._watchers.total)

    @contextmanager
    def track_watcher(self, grant: Grant) -> Iterator[None]:
        """Count a watcher. Raise RateLimitedError if its token has too many, and OverloadedError if the node has."""
        watchers = self._watchers
        limits = self._limits
        if grant is not UNRESTRICTED and watchers[grant.name] >= limits.token_watchers:
            self._count_rejection("token-watchers")
            raise RateLimitedError(
                f"this token has reached limits.token_watchers ({limits.token_watchers}): close a watcher"
            )
        if watchers.total() >= limits.watchers:
            self._count_rejection("watchers")
            raise OverloadedError(f"this node has reached limits.watchers ({limits.watchers}): try again")

        watchers[grant.name] += 1
        try:
            yield
        finally:
            watchers[grant.name] -= 1
            if not watchers[grant.name]:
                del watchers[grant.name]

    def may_refuse(self, active_requests: int) -> bool:
        """Return False if `check_concurrency` and `check_address` would allow any request."""
        return active_requests > self._max_concurrent or self._by_address is not None

    def check_concurrency(self, path: str, active_requests: int) -> None:
        """Raise OverloadedError if too many requests are being served, this one included."""
        if active_requests > self._max_concurrent and path not in _EXEMPT_PATHS:
            self._count_rejection("concurrent-requests")
            raise OverloadedError(f"{self._max_concurrent} requests are being served already: try again")

    def check_address(self, scope: HTTPScope) -> None:
        """Raise RateLimitedError if the address of a request sends too many."""
        if self._by_address is not None and scope["path"] not in _EXEMPT_PATHS:
            wait_s = self._by_address.take(self.caller(scope))
            if wait_s:
                self._count_rejection("address-rate")
                raise RateLimitedError("this address sends too many requests", retry_after_s=wait_s)


class ClientAddressResolver:
    """Finds the caller behind trusted proxies.

    Each proxy appends the address of its client to `X-Forwarded-For`. So the header is read from its end, up to the
    first address that is not a trusted proxy. The addresses before that one could be forged.
    """

    def __init__(self, trusted_proxies: Iterable[str] = ()) -> None:
        self._trusted = tuple(map(ip_network, trusted_proxies))
        self._classify_cached = lru_cache(4096)(self._classify)

    def caller(self, scope: HTTPScope) -> str:
        """Return the address or IPv6 network whose rate limit applies to a request."""
        client = scope["client"]
        caller, is_trusted = self._classify_cached(client[0][:_MAX_ADDRESS_CHARS] if client else "")
        address = self._find_forwarded_address(scope) if is_trusted else None
        return self._classify_cached(address)[0] if address else caller

    def apply_forwarded(self, scope: HTTPScope) -> None:
        """Put the client's address and scheme into the scope, if the request comes from a trusted proxy."""
        client = scope["client"]
        if not client or not self.is_trusted_proxy(client[0][:_MAX_ADDRESS_CHARS]):
            return

        if address := self._find_forwarded_address(scope):
            scope["client"] = (address, 0)

        # Only the last entry is the proxy's own.
        scheme = _join_headers(scope, b"x-forwarded-proto").rpartition(b",")[2].strip().lower()
        if scheme in (b"http", b"https"):
            scope["scheme"] = scheme.decode()

    def _find_forwarded_address(self, scope: HTTPScope) -> str | None:
        """Return the address of the client that a trusted proxy reports, or None."""
        # Each proxy appends the address of its client. So go back from the end to the first address that is not a
        # trusted proxy. Any earlier address could be forged.
        found = None
        last_hops = _join_headers(scope, b"x-forwarded-for").rsplit(b",", _MAX_HOPS)[-_MAX_HOPS:]
        for hop in reversed(last_hops):
            address = parse_address(hop.decode("latin-1").strip())
            if address is None:
                break
            found = str(address)
            if not self.is_trusted_proxy(found):
                break
        return found

    def is_trusted_proxy(self, address: str) -> bool:
        """Return True if an IP address is in `http.trusted_proxies`."""
        _, is_trusted = self._classify_cached(address)
        return is_trusted

    def _classify(self, text: str) -> tuple[str, bool]:
        """Return the caller that an address belongs to, and True if the address is a trusted proxy."""
        address = parse_address(text)
        if address is None:
            return text, False

        is_trusted = any(address in network for network in self._trusted)
        if address.version == 6:
            return str(ip_network((address, _IPV6_PREFIX), strict=False)), is_trusted
        return str(address), is_trusted


def _join_headers(scope: HTTPScope, name: bytes) -> bytes:
    return b",".join(value for candidate, value in scope["headers"] if candidate == name)
