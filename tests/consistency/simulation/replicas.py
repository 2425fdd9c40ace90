"""A cache with a replica, which hands its pins over as Redis does. The plugin's real code merges the ancestors' pages.

The replica catches up only when an accepted write waits for it, or a gap is closed. So it often has pins that have
ended on the master.
"""

import copy
import itertools

from kvcore.backends.cache import CachePage, Inheritance
from kvcore.backends.capabilities import Capability
from kvcore_cache_memory.cache import MemoryCache
from kvcore_cache_redis.inheritance import merge_pages

_COMPLETE = "complete"


class ReplicatedCache(MemoryCache, Inheritance):
    """The master. It stays the same object in a failover, so that the links to it do too.

    Attributes:
        cut_count: While this is not 0, the replica gets no writes.
    """

    capabilities = MemoryCache.capabilities | {Capability.INHERITANCE}

    def __init__(self, settings, *, clock_s, name):
        super().__init__(settings, clock_s=clock_s)
        self._names = (f"{name}.{number}" for number in itertools.count())
        self._gap = f"new {next(self._names)}"
        self._ancestors = []
        self._replica = self.take_snapshot()
        self.cut_count = 0

    async def install(self, installs):
        visible = await super().install(installs)
        if not any(request.accepted for request in installs) or self.wait_for_replica():
            return visible
        return [None if is_visible else False for is_visible in visible]

    def wait_for_replica(self):
        """Like WAIT."""
        self._replicate()
        return not self.cut_count

    def _replicate(self):
        if not self.cut_count:
            self._replica = self.take_snapshot()

    async def close_gap(self, gap):
        await super().close_gap(gap)
        self._replicate()

    async def refresh(self, refreshes):
        for ancestor, request in itertools.product(self._ancestors, refreshes):
            if request.key in ancestor._pinned and ancestor._pinned[request.key].version <= request.version:
                await MemoryCache.refresh(ancestor, [request])
        return await super().refresh(refreshes)

    async def inherited(self, ranges):
        if not (self._gap and self._ancestors):
            return [CachePage({}, gap=self._gap)] * len(ranges)
        by_ancestor = [await ancestor.pinned(ranges) for ancestor in self._ancestors]
        are_whole = all(not pages[0].gap or pages[0].gap.startswith(_COMPLETE) for pages in by_ancestor)
        gap = "" if are_whole and self._gap.startswith(_COMPLETE) else self._gap
        return [merge_pages(pages, gap) for pages in zip(*by_ancestor, strict=False)]

    def take_snapshot(self):
        """Return a copy of the pins, the gap and the ancestors."""
        snapshot = copy.copy(self)
        snapshot._items, snapshot._pinned, snapshot._replica = type(self._items)(), self._pinned.copy(), None
        snapshot._ancestors = [ancestor.take_snapshot() for ancestor in self._ancestors]
        return snapshot

    def promote_replica(self):
        """Lose the master."""
        self.start_from(self._replica, is_complete=True)

    def start_from(self, previous, *, is_complete):
        """Begin a generation that inherits from another one."""
        self._items.clear()
        self._pinned.clear()
        self._bytes = self._pinned_bytes = 0
        self._checkpoint = ""
        self._ancestors = [previous, *(previous._ancestors if previous._gap else ())]
        self._gap = f"{_COMPLETE if is_complete else 'restarted'} {next(self._names)}"
        self._replica = self.take_snapshot()
