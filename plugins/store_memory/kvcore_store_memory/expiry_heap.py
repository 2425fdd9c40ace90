"""Finds the items that are due, without looking at the others."""

import heapq


class ExpiryHeap[T: str | bytes]:
    """A heap of items, each with one expiry time."""

    def __init__(self) -> None:
        self._times: dict[T, int] = {}
        self._heap: list[tuple[int, T]] = []

    def set(self, item: T, at_ms: int | None) -> None:
        """Set the time of an item. None removes the item."""
        if at_ms is None:
            self._times.pop(item, None)
        else:
            self._times[item] = at_ms
            heapq.heappush(self._heap, (at_ms, item))

        # An item's previous time stays in the heap, and `take` skips it. Rebuild the heap when most of it is outdated.
        if len(self._heap) > 2 * len(self._times):
            self._heap = [(due_ms, member) for member, due_ms in self._times.items()]
            heapq.heapify(self._heap)

    def take(self, before_ms: int, limit: int) -> list[T]:
        """Remove and return up to `limit` items whose time is before `before_ms`."""
        due: list[T] = []
        while len(due) < limit and self._heap and self._heap[0][0] < before_ms:
            at_ms, item = heapq.heappop(self._heap)
            if self._times.get(item) == at_ms:
                del self._times[item]
                due.append(item)
        return due
