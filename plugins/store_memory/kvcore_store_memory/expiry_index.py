"""Finds the items that are due, without looking at the others."""

from collections.abc import Iterator
from itertools import islice
from typing import Any

from sortedcontainers import SortedList


class ExpiryIndex[T: str | bytes]:
    """Items in the order of their expiry times."""

    def __init__(self) -> None:
        self._times: dict[T, int] = {}
        self._sorted: SortedList[Any] = SortedList()  # pairs of a time and an item

    def set(self, item: T, at_ms: int | None) -> None:
        """Set the time of an item. None removes the item."""
        if item in self._times:
            self._sorted.remove((self._times.pop(item), item))
        if at_ms is not None:
            self._times[item] = at_ms
            self._sorted.add((at_ms, item))

    def find(self, before_ms: int, since_ms: int | None = None) -> Iterator[T]:
        """Yield the items with `since_ms <= time < before_ms`."""
        return (item for _, item in self._sorted.irange(None if since_ms is None else (since_ms,), (before_ms,)))

    def take(self, before_ms: int, limit: int) -> list[T]:
        """Remove and return up to `limit` items whose time is before `before_ms`."""
        due = list(islice(self.find(before_ms), limit))
        for item in due:
            self.set(item, None)
        return due
