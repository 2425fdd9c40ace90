"""Reads and trims the change log of a store. `kvcore.backends.ChangeLog` explains lanes and records."""

from __future__ import annotations

import asyncio
import heapq
import re
import zlib
from collections.abc import Iterator, Sequence
from itertools import takewhile, zip_longest
from typing import Final, NamedTuple, cast

from kvcore.backends import READ_BYTES, ChangeLog, LogEnds, Record, RecordHead, RecordId, Store
from kvcore.errors import CursorExpiredError, RequestError
from kvcore.model import Version
from kvcore.node.tiers import Tier, complete

__all__ = ("DEADLINE_S", "Log", "Logged", "Position")

DEADLINE_S: Final = 5.0
"""The deadline of the feed's calls to the store. It is generous, because a failed call disconnects watchers."""

_RECORDS: Final = 512
_KEY_BYTES: Final = 32 << 10
"""One read takes about this many records, or bytes of keys."""
_POSITION: Final = re.compile(r"([0-9a-f]{8})((?:\.[0-9a-f]{1,12}){0,64})(?:-([0-9a-f]{1,2})-([0-9a-f]{1,8}))?")
_EXPIRED: Final = "the cursor is too old, or the store was restored or replaced: start again from the beginning"


class Position(NamedTuple):
    """How far a watcher has read.

    Attributes:
        numbers: The last record of each lane, without the zeros at the end.
        check: A checksum of the epoch and the times of these records. After a restore, other records have the same numbers.
        partial: If only the first keys of one of these records were read: its lane, and how many keys.
    """

    numbers: tuple[int, ...]
    check: int
    partial: tuple[int, int] | None = None

    def __str__(self) -> str:
        text = f"{self.check:08x}" + ".%x" * len(self.numbers) % self.numbers
        return text if self.partial is None else f"{text}-{self.partial[0]:x}-{self.partial[1]:x}"

    def covers(self, ends: LogEnds) -> bool:
        """Return True if no lane is behind the ends."""
        return all(own >= end for own, end in zip_longest(self.numbers, ends.numbers, fillvalue=0))

    @classmethod
    def parse(cls, text: str) -> Position:
        """Return the position that a text stands for. Raise RequestError if it is not one."""
        if (found := _POSITION.fullmatch(text)) is None:
            raise RequestError("after must be now, beginning, or a cursor of the change feed")
        numbers = _stripped([int(number, 16) for number in found[2].split(".")[1:]])
        return cls(numbers, int(found[1], 16), (int(found[3], 16), int(found[4], 16)) if found[3] else None)


class Logged(NamedTuple):
    """A key in the log, its version, the time of its record, and the position after it."""

    key: str
    version: Version
    at_us: int
    position: Position


class Log:
    """The log of a store with the ability CHANGES. All methods raise UnavailableError if the store does not answer."""

    def __init__(self, store: Tier[Store], deadline_s: float = DEADLINE_S) -> None:
        log = cast("ChangeLog", store.backend)
        self._ends = store.patient("log_ends", deadline_s, lambda _: log.log_ends())
        self._heads = store.patient("log_heads", deadline_s, complete(log.log_heads))
        self._records = store.patient("log_records", deadline_s, complete(log.log_records))
        self._trim = store.patient("trim_log", deadline_s, log.trim_log)

    async def ends(self) -> LogEnds:
        """Return where the log ends now."""
        return await self._ends(None)

    async def position(self, ends: LogEnds) -> Position:
        """Return the position at the ends."""
        heads = await self._heads(_ids(ends.numbers))
        return Position(_stripped(ends.numbers), _check(ends, [head.at_us for head in heads if head is not None]))

    async def read(self, after: Position, ends: LogEnds) -> Iterator[Logged]:
        """Return the next keys after a position, oldest first. `ends` must have been read after the position was made.

        Raises:
            CursorExpiredError: the log does not continue from this position.
        """
        numbers, times, records = await self._next_records(after, ends)

        def keys_of(id_: RecordId, at_us: int, record: Record) -> Iterator[Logged]:
            done = after.partial[1] if after.partial and id_.number == numbers[id_.lane] else 0
            numbers[id_.lane], times[id_.lane] = id_.number, at_us
            reached, check = _stripped(numbers), _check(ends, list(times.values()))
            for count, key in enumerate(sorted(record)[done:], start=done + 1):
                partial = (id_.lane, count) if count < len(record) else None
                yield Logged(key, record[key], at_us, Position(reached, check, partial))

        return (logged for record in records for logged in keys_of(*record))

    async def versions(self, after: Position, ends: LogEnds) -> tuple[dict[str, Version], Position]:
        """Return the highest version of each key in the next records, and the position after them.

        The position may be beyond the ends in some lanes.

        Raises:
            CursorExpiredError: the log does not continue from this position.
        """
        furthest = tuple(map(max, zip_longest(after.numbers[: len(ends.numbers)], ends.numbers, fillvalue=0)))
        numbers, times, records = await self._next_records(after, LogEnds(epoch=ends.epoch, numbers=furthest))
        versions: dict[str, Version] = {}
        for id_, at_us, record in records:
            numbers[id_.lane], times[id_.lane] = id_.number, at_us
            versions |= {key: version for key, version in record.items() if version > versions.get(key, "")}
        return versions, Position(_stripped(numbers), _check(ends, list(times.values())))

    async def _next_records(
        self, after: Position, ends: LogEnds
    ) -> tuple[list[int], dict[int, int], list[tuple[RecordId, int, Record]]]:
        """Return the number and the time that a position has in each lane, and the next records with their times."""
        numbers = [*after.numbers, *[0] * (len(ends.numbers) - len(after.numbers))]
        if len(numbers) > len(ends.numbers) or any(own > end for own, end in zip(numbers, ends.numbers, strict=True)):
            raise CursorExpiredError(_EXPIRED)
        unread = _unread(numbers, ends)
        asked = [*_ids(numbers), *(id_ for lane in unread for id_ in lane)]
        heads = {id_: head for id_, head in zip(asked, await self._heads(asked), strict=True) if head is not None}
        if len(heads) < len(asked):
            raise CursorExpiredError(_EXPIRED)
        times = {id_.lane: heads[id_].at_us for id_ in _ids(numbers)}
        if _check(ends, list(times.values())) != after.check:
            raise CursorExpiredError(_EXPIRED)
        begun = [id_ for id_ in _ids(numbers) if after.partial and after.partial[0] == id_.lane]
        ids = [*begun, *_oldest(unread, heads, ends)]
        records = [record for record in await self._records(ids) if record is not None]
        if len(records) < len(ids):
            raise CursorExpiredError(_EXPIRED)
        return numbers, times, [(id_, heads[id_].at_us, record) for id_, record in zip(ids, records, strict=True)]

    async def trim(self, before_us: int) -> int:
        """Remove the records that are older than a time, and return how many records are left.

        The last old record of each lane stays, because the cursors that have read it are still good.
        """
        left = 0
        for lane, end in _ids((await self.ends()).numbers):
            first = await self._first(lane, end)
            while old := await self._removable(lane, first, end, before_us):
                await self._trim(old)
                first += len(old)
                await asyncio.sleep(0.01)  # leave time for requests
            left += end - first + 1
        return left

    async def _first(self, lane: int, end: int) -> int:
        """Find the first record of a lane by bisection. A scan would have to pass all rows that the database has not vacuumed."""
        low = 1
        while low < end:
            middle = (low + end) // 2
            (head,) = await self._heads([RecordId(lane, middle)])
            low, end = (middle + 1, end) if head is None else (low, middle)
        return low

    async def _removable(self, lane: int, first: int, end: int, before_us: int) -> list[RecordId]:
        ids = [RecordId(lane, number) for number in range(first, min(end, first + _RECORDS) + 1)]
        count = size_bytes = 0
        # A missing record was just removed by another node.
        for head in takewhile(lambda head: head is None or head.at_us < before_us, await self._heads(ids)):
            count += 1
            size_bytes += head.size_bytes if head else 0
            if count > 1 and size_bytes > READ_BYTES:
                break
        return ids[:count][:-1]


def _unread(numbers: Sequence[int], ends: LogEnds) -> list[list[RecordId]]:
    """Return the next records of each lane that has any."""
    behind = [(lane, end) for lane, end in enumerate(ends.numbers) if numbers[lane] < end]
    return [
        [RecordId(lane, number) for number in range(numbers[lane] + 1, end + 1)[: _RECORDS // len(behind)]]
        for lane, end in behind
    ]


def _oldest(lanes: list[list[RecordId]], heads: dict[RecordId, RecordHead], ends: LogEnds) -> Iterator[RecordId]:
    """Merge lanes by time. Stop where one has further records, since these may be older than those of the others."""
    cut = {ids[-1] for ids in lanes} - set(_ids(ends.numbers))
    size_bytes = 0
    for id_ in heapq.merge(*lanes, key=lambda id_: heads[id_].at_us):
        yield id_
        size_bytes += heads[id_].size_bytes
        if id_ in cut or size_bytes >= _KEY_BYTES:
            return


def _ids(numbers: Sequence[int]) -> list[RecordId]:
    return [RecordId(lane, number) for lane, number in enumerate(numbers) if number]


def _stripped(numbers: Sequence[int]) -> tuple[int, ...]:
    count = len(numbers)
    while count and not numbers[count - 1]:
        count -= 1
    return tuple(numbers[:count])


def _check(ends: LogEnds, times_us: Sequence[int]) -> int:
    return zlib.crc32(b"%d %d" % (ends.epoch, sum(times_us)))
