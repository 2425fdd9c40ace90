"""A semaphore that lets other tasks run between its holders."""

import asyncio
from collections import deque


class WeightedSemaphore:
    """A fair semaphore whose holders can take several units each.

    Released units become free only in the next iteration of the event loop. A call to an embedded store never suspends
    its task. So with an ordinary semaphore, each task would release its units before the next task asks for them, and
    all tasks would run in one iteration.
    """

    def __init__(self, units: int) -> None:
        self._free_units = units  # the last holder may take more than is free, so that any weight gets its turn
        self._queue: deque[tuple[int, asyncio.Future[None]]] = deque()

    @property
    def is_full(self) -> bool:
        """True if `acquire` would wait."""
        return self._free_units <= 0

    async def acquire(self, units: int = 1) -> None:
        """Wait until it is the caller's turn, and take units."""
        if not self.is_full:
            self._free_units -= units
            return

        admitted = asyncio.get_running_loop().create_future()
        self._queue.append((units, admitted))
        try:
            await admitted
        except asyncio.CancelledError:
            if not admitted.cancelled():  # the turn came just before the cancellation
                self.release(units)
            raise

    def release(self, units: int = 1) -> None:
        """Give units back."""
        asyncio.get_running_loop().call_soon(self._admit_waiters, units)

    def _admit_waiters(self, released_units: int) -> None:
        self._free_units += released_units
        while self._queue and not self.is_full:
            units, admitted = self._queue.popleft()
            if not admitted.cancelled():
                self._free_units -= units
                admitted.set_result(None)
