"""Requests for many keys take turns, so that a burst of them does not delay small requests.

A page of 1,000 keys takes about 10 ms of CPU time. Without a limit, 500 listings that arrive together would hold the
event loop for 5 seconds. They would also take all connections to the database, and all places in the batchers.

So each kind of work has a fixed limit, and further requests wait in the order of their arrival. The kinds do not wait
for each other. For example, a batch of reads is served while an import waits for slow commits.

A request never waits for its client during its turn: the body has arrived before, and the response is sent afterwards.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Final

from kvcore.config.settings import LimitSettings
from kvcore.errors import OverloadedError
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import get_requester
from kvcore.system.semaphore import WeightedSemaphore

FEW_KEYS: Final = 10
"""A batch with up to this many keys needs no turn. Even 1,000 such batches at once fit into the batchers."""
_SHORT_KEYS: Final = 100
"""A listing or a batch with up to this many keys does not wait behind longer ones."""
_BYTES_PER_KEY: Final = 4096
"""This many bytes of values are about as much work as one key."""
_WAIT_S: Final = 4.0
"""The longest wait for a turn. Our configuration for NGINX gives up on a node with a queue after 6 seconds."""
_LONG_WAIT_S: Final = 14.0
"""The same for a long listing or batch, for which that configuration allows 16 seconds."""

_Turn = AbstractAsyncContextManager[None]


class Turns:
    """The limits of a node for each kind of work. Hold a turn with `async with`.

    Entering the block raises `OverloadedError` if too many requests wait, or if the wait takes too long.
    """

    def __init__(self, limits: LimitSettings, metrics: Metrics) -> None:
        self._count_limit_hit = metrics.http.count_limit_hit
        # A waiting request counts as in progress, so a part of that limit must remain for small requests.
        self._max_waiters = max(1, limits.concurrent_requests * 3 // 4)
        self._waiters = 0
        self._min_wait_s = limits.read_deadline_s  # it grows with the size of values and the deadlines of the tiers

        # These count requests, because each request needs a connection to the database. By default, there are 8.
        self._short_listings = WeightedSemaphore(3)
        self._long_listings = WeightedSemaphore(2)
        self._first_deletion_pages = WeightedSemaphore(2)
        self._deletions = WeightedSemaphore(2)

        # These count keys, because batches share their calls to a backend.
        self._batches = {
            (is_short, has_writes): WeightedSemaphore(3000)
            for is_short in (True, False)
            for has_writes in (True, False)
        }

    def listing(self, keys: int) -> _Turn:
        """Return the turn for listing up to this many keys, or for reading their history."""
        if keys <= _SHORT_KEYS:
            return self._take(self._short_listings)
        return self._take(self._long_listings, wait_s=_LONG_WAIT_S)

    def deletion(self, *, is_first_page: bool = False) -> _Turn:
        """Return the turn for a revert, or for one page of a deletion by prefix, of an undo or of an erasure.

        The first page of a deletion checks its whole prefix, which can take seconds. Work that has begun must not time
        out behind such pages.
        """
        return self._take(self._first_deletion_pages if is_first_page else self._deletions)

    def batch(self, body: bytes) -> _Turn:
        """Return the turn for a batch or a restore.

        The body is not parsed yet, because the parsed operations of a burst would fill the memory budget while they
        wait. Values that look like operations can mislead this method, but that changes only how long a request waits.
        """
        keys = estimate_keys(body)
        if keys <= FEW_KEYS:
            return nullcontext()

        # Reads do not wait behind writes. `"value` matches both `"value"` and `"value_base64"`.
        has_writes = any(word in body for word in (b'"value', b'"delete"', b'"patch"'))
        return self.keys(keys, has_writes=has_writes)

    def keys(self, keys: int, *, has_writes: bool) -> _Turn:
        """Return the turn for reading or writing this many keys."""
        if keys <= FEW_KEYS:
            return nullcontext()

        is_short = keys <= _SHORT_KEYS
        return self._take(self._batches[is_short, has_writes], keys, _WAIT_S if is_short else _LONG_WAIT_S)

    @asynccontextmanager
    async def _take(self, semaphore: WeightedSemaphore, units: int = 1, wait_s: float = _WAIT_S) -> AsyncIterator[None]:
        if semaphore.is_full:
            await self._wait(semaphore, units, max(wait_s, self._min_wait_s))
        else:
            await semaphore.acquire(units)

        try:
            yield
        finally:
            semaphore.release(units)

    async def _wait(self, semaphore: WeightedSemaphore, units: int, wait_s: float) -> None:
        """Acquire the units within `wait_s`, or raise OverloadedError."""
        if self._waiters >= self._max_waiters:
            raise self._refuse()

        loop = asyncio.get_running_loop()
        started_at = loop.time()
        self._waiters += 1
        try:
            async with asyncio.timeout(wait_s):
                await semaphore.acquire(units)
        except TimeoutError:
            raise self._refuse() from None
        finally:
            self._waiters -= 1

        # If clients time out and retry, the node must not spend all turns on their abandoned requests. After a short
        # wait, though, a client that seems to be gone has more likely closed only its sending side.
        if get_requester().is_gone and loop.time() - started_at > _WAIT_S:
            semaphore.release(units)
            raise self._refuse()

    def _refuse(self) -> OverloadedError:
        self._count_limit_hit("bulk-requests")
        return OverloadedError("too many listings, batches or deletions wait for their turn: try again")


def estimate_keys(body: bytes) -> int:
    """Return the work for the JSON body of a batch or a restore, as a number of keys."""
    keys_by_size = len(body) // _BYTES_PER_KEY
    if keys_by_size > _SHORT_KEYS:  # searching megabytes would itself hold the event loop
        return max(keys_by_size, 1000)
    return max(keys_by_size, body.count(b'"key"'))
