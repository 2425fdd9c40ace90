"""Lists the keys of the store, one page or many."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from kvcore.backends import Capability, KeyRange, Listing, ScanPage, Store, require
from kvcore.errors import read_only_call
from kvcore.node.tiers.tier import Tier

__all__ = ("Scanner",)


class Scanner:
    """Calls `kvcore.backends.Listing.scan` through a tier. For `deadline_s`, see `Tier.guarded`.

    The methods raise `UnsupportedError` if the store cannot list keys, and `UnavailableError` if it does not respond.
    """

    def __init__(self, store: Tier[Store], *, deadline_s: float = 0) -> None:
        self._backend = store.backend
        self._scan = store.guarded("scan", _scan, deadline_s=deadline_s)

    async def page(self, key_range: KeyRange, limit: int) -> ScanPage:
        """Return the first keys of a range."""
        listing = require(self._backend, Capability.LISTING)  # inside the guarded call, this error would count as a bug
        with read_only_call():
            return await self._scan(listing, key_range, limit)

    async def pages(self, key_range: KeyRange, limit: int = 1000) -> AsyncIterator[ScanPage]:
        """Yield all keys of a range, page by page. A page can be empty."""
        while True:
            yield (page := await self.page(key_range, limit))
            if page.after is None:
                return
            key_range = key_range.after(page.after)
            await asyncio.sleep(0)  # an embedded store never yields to other requests


async def _scan(listing: Listing, key_range: KeyRange, limit: int) -> ScanPage:
    return await listing.scan(key_range, limit)
