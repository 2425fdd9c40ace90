"""A sorted set of keys. It is split into chunks, so that adding or removing a key moves only a few others."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from typing import Final

from kvcore.plugin import KeyRange

__all__ = ("SortedKeys",)

_MAX_CHUNK_KEYS: Final = 1000


class SortedKeys:
    """A set of keys, as a list of short sorted lists. Python's order of strings is the byte order of UTF-8."""

    def __init__(self) -> None:
        self._chunks: list[list[str]] = [[]]
        """The keys in order. Only the first chunk can be empty."""
        self._bounds: list[str] = []
        """The boundaries between the chunks: every key of chunk `n` < bound `n` <= every key of chunk `n + 1`."""

    def add(self, key: str) -> None:
        """Add a key that is not in the set."""
        number = bisect_right(self._bounds, key)
        chunk = self._chunks[number]
        insort(chunk, key)
        if len(chunk) > _MAX_CHUNK_KEYS:
            middle = len(chunk) // 2
            self._chunks[number : number + 1] = chunk[:middle], chunk[middle:]
            self._bounds.insert(number, chunk[middle])

    def remove(self, key: str) -> None:
        """Remove a key that is in the set."""
        number = bisect_right(self._bounds, key)
        chunk = self._chunks[number]
        del chunk[bisect_left(chunk, key)]
        if number and not chunk:
            del self._chunks[number], self._bounds[number - 1]

    def within(self, key_range: KeyRange) -> Iterator[str]:
        """Yield the keys of a range, in its direction. The set must not change meanwhile."""
        start, end, step = key_range.start, key_range.end, -1 if key_range.reverse else 1
        last = len(self._bounds) if end is None else bisect_left(self._bounds, end)
        for number in range(bisect_right(self._bounds, start), last + 1)[::step]:
            chunk = self._chunks[number]
            indexes = range(bisect_left(chunk, start), len(chunk) if end is None else bisect_left(chunk, end))
            yield from map(chunk.__getitem__, indexes[::step])
