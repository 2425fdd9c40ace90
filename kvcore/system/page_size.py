"""The size of the pages into which long work is divided, so that the work finishes on a slow link too."""

import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import accumulate


def count_fitting(sizes: Iterable[int], limit: int) -> int:
    """Return how many of the first items fit into a page, given their sizes. The first item always fits."""
    return max(1, bisect_right([*accumulate(sizes)], limit))


class PageSize:
    """Chooses the size of the next page from the time that the previous page took.

    No fixed size suits every store. A page of 2 MiB misses its deadline at 20 Mbit/s, and so does each of its retries,
    while small pages waste CPU time on a fast link. So after a page that took longer than `target_s`, the limit falls
    to what would have fitted into that time. After a quicker page, the limit grows, at most to twice its value.

    For example, with a target of 0.5 s, a page of 512 KiB that takes 1 s lowers the limit to 256 KiB.

    The caller chooses the unit of all sizes, such as bytes or keys. Threads may share an instance.

    Attributes:
        limit: The largest size for the next page. A single item may be larger.
    """

    def __init__(
        self,
        *,
        start: int,
        minimum: int,
        maximum: int,
        target_s: float = 0.5,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.limit = start
        self._minimum = minimum
        self._maximum = maximum
        self._target_s = target_s
        self._clock = clock

    @contextmanager
    def measure(self, size: int) -> Iterator[None]:
        """Time a block that handles a page of this size, and adjust `limit`. A block that raises can only lower it."""
        started_at = self._clock()
        try:
            yield
        finally:
            elapsed_s = max(self._clock() - started_at, 1e-6)
            fitting = int(size * self._target_s / elapsed_s)
            if elapsed_s > self._target_s:
                self.limit = max(self._minimum, min(self.limit, fitting))

        # A quick page that was far from full says little about the link, so it never lowers the limit.
        if elapsed_s <= self._target_s:
            self.limit = max(self.limit, min(fitting, 2 * self.limit, self._maximum))
