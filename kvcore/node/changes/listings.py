"""Lets the watchers that start at the beginning share their pages, so that thousands do not hold the event loop."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from weakref import WeakValueDictionary

from kvcore.errors import KvcoreError, copy_error
from kvcore.node.changes.blocks import EncodedPage
from kvcore.system.semaphore import WeightedSemaphore


class _SharedPage:
    """A page that several watchers wait for. The first watcher lists it, or the next if that client leaves."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.page: EncodedPage | KvcoreError | None = None


class SharedListings:
    """Lists a few pages at a time, and each of them once for all watchers that wait for it."""

    def __init__(self) -> None:
        self._scans = WeightedSemaphore(3)
        self._waiting: WeakValueDictionary[Hashable, _SharedPage] = WeakValueDictionary()

    async def get_page(self, identity: Hashable, list_page: Callable[[], Awaitable[EncodedPage]]) -> EncodedPage:
        """Return the result of `list_page`, or raise its error. `identity` is everything that the page depends on."""
        shared = self._waiting.setdefault(identity, _SharedPage())
        async with shared.lock:
            if shared.page is None:
                await asyncio.sleep(0)  # let the other watchers that the feed has just woken join
                await self._scans.acquire()
                try:
                    # No watcher may join from now on, because it would get entries that were read before it asked.
                    self._waiting.pop(identity, None)
                    shared.page = await list_page()
                except KvcoreError as error:
                    shared.page = copy_error(error)
                finally:
                    self._scans.release()

        if isinstance(shared.page, KvcoreError):
            raise copy_error(shared.page)
        return shared.page
