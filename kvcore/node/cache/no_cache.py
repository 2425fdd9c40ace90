"""The cache of a node with `cache.backend = "none"`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from kvcore.backends import CachePage, Capability, InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.slots import TAKEN, Reservation
from kvcore.model import Entry, Version

__all__ = ("NoCache",)


class NoCache:
    """A cache that keeps nothing. Reads and stored writes skip it; with it, the rarer paths need no special case."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset()

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Find nothing."""
        return [None] * len(keys)

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        """Grant no lease."""
        return [TAKEN] * len(requests)

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        """Take no entry, so that the node stores an accepted write before it responds."""
        return [False] * len(installs)

    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        """Find nothing stale."""
        return [False] * len(refreshes)

    async def fence(self, version: Version) -> None:
        """Do nothing."""

    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        """Return an empty page."""
        return CachePage({}, None)
