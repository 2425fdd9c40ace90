"""Shares the TLS, tokens, limits and metrics of the HTTP server with plugins that have a port of their own."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, Final

from kvcore.backends.authenticator import UNRESTRICTED, Grant
from kvcore.backends.capabilities import Capability
from kvcore.backends.gateway import RequestKind
from kvcore.backends.operations import Requester
from kvcore.errors import AccessError, KvcoreError, RateLimitedError, SettingsError
from kvcore.http.middleware import Middleware
from kvcore.http.monitor import REFUSALS
from kvcore.http.problems import problem_response
from kvcore.http.server.system import create_socket, raise_file_limit_for_port
from kvcore.http.server.tls import TlsLayer, load_tls
from kvcore.node.auth.authentication import check_grant, report_authenticator_bug
from kvcore.node.instance import Node
from kvcore.node.logs import announce
from kvcore.node.memory import MemoryClaim
from kvcore.node.requester import CURRENT_REQUESTER

_BACKLOG: Final = 2048
_OPERATIONS: Final[dict[RequestKind, str]] = {
    "read": "getRawValue",
    "write": "putRawValue",
    "delete": "deleteRawValue",
    "listing": "listKeys",
    "batch": "runBatch",
    "other": "none",
}
"""A request counts as the HTTP operation that does the same, so that every alert and dashboard covers it."""


class _AddressLimitedError(RateLimitedError):
    """As over HTTP, this refusal does not count against the token."""


class NodeGateway:
    """Implements `kvcore.backends.gateway.Gateway`. With `is_mounted`, another server runs the node."""

    def __init__(self, node: Node, middleware: Middleware, *, is_mounted: bool = False) -> None:
        self.needs_token = node.authenticator is not None
        self.check_entry = node.service.validator.check_entry
        self._node = node
        self._limiter = middleware.limiter
        self._monitor = middleware.monitor
        self._limits_addresses = node.settings.limits.address_rate_per_s is not None
        self._drains: dict[asyncio.Server, Callable[[], Awaitable[None]]] = {}
        self._handshakes: dict[TlsLayer, None] = {}

        # Such a server may start several processes with the same settings. They can take turns on one port only if
        # they have the same keys.
        self._shares_ports = is_mounted and Capability.SHARED in node.tiers["store"].backend.capabilities

    @property
    def is_memory_exhausted(self) -> bool:
        """Whether the whole memory budget is in use."""
        return self._node.memory.used_bytes >= self._node.memory.max_bytes

    @asynccontextmanager
    async def listen(
        self,
        scheme: str,
        port: int,
        build_protocol: Callable[[], asyncio.Protocol],
        drain: Callable[[], Awaitable[None]],
    ) -> AsyncIterator[int]:
        """Accept connections inside the context, and yield how many may be open."""
        settings = self._node.settings
        host = settings.http.host
        if port == settings.http.port:  # binding would succeed, because the HTTP server does not listen yet
            raise SettingsError(f"the port {port} is also http.port: choose another port")

        tls = load_tls(settings.http)
        if tls is not None:
            build_protocol = partial(TlsLayer, build_protocol, tls, self._handshakes, self._node.memory)

        try:
            server = await self._create_server(build_protocol, host, port)
        except OSError as error:
            raise SettingsError(f"cannot listen on {host}:{port}: {error.strerror}; choose another port") from None

        url_host = f"[{host}]" if ":" in host else host
        announce(f"{scheme:8} {scheme}{'' if tls is None else 's'}://{url_host}:{port}")
        self._drains[server] = drain
        try:
            yield raise_file_limit_for_port(settings.limits.connections)
        finally:
            del self._drains[server]
            server.close()

    async def _create_server(
        self, build_protocol: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> asyncio.Server:
        loop = asyncio.get_running_loop()
        is_ipv6 = ":" in host
        if not is_ipv6:  # a name can have several addresses, and the event loop listens on all of them
            return await loop.create_server(build_protocol, host, port, backlog=_BACKLOG, reuse_port=self._shares_ports)

        # The event loop would set IPV6_V6ONLY, so `::` would refuse the IPv4 clients that the HTTP port takes.
        listener, address = create_socket(host, port)
        try:
            if self._shares_ports:
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            listener.bind(address)
            return await loop.create_server(build_protocol, sock=listener, backlog=_BACKLOG)
        except OSError:
            listener.close()
            raise

    async def drain(self) -> None:
        """Close the ports of all plugins, and let the plugins finish their requests."""
        for server in self._drains:
            server.close()

        with suppress(TimeoutError):
            async with asyncio.timeout(self._node.settings.http.shutdown_s):
                await asyncio.gather(*(drain() for drain in self._drains.values()))

    async def authenticate(self, token: str) -> Grant | None:
        """Return what a token allows now, or None."""
        authenticator = self._node.authenticator
        if authenticator is None:
            return UNRESTRICTED

        try:
            grant = await authenticator.authenticate(token)
            check_grant(grant)
        except AccessError:
            return None
        except KvcoreError:
            raise
        except Exception as error:  # noqa: BLE001 - a plugin can raise anything
            raise report_authenticator_bug(authenticator, error) from None
        return grant

    def check_rate(self, grant: Grant | None, address: str) -> None:
        """Raise `RateLimitedError` if the address or the token sends too many requests."""
        # A proxy for TCP does not name its clients, so they would all share the limit of the proxy's address.
        if self._limits_addresses and not self._limiter.is_trusted_proxy(address):
            try:
                self._limiter.check_address(_build_scope(address))
            except RateLimitedError as error:
                raise _AddressLimitedError(str(error), retry_after_s=error.retry_after_s) from None

        if self._limiter.limits_tokens and grant is not None:
            self._limiter.check_token_rate(grant)

    def count_request(
        self,
        kind: RequestKind,
        grant: Grant | None,
        address: str,
        duration_s: float,
        error: KvcoreError | None,
        count: int = 1,
    ) -> None:
        """Record finished requests."""
        operation = _OPERATIONS[kind]
        status = 200 if error is None else problem_response(error).status
        self._monitor.durations(operation, status).observe(duration_s, count)

        token_name = grant.name if self.needs_token and grant is not None else ""
        if token_name and not isinstance(error, _AddressLimitedError):
            self._node.token_usage.count_requests(token_name, count)
            if status in REFUSALS:
                for _ in range(count):
                    self._node.token_usage.count_refusal(token_name, REFUSALS[status])

        if self._monitor.logs_requests:
            for _ in range(count):
                self._monitor.log(_build_scope(address), "", operation, status, duration_s, token_name)

    def count_traffic(self, grant: Grant, count: int) -> None:
        """Record messages that are no requests."""
        if self.needs_token and grant.name:
            self._node.token_usage.count_requests(grant.name, count)

    def new_claim(self) -> MemoryClaim:
        """Return an empty claim."""
        return MemoryClaim(self._node.memory)

    @contextmanager
    def serving(self, requester: Requester | None) -> Iterator[MemoryClaim]:
        """Give the current task a memory claim and a client."""
        token = CURRENT_REQUESTER.set(lambda: requester)
        try:
            with MemoryClaim(self._node.memory, is_group=requester is None) as claim:
                yield claim
        finally:
            CURRENT_REQUESTER.reset(token)

    def turn(self, work: str, keys: int = 0) -> AbstractAsyncContextManager[None]:
        """Return the turn of a call with many keys."""
        turns = self._limiter.turns
        if work == "listing":
            return turns.listing(keys)
        if work == "prefix-deletion":
            return turns.deletion()
        return turns.keys(keys, has_writes=work == "write")


def _build_scope(address: str) -> Any:
    """Return the parts of an HTTP request by which the limiter and the log find its caller."""
    return {"client": (address, 0), "path": "", "headers": ()}
