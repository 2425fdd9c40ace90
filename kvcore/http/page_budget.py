"""The memory that all watchers share for the pages that they are sending (`limits.watcher_bytes`).

As the budget fills, clients that do not read are disconnected, and the pages of the others get shorter. Both continue
from their cursors. A watcher waits only if a single large change does not fit.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate
from typing import Final, Protocol

__all__ = ("PIECE_BYTES", "PageBudget")

PIECE_BYTES: Final = 32 << 10
"""A page is sent in pieces of this size, so no connection has a copy of a large one. A single piece needs no budget."""
_PIECES_PER_TURN: Final = 16
"""In one turn of the event loop. A piece for each of a thousand watchers would delay other requests."""
_STALL_S: Final = 1.0
"""A client that takes nothing for this time is disconnected if another one needs its room."""
_URGENT_STALL_S: Final = 0.25
"""The same while watchers wait for room. It decides how fast their line moves."""
_RECHECK_S: Final = 0.02


class Holder(Protocol):
    """A watcher that sends a page."""

    def evict(self) -> None:
        """Break off the response, and drop the page."""


class PageBudget:
    """Counts the encoded changes that watchers hold.

    Watchers at the same position have the same objects, which count once.
    """

    def __init__(self, max_bytes: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self.used_bytes = 0
        self._max_bytes, self._clock = max_bytes, clock
        self._pages: dict[Holder, Sequence[bytes]] = {}
        self._references: Counter[int] = Counter()  # by the id of a change
        self._blocked_since: dict[Holder, float] = {}  # oldest first
        self._reserved_bytes: dict[Holder, int] = {}
        self._line = asyncio.Lock()
        self._turns = asyncio.Semaphore(_PIECES_PER_TURN)

    def hold(self, holder: Holder, changes: Sequence[bytes]) -> int:
        """Count the first changes of a page until `release`, and return their number.

        It is 0 if the first one does not fit.

        A page gets a quarter of the free room, so that many slow clients all get some. Its first change may take more.
        """
        self.release(holder)
        if sum(map(len, changes)) <= PIECE_BYTES:
            return len(changes)
        added_bytes = list(accumulate(0 if id(change) in self._references else len(change) for change in changes))
        while 4 * added_bytes[-1] > self._free_bytes and self._evict_stalled(_STALL_S):
            pass
        count = bisect_right(added_bytes, self._free_bytes // 4)
        if not count and (added_bytes[0] <= self._free_bytes or not self.used_bytes):
            count = 1
        if (unbudgeted := bisect_right(list(accumulate(map(len, changes))), PIECE_BYTES)) >= count:
            return unbudgeted
        self._pages[holder] = changes[:count]
        for change in changes[:count]:
            if id(change) not in self._references:
                self.used_bytes += len(change)
            self._references[id(change)] += 1
        return count

    async def reserve(self, holder: Holder, size: int) -> None:
        """Wait in line until `size` bytes fit, and keep that room until `hold` or `release`.

        A quarter of the budget stays free, so that a client that reads need not join the line for each page.
        """
        async with self._line:
            while self.used_bytes and self.used_bytes + size > self._max_bytes * 3 // 4:
                if not self._evict_stalled(_URGENT_STALL_S):
                    await asyncio.sleep(_RECHECK_S)  # a holder counts as stalled only after some time
            self._reserved_bytes[holder] = size
            self.used_bytes += size

    async def send_piece(self, holder: Holder, send: Callable[[], Awaitable[None]]) -> None:
        """Wait for a turn, and call `send`. While that blocks, the holder can be evicted."""
        async with self._turns:
            await asyncio.sleep(0)  # let other requests run between two pieces
        if holder in self._pages:
            self._blocked_since[holder] = self._clock()
        await send()
        self._blocked_since.pop(holder, None)

    def release(self, holder: Holder) -> None:
        """Stop counting the page of a watcher, if it has one."""
        self._blocked_since.pop(holder, None)
        self.used_bytes -= self._reserved_bytes.pop(holder, 0)
        for change in self._pages.pop(holder, ()):
            self._references[id(change)] -= 1
            if not self._references[id(change)]:
                del self._references[id(change)]
                self.used_bytes -= len(change)

    @property
    def _free_bytes(self) -> int:
        return max(0, self._max_bytes - self.used_bytes)

    def _evict_stalled(self, stall_s: float) -> bool:
        """Evict the watcher that has been blocked the longest. Return False if none has been blocked for `stall_s`."""
        holder = next(iter(self._blocked_since), None)
        if holder is None or self._clock() - self._blocked_since[holder] < stall_s:
            return False
        self.release(holder)
        holder.evict()
        return True
