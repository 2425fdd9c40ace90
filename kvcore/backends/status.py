"""What a backend tells operators about its connections and servers."""

from collections.abc import Sequence
from typing import Literal, Protocol

import msgspec


class PoolStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The connections that a backend uses for its calls.

    Attributes:
        open: The number of open connections.
        in_use: How many of them are serving a call.
        limit: The maximum number of connections, at which further calls wait. None: there is no limit.
        retries: How many statements and connection attempts the backend has repeated since it was opened.
    """

    open: int
    in_use: int
    limit: int | None
    retries: int


class ServerState(msgspec.Struct, frozen=True, kw_only=True):
    """A server of a backend.

    Attributes:
        address: `host:port` or the path of a socket. Never a URL, which might contain a password.
        role: The server's own term for its role, such as "master".
        status: Whether the server works.
        version: The product and its version, such as "Redis 7.2.4". Empty if it is unknown.
        detail: What is wrong, if anything.
    """

    address: str
    role: str
    status: Literal["up", "degraded", "down"]
    version: str = ""
    detail: str = ""


class Status(Protocol):
    """The capability STATUS of a backend. Inherit from this class, and override what the backend can tell."""

    def pool(self) -> PoolStats | None:
        """Return the statistics of the connections for `/metrics`, or None if there are none. Do no I/O."""
        return None

    def warnings(self) -> Sequence[str]:
        """Return the conditions on the servers that endanger data, as last seen, each with a remedy. Do no I/O.

        `/health` calls this after `ping`. With any warning, the node is degraded.
        """
        return ()

    async def servers(self) -> Sequence[ServerState]:
        """Ask all servers for their state at the same time, and return within about two seconds.

        Report a server that does not reply as "down", instead of raising `UnavailableError`. While somebody has the
        cluster view open, a node calls this once a second for a cache, and every five seconds for a queue or store.
        """
        return ()
