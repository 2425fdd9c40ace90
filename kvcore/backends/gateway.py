"""What a node offers to a plugin that serves clients on a port of its own."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Literal, Protocol

from kvcore.backends.authenticator import Grant
from kvcore.backends.operations import Requester
from kvcore.errors import KvcoreError

RequestKind = Literal["read", "write", "delete", "listing", "batch", "other"]
"""What a request does, for the metrics and `kvctl status`."""


class Claim(Protocol):
    """Memory that counts in the node's budget, `limits.buffered_bytes`. The first 64 KiB of a claim always fit.

    Attributes:
        size_bytes: The memory that the claim holds.
    """

    size_bytes: int

    def add(self, size_bytes: int) -> None:
        """Count bytes, whether or not they fit. A negative size frees memory."""

    def fits(self, size_bytes: int) -> bool:
        """Return True if `take` would succeed."""

    def take(self, size_bytes: int) -> None:
        """Count bytes that have just arrived. Raise `OverloadedError` if they do not fit."""

    async def wait_for(self, size_bytes: int) -> None:
        """Wait until bytes fit, and count them. Raise `OverloadedError` after `limits.read_deadline_s`."""

    def release(self) -> None:
        """Free all memory of the claim. The claim can be used again."""


class Gateway(Protocol):
    """Gives the clients of a plugin the tokens, limits and metrics that the clients of the HTTP API have."""

    @property
    def needs_token(self) -> bool:
        """Whether the node asks for tokens."""

    @property
    def is_memory_exhausted(self) -> bool:
        """Whether the whole memory budget is in use. If so, close a connection that needs more memory."""

    def listen(
        self,
        scheme: str,
        port: int,
        build_protocol: Callable[[], asyncio.Protocol],
        drain: Callable[[], Awaitable[None]],
    ) -> AbstractAsyncContextManager[int]:
        """Accept connections on `http.host` inside the context, with TLS if the node has TLS.

        The node prints a URL with `scheme`, to which it adds "s" for TLS.

        The context yields how many connections you may keep open. A protocol gets its connection before the TLS
        handshake, so that its timeouts cover the handshake, and what it writes before the first data is dropped.

        When the node stops, it closes the port, and gives `drain` up to `http.shutdown_s` to finish the requests.

        Raises:
            SettingsError: the port is in use, or a file for TLS cannot be used.
        """

    async def authenticate(self, token: str) -> Grant | None:
        """Return what a token allows now, or None if it is not valid. A node without tokens allows everything.

        A token can expire or be revoked. So call this again for later requests, and once a second for open connections.

        Raises:
            UnavailableError: the token cannot be checked now.
        """

    def check_rate(self, grant: Grant | None, address: str) -> None:
        """Count a request for the rate limits of its token and its IP address, unless that is a trusted proxy's.

        Raises:
            RateLimitedError: the token or the address sends too many requests.
        """

    def check_entry(self, key: str, value: bytes) -> None:
        """Raise `RequestError` if a key is not valid, or the key or the value is too large for the node or store."""

    def count_request(
        self,
        kind: RequestKind,
        grant: Grant | None,
        address: str,
        duration_s: float,
        error: KvcoreError | None,
        count: int = 1,
    ) -> None:
        """Record `count` equal requests in the metrics, their token's traffic and, with `log.requests`, the log."""

    def count_traffic(self, grant: Grant, count: int) -> None:
        """Record messages that are no requests, such as pings, only in the traffic of their token."""

    def new_claim(self) -> Claim:
        """Return an empty claim, such as for the buffers of a connection. You must release it."""

    def serving(self, requester: Requester | None) -> AbstractContextManager[Claim]:
        """Inside the context, count all that the service loads for this task in a claim, which the context yields.

        The service drops the task's writes if `requester` has gone. If the task serves several clients, pass None, and
        name the client in each `Write` or `TransactionRequest`.
        """

    def turn(
        self, work: Literal["read", "write", "listing", "prefix-deletion"], keys: int = 0
    ) -> AbstractAsyncContextManager[None]:
        """Wait for the turn of a call with this many keys, so that a burst of such calls does not delay small requests.

        For a page of a deletion by prefix, the number of keys does not matter.

        Raises:
            OverloadedError: too many calls wait.
        """
