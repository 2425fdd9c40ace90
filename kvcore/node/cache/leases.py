"""The leases of this process. A lease ends with the attempt that took it, so no reader waits for a failed request."""

import asyncio
import contextvars
import itertools
import logging
from collections.abc import Iterable
from typing import Final

import msgspec

from kvcore.backends.cache import Cache, RefreshRequest
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, Version
from kvcore.node.cache.calls import background_refresh
from kvcore.node.tiers.tier import Tier

logger = logging.getLogger(__name__)

LEASE_TTL_MS: Final = 10_000
"""How long a lease lasts if its holder crashes. A fill that takes longer has no effect."""
WRITER_PREFIX: Final = "w"
"""The lease ids of writers begin with this. The lease ids of readers consist of hex digits."""


class Leases(msgspec.Struct):
    """The leases of one attempt to read or write some keys. The attempt must end with `release`.

    Attributes:
        id: The id of all these leases. No other attempt has this id.
        granted: The keys for which the cache has confirmed the lease.
        versions: The versions of the keys that have an entry in the cache, and therefore got no lease.
        pinned: The keys in `versions` whose entries may be accepted writes that the store lacks.
        open: The keys whose lease may exist, and has not been filled or dropped yet.
    """

    id: str
    issuer: LeaseIssuer
    granted: set[str] = set()
    versions: dict[str, Version] = {}
    pinned: list[str] = []
    open: set[str] = set()

    def id_of(self, key: str) -> str:
        """Return the id with which the attempt may fill a key's slot, or an empty string.

        Only a lease that the cache has confirmed counts. Suppose that the `reserve` for version 5 times out, and
        reaches the cache only after version 6 was written and evicted. It leaves a lease in the empty slot, and filling
        that lease would bring version 5 back. For the same reason, a `reserve` is never sent twice with the same id.
        """
        return self.id if key in self.granted else ""

    def release(self) -> None:
        """Release the open leases, without waiting for the cache."""
        if self.open:
            self.issuer.release((key, self.id) for key in sorted(self.open))
            self.open.clear()


class LeaseIssuer:
    """Gives each attempt its lease id, and releases leases in the background. `tag` is unique to the process."""

    def __init__(self, cache: Tier[Cache], tag: str) -> None:
        # Returns the tag and a counter in hex. It is made of built-ins, because every write calls it.
        self._next_id = map(f"{tag}%x".__mod__, itertools.count()).__next__
        self._refresh = background_refresh(cache.without_breaker())
        self._releases: list[RefreshRequest] = []
        self._task: asyncio.Task[None] | None = None

    def for_reader(self) -> Leases:
        """Begin an attempt to fill the cache."""
        return Leases(self._next_id(), self)

    def for_writer(self) -> Leases:
        """Begin an attempt to write."""
        return Leases(WRITER_PREFIX + self._next_id(), self)

    def release(self, leases: Iterable[tuple[str, str]]) -> None:
        """Release leases, given as pairs of a key and a lease id. Empty ids are skipped.

        A task of its own calls the cache, because the holder may have been cancelled, or may have no time left.
        """
        self._releases += [
            RefreshRequest(key, ZERO, None, LEASE_TTL_MS, lease_id) for key, lease_id in leases if lease_id
        ]
        if self._releases and self._task is None:
            self._task = asyncio.create_task(self._send_releases(), context=contextvars.Context())

    async def aclose(self) -> None:
        """Wait until all releases are sent."""
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _send_releases(self) -> None:
        try:
            while self._releases:
                releases, self._releases = self._releases, []
                try:
                    await self._refresh(releases)
                except UnavailableError as error:
                    logger.debug("could not release leases, which will expire: %s", error)
        finally:
            self._task = None
