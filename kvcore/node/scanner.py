"""Lists the keys of the store, one page or many."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Listing, ScanPage, Store
from kvcore.errors import outcome_not_applied
from kvcore.node.memory import CURRENT_CLAIM, take_memory
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S

_ITEM_BYTES: Final = 512
"""The memory of a listed key and of its part of the response, without the key itself."""
_encode: Final = msgspec.json.Encoder().encode


class Scanner:
    """Calls `kvcore.plugin.Listing.scan` through a tier.

    A scan opens no circuit breaker, because one range of keys can be slow to list while the store serves all reads.

    The methods raise `UnsupportedError` if the store cannot list keys, `NoMemoryError` if a page does not fit into the
    memory budget, and `UnavailableError` if the store does not respond.
    """

    def __init__(self, store: Tier[Store]) -> None:
        self._store = store
        self._scan = store.without_breaker().guarded("scan", _scan, deadline_s=PAGE_DEADLINE_S)

    async def page(self, key_range: KeyRange, limit: int) -> ScanPage:
        """Return the first keys of a range, and count them in the memory of the current request."""
        listing = self._store.require(Capability.LISTING)  # inside the guarded call, this error would count as a bug
        with outcome_not_applied():
            page = await self._scan(listing, key_range, limit)
        take_memory(_page_bytes(page))
        return page

    async def pages(self, key_range: KeyRange, limit: int = 1000) -> AsyncIterator[ScanPage]:
        """Yield all keys of a range, page by page. A page can be empty, and is counted until the next one arrives."""
        page = await self.page(key_range, limit)
        yield page

        while page.after is not None:
            await asyncio.sleep(0)  # an embedded store never yields to other requests
            previous_bytes = _page_bytes(page)
            page = await self.page(key_range.after(page.after), limit)
            # `self.page` has added the new page to the memory of the request, so take the previous page off.
            claim = CURRENT_CLAIM.get()
            if claim is not None:
                claim.add(-previous_bytes)
            yield page


def truncate_page(page: ScanPage, max_bytes: int, *, with_values: bool) -> ScanPage:
    """Return the first keys that have at most `max_bytes` together, but at least one.

    The sizes of the values count only if `with_values` is true.
    """
    # Measuring the whole page at once spares the loop if everything fits.
    value_bytes = sum(metadata.size_bytes for metadata in page.items) if with_values else 0
    if len(_encode([metadata.key for metadata in page.items])) + value_bytes <= max_bytes:
        return page

    total_bytes = 0
    for count, metadata in enumerate(page.items):
        total_bytes += len(_encode(metadata.key))  # JSON escapes control characters
        if with_values:
            total_bytes += metadata.size_bytes
        if count and total_bytes > max_bytes:
            return page.first(count)
    return page


def _page_bytes(page: ScanPage) -> int:
    # For a string, `__sizeof__` gives the same result as `sys.getsizeof` in a quarter of the time.
    return sum(_ITEM_BYTES + item.key.__sizeof__() + len(item.media_type) for item in page.items)


async def _scan(listing: Listing, key_range: KeyRange, limit: int) -> ScanPage:
    return await listing.scan(key_range, limit)
