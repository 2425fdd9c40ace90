"""What a backend tells operators about its connections and servers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, Protocol

import msgspec

__all__ = ("PoolStats", "ServerState", "Status")


class PoolStats(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The connections that a backend uses for its calls.

    `open` and `in_use` are numbers of connections. At `limit`, calls wait; None: there is no limit. `retries` counts
    statements and connection attempts that the backend has repeated since it was opened.
    """

    open: int
    in_use: int
    limit: int | None
    retries: int


class ServerState(msgspec.Struct, frozen=True, kw_only=True):
    """A server of a backend.

    `address` is `host:port` or the path of a socket, never a URL with a password. `role` is the server's own term, such
    as "master". `version` has the product's name, such as "Redis 7.2.4", or is empty if it is unknown. `detail` says
    what is wrong.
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
        """Return what endangers data on the servers, as last seen, each with a remedy. Do no I/O.

        `/health` calls this after `ping`. With any warning, the node is degraded.
        """
        return ()

    async def servers(self) -> Sequence[ServerState]:
        """Ask all servers for their state at the same time, and return within about two seconds.

        A server that does not reply is "down": do not raise `UnavailableError`. While somebody looks at the cluster, a
        node calls this once a second for a cache, and every five seconds for a queue or store.
        """
        return ()
