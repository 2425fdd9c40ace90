"""The size of the pages into which long work is divided, so that the work finishes on a slow link too."""

import math
import time
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

_SAME_TIME: Final = 0.9
"""A page that takes this share of the time of another page, or more, is not quicker than that page."""


def count_fitting(sizes: Iterable[int], limit: int) -> int:
    """Return how many of the first items fit into a page, given their sizes. The first item always fits."""
    return max(1, bisect_right([*accumulate(sizes)], limit))


@dataclass
class TimedPage:
    """A page that `PageSize` measures. Lower `size` if the server has handled only a part of the page."""

    size: int
    elapsed_s: float = 0.0


class PageSize:
    """Chooses the size of the next page from the time that the previous pages took.

    No fixed size suits every store. A page of 2 MiB misses its deadline at 20 Mbit/s, and so does each of its retries,
    while small pages waste CPU time on a fast link. So a page that takes longer than `target_s` halves the limit. After
    a quicker page, the limit grows to what would have fitted into that time, but at most to twice its value.

    Smaller pages do not help against latency, the time that a page of any size takes. For example, with a target of
    0.5 s, a page of 256 KiB takes 0.6 s, and the next page of 128 KiB takes 0.6 s too. From then on, only the time
    beyond 0.6 s counts against the target, so the pages grow again.

    The caller chooses the unit of all sizes, such as bytes or keys. Threads may share an instance.

    Args:
        start: The first limit.
        minimum: The lowest limit.
        maximum: The highest limit.
        target_s: How long a page should take, without the latency.
        max_latency_s: A longer time never counts as latency, because a larger page might then miss its deadline.
            By default, the whole time of a page counts against the target.
        clock: Returns seconds.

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
        max_latency_s: float = 0.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.limit = start
        self._minimum = minimum
        self._maximum = maximum
        self._target_s = target_s
        self._max_latency_s = max_latency_s
        self._clock = clock

        self._latency_s = 0.0
        self._slow_page: TimedPage | None = None

    @contextmanager
    def measure(self, size: int) -> Iterator[TimedPage]:
        """Time a block that handles a page of this size, and adjust `limit`. A block that raises can only lower it."""
        page = TimedPage(size)
        started_at = self._clock()
        try:
            yield page
        except BaseException:
            page.elapsed_s = self._clock() - started_at
            if page.elapsed_s > self._target_s:
                # A page that has timed out may be far too large, so halving may not be enough.
                self._shrink(page, factor=min(0.5, self._target_s / page.elapsed_s))
            raise

        page.elapsed_s = self._clock() - started_at
        if page.elapsed_s < self._latency_s or self._shows_latency(page):
            self._latency_s = page.elapsed_s

        transfer_s = max(page.elapsed_s - self._latency_s, 1e-6)
        if transfer_s > self._target_s:
            self._shrink(page, factor=0.5)
            return

        # Round up, or a limit of 1 would stay. A quick page that was far from full never lowers the limit.
        fitting = math.ceil(page.size * self._target_s / transfer_s)
        if self._latency_s:
            # The estimated latency can hide the whole transfer of a short page, and then any size would seem to fit.
            fitting = min(fitting, 2 * page.size)

        self.limit = max(self.limit, min(fitting, 2 * self.limit, self._maximum))

    def _shows_latency(self, page: TimedPage) -> bool:
        """Return True if a smaller page than this one would be no quicker."""
        if page.elapsed_s > self._max_latency_s:
            return False

        slow_page = self._slow_page
        if slow_page is not None and 2 * page.size <= slow_page.size:
            self._slow_page = None  # the link may have changed by the time of a later page
            if page.elapsed_s >= _SAME_TIME * slow_page.elapsed_s:
                return True

        # The smallest page cannot be halved, so try a larger page. If one large value was the cause, that page takes
        # twice as long, which must still be within its deadline.
        return page.size <= self._minimum and self._target_s < page.elapsed_s <= 2 * self._target_s

    def _shrink(self, page: TimedPage, factor: float) -> None:
        if page.size <= self._minimum:
            return  # no limit would have made this page quicker

        self._latency_s = 0.0  # a wrong estimate may be the reason why the page was too large
        self._slow_page = page
        self.limit = max(self._minimum, min(self.limit, int(factor * page.size)))
