"""Reads and trims the change log of a store. `kvcore.plugin.ChangeLog` explains partitions and records."""

import asyncio
import copy
import heapq
import re
import sys
import zlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import chain, zip_longest
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from kvcore.backends.changelog import ChangeLog, ChangeRecord, ChangeRecordHeader, HighWatermarks, RecordId
from kvcore.backends.store import MAX_READ_BYTES, Store
from kvcore.errors import CursorExpiredError, RequestError
from kvcore.model import RESERVED_PREFIX, Version
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S

_MAX_TRIM_ROUNDS: Final = 100
"""A trim returns after so many rounds, so that the purge can follow a long trim step by step."""
_FUTURE_US: Final = 600_000_000
"""A record whose time is more than this ahead of the store's clock was written while a clock was wrong."""
_POSITION_PATTERN: Final = re.compile(r"([0-9a-f]{8})((?:\.[0-9a-f]{1,12}){0,64})(?:-([0-9a-f]{1,2})-([0-9a-f]{1,8}))?")
_EXPIRED_MESSAGE: Final = (
    "the change log does not continue from this cursor. Usual causes are the cursor's age (store.retention_s, "
    "store.retention_changes), and a failover, restore, move or VACUUM FULL of the database: "
    "start again with after=beginning"
)

_ReadHeaders = Callable[[Sequence[RecordId]], Awaitable[Sequence[ChangeRecordHeader | None]]]
_ReadRecords = Callable[[Sequence[RecordId]], Awaitable[Sequence[ChangeRecord | None]]]


class ReadLimits(NamedTuple):
    """How much one read takes from the log. Records are never split, so the last record may exceed a limit."""

    records: int
    key_bytes: int
    keys: int = sys.maxsize

    def halved(self) -> ReadLimits:
        """Return the limits for a read of half the size."""
        return ReadLimits(self.records // 2, self.key_bytes // 2, self.keys // 2)


_FEED_LIMITS: Final = ReadLimits(records=2048, key_bytes=256 << 10)
"""A page can take several reads. Smaller reads would waste round trips, and larger reads would hold the event loop."""
_CHECK_LIMITS: Final = ReadLimits(records=1, key_bytes=1)
_TRIM_LIMITS: Final = ReadLimits(records=512, key_bytes=MAX_READ_BYTES)


class Position(NamedTuple):
    """How far a watcher has read.

    Attributes:
        numbers: For each partition, the number of the last record that was read. Trailing zeros are left out.
        checksum: A checksum of the epoch and the times of these records. It detects a store that was recovered from
            a backup, in which the same numbers belong to other records.
        partial: Set if only some keys of one of these records were read: its partition, and how many keys were read.
    """

    numbers: tuple[int, ...]
    checksum: int
    partial: tuple[int, int] | None = None

    def __str__(self) -> str:
        text = f"{self.checksum:08x}" + ".%x" * len(self.numbers) % self.numbers
        if self.partial is None:
            return text

        partition, key_count = self.partial
        return f"{text}-{partition:x}-{key_count:x}"

    @property
    def progress(self) -> int:
        """How many records have been read completely."""
        return sum(self.numbers) - (self.partial is not None)

    def covers(self, watermarks: HighWatermarks) -> bool:
        """Return True if no partition is behind the high watermarks."""
        return all(number >= end for number, end in zip_longest(self.numbers, watermarks.numbers, fillvalue=0))

    def is_end_of(self, watermarks: HighWatermarks) -> bool:
        """Return True if no key is left to read before the high watermarks."""
        return self.partial is None and self.covers(watermarks)

    def is_near(self, watermarks: HighWatermarks) -> bool:
        """Return True if so few records follow that one `ChangeLogReader.read` may reach the high watermarks."""
        return sum(watermarks.numbers) - sum(self.numbers) <= _FEED_LIMITS.records

    @classmethod
    def parse(cls, text: str) -> Position:
        """Parse a position. Raise RequestError if the text is invalid."""
        match = _POSITION_PATTERN.fullmatch(text)
        if match is None:
            raise RequestError("after must be now, beginning, or a cursor of the change feed")

        checksum, dotted_numbers, partition, key_count = match.groups()
        numbers = _strip_zeros([int(number, 16) for number in dotted_numbers.split(".")[1:]])
        partial = (int(partition, 16), int(key_count, 16)) if partition else None
        return cls(numbers, int(checksum, 16), partial)


class LogRecord(NamedTuple):
    """A record with its time and the position after it. The reader has already passed its first `skip_count` keys."""

    versions: ChangeRecord
    partition: int
    at_us: int
    end: Position
    skip_count: int

    def after(self, key_count: int) -> Position:
        """Return the position after so many of the sorted keys."""
        if key_count == len(self.versions):
            return self.end
        return Position(self.end.numbers, self.end.checksum, (self.partition, key_count))


class TrimResult(NamedTuple):
    """The result of `ChangeLogReader.trim`.

    Attributes:
        records: How many records are left.
        start_us: The time up to which the log is trimmed, in Unix microseconds. 0: the log was never trimmed.
        more: There are more records to trim.
    """

    records: int
    start_us: int
    more: bool


class ChangeLogReader:
    """The log of a store with the capability CHANGES.

    All methods raise UnavailableError if the store does not respond.
    """

    def __init__(self, store: Tier[Store], deadline_s: float = PAGE_DEADLINE_S) -> None:
        log = cast("ChangeLog", store.backend)
        self.watermarks = store.guarded("log_watermarks", log.log_watermarks, deadline_s=deadline_s)
        self._headers: _ReadHeaders = store.guarded(
            "log_headers", log.log_headers, results_for="all", deadline_s=deadline_s
        )
        self._records: _ReadRecords = store.guarded(
            "log_records", log.log_records, results_for="all", deadline_s=deadline_s
        )
        self._trim = store.guarded("trim_log", log.trim_log, deadline_s=deadline_s)

    def reading_from(self, headers: _ReadHeaders, records: _ReadRecords) -> ChangeLogReader:
        """Return a copy that gets headers and records from these functions, such as those of a snapshot."""
        reader = copy.copy(self)
        reader._headers, reader._records = headers, records  # noqa: SLF001 - the copy is of this class
        return reader

    async def position(self, watermarks: HighWatermarks) -> Position:
        """Return the position at the high watermarks."""
        headers = await self._headers(_record_ids(watermarks.numbers))
        times_us = [header.at_us for header in headers if header is not None]
        return Position(_strip_zeros(watermarks.numbers), _checksum(watermarks, times_us))

    async def contains(self, position: Position, watermarks: HighWatermarks) -> bool:
        """Return True if a position belongs to this log, in the epoch of the high watermarks. This reads no keys.

        The position may be beyond the high watermarks.
        """
        if len(position.numbers) > len(watermarks.numbers):
            return False

        # The records that the position names must still exist, with the same times. After a restore from a backup, the
        # same numbers can belong to other records.
        ids = _record_ids(position.numbers)
        times_us = [header.at_us for header in await self._headers(ids) if header is not None]
        return len(times_us) == len(ids) and _checksum(watermarks, times_us) == position.checksum

    async def read(self, after: Position, watermarks: HighWatermarks, *, check_only: bool = False) -> list[LogRecord]:
        """Return the next records after a position, oldest first. With `check_only`, return none.

        `watermarks` must have been read after the position was made.

        Raises:
            CursorExpiredError: the log does not continue from this position.
        """
        limits = _CHECK_LIMITS if check_only else _FEED_LIMITS
        numbers, times, records = await self._next_records(after, watermarks, limits)

        result = []
        for (partition, number), at_us, record in () if check_only else records:
            skip_count = after.partial[1] if after.partial and number == numbers[partition] else 0

            # Move the position to this record. `numbers` and `times` have the last record read in each partition.
            numbers[partition] = number
            times[partition] = at_us
            end = Position(_strip_zeros(numbers), _checksum(watermarks, list(times.values())))
            result.append(LogRecord(record, partition, at_us, end, skip_count))
        return result

    async def versions(
        self, after: Position, watermarks: HighWatermarks, limits: ReadLimits
    ) -> tuple[dict[str, Version], Position]:
        """Return the highest version of each key in the next records, and the position after them.

        The position may be beyond the high watermarks in some partitions.

        Raises:
            CursorExpiredError: the log does not continue from this position.
        """
        # Another process may have made `after` since the watermarks were read. Take the higher number in each
        # partition, so that such a position does not count as expired.
        furthest = tuple(
            map(max, zip_longest(after.numbers[: len(watermarks.numbers)], watermarks.numbers, fillvalue=0))
        )
        numbers, times, records = await self._next_records(
            after, HighWatermarks(epoch=watermarks.epoch, numbers=furthest), limits
        )

        versions: dict[str, Version] = {}
        for record_id, at_us, record in records:
            # Move the position to this record. The times are needed for its checksum.
            numbers[record_id.partition] = record_id.number
            times[record_id.partition] = at_us
            versions |= {
                key: version
                for key, version in record.items()
                if version > versions.get(key, "") and key < RESERVED_PREFIX  # the history is never cached
            }

        return versions, Position(_strip_zeros(numbers), _checksum(watermarks, list(times.values())))

    async def _next_records(
        self, after: Position, watermarks: HighWatermarks, limits: ReadLimits
    ) -> tuple[list[int], dict[int, int], list[tuple[RecordId, int, ChangeRecord]]]:
        """Check a position, and read the records that follow it.

        Return the position's record number in each partition, the times of those records by partition, and the
        following records with their ids and times.
        """
        trailing_zeros = [0] * (len(watermarks.numbers) - len(after.numbers))
        numbers = [*after.numbers, *trailing_zeros]
        is_beyond_log = len(numbers) > len(watermarks.numbers) or any(
            number > end for number, end in zip(numbers, watermarks.numbers, strict=True)
        )
        if is_beyond_log:
            raise CursorExpiredError(_EXPIRED_MESSAGE)

        # Read the headers of the records at the position and after it. If one is missing, the log was trimmed.
        unread_by_partition = _unread_ids(numbers, watermarks, limits)
        header_ids = [*_record_ids(numbers), *chain(*unread_by_partition)]
        headers = await self._find_headers(header_ids)
        if len(headers) < len(header_ids):
            raise CursorExpiredError(_EXPIRED_MESSAGE)

        # Other times or another epoch mean that the numbers now belong to other records, as after a restore.
        times = {record_id.partition: headers[record_id].at_us for record_id in _record_ids(numbers)}
        if _checksum(watermarks, list(times.values())) != after.checksum:
            raise CursorExpiredError(_EXPIRED_MESSAGE)

        # If the position is in the middle of a record, read that record again. The unread records follow, oldest first.
        partly_read_ids = [
            record_id for record_id in _record_ids(numbers) if after.partial and after.partial[0] == record_id.partition
        ]
        ids_to_read = [*partly_read_ids, *_merge_by_time(unread_by_partition, headers, watermarks, limits)]
        records = [record for record in await self._records(ids_to_read) if record is not None]
        if len(records) < len(ids_to_read):
            raise CursorExpiredError(_EXPIRED_MESSAGE)

        record_times = [headers[record_id].at_us for record_id in ids_to_read]
        return numbers, times, list(zip(ids_to_read, record_times, records, strict=True))

    async def trim(self, *, before_us: int, max_changes: int, keep_from_us: int, now_us: int) -> TrimResult:
        """Remove the records older than `before_us`, and then more while the log has over `max_changes` changes.

        Records from `keep_from_us` on are never removed. The last old record of each partition stays too, because a
        cursor that points at it has missed nothing and must remain valid. All times are in Unix microseconds by the
        store's clock, and `now_us` is the present time.
        """
        watermarks = await self.watermarks()
        first_numbers = await self._find_first_numbers(watermarks)
        last_ids = _record_ids(watermarks.numbers)
        if not last_ids:
            return TrimResult(records=0, start_us=0, more=False)

        start_us = 0
        is_out_of_rounds = False
        for _ in range(_MAX_TRIM_ROUNDS):
            first_ids = _record_ids(first_numbers)
            following_ids = _unread_ids(first_numbers, watermarks, _TRIM_LIMITS)
            ids = list({*first_ids, *last_ids, *chain(*following_ids)})
            headers = await self._find_headers(ids)
            if len(headers) < len(ids):  # another node is trimming
                break

            # Treat records from the future as old. They would otherwise stop the trim until their time has come.
            headers |= {
                id_: replace(header, at_us=0) for id_, header in headers.items() if header.at_us > now_us + _FUTURE_US
            }
            # The log is complete from the latest start of any trimmed partition. An untrimmed one starts at 1.
            start_us = max((headers[id_].at_us for id_ in first_ids if id_.number > 1), default=0)
            # `total_changes` is a running total, so the difference counts the changes after the first records.
            change_count = sum(headers[id_].total_changes for id_ in last_ids)
            change_count -= sum(headers[id_].total_changes for id_ in first_ids)

            # An old record becomes the first of its partition, and the record before it is removed.
            old_ids = []
            for id_ in _merge_by_time(following_ids, headers, watermarks, _TRIM_LIMITS):
                cutoff_us = keep_from_us if change_count > max_changes else min(before_us, keep_from_us)
                if headers[id_].at_us >= cutoff_us:
                    break
                previous_id = RecordId(id_.partition, id_.number - 1)
                old_ids.append(previous_id)
                change_count -= headers[id_].total_changes - headers[previous_id].total_changes
                first_numbers[id_.partition] = id_.number
            if not old_ids:
                break

            await self._trim(old_ids)
            await asyncio.sleep(0.01)  # leave time for requests
        else:
            is_out_of_rounds = True

        record_count = sum(end - first_numbers[partition] + 1 for partition, end in last_ids)
        return TrimResult(record_count, start_us, more=is_out_of_rounds)

    async def _find_headers(self, ids: Sequence[RecordId]) -> dict[RecordId, ChangeRecordHeader]:
        """Return the headers of those records that exist."""
        return {id_: header for id_, header in zip(ids, await self._headers(ids), strict=True) if header is not None}

    async def _find_first_numbers(self, watermarks: HighWatermarks) -> list[int]:
        """Return the number of the first record of each partition, or 0 for an empty partition.

        This uses bisection, because a scan would have to pass all deleted rows that the database has not vacuumed yet.
        """
        # Each partition's first record is between its `low` and its `high`. One call halves all these ranges.
        lows = [1] * len(watermarks.numbers)
        highs = list(watermarks.numbers)

        while middles := [
            RecordId(partition, (low + high) // 2)
            for partition, (low, high) in enumerate(zip(lows, highs, strict=True))
            if low < high
        ]:
            for (partition, middle), header in zip(middles, await self._headers(middles), strict=True):
                if header is None:
                    lows[partition] = middle + 1
                else:
                    highs[partition] = middle
        return highs


def _unread_ids(numbers: Sequence[int], watermarks: HighWatermarks, limits: ReadLimits) -> list[list[RecordId]]:
    """Return the next records of each partition that has any: about `limits.records` in all."""
    unread = {
        partition: range(numbers[partition] + 1, end + 1)
        for partition, end in enumerate(watermarks.numbers)
        if numbers[partition] < end
    }

    # One partition often has most of the records. So the shorter partitions take their equal shares of the limit first,
    # and leave what they do not need to the longer partitions.
    free_count = limits.records
    for index, partition in enumerate(sorted(unread, key=lambda partition: len(unread[partition]))):
        share = max(1, free_count // (len(unread) - index))
        unread[partition] = unread[partition][:share]
        free_count -= len(unread[partition])
    return [[RecordId(partition, number) for number in rest] for partition, rest in unread.items()]


def _merge_by_time(
    partitions: list[list[RecordId]],
    headers: dict[RecordId, ChangeRecordHeader],
    watermarks: HighWatermarks,
    limits: ReadLimits,
) -> Iterator[RecordId]:
    """Yield the records of all partitions in the order of their times, up to the limits on keys and their bytes.

    If a partition has more records than are given, stop after its last given record. Its next record may be older than
    the remaining records of the other partitions.

    `headers` must also have the record before the given records of each partition, if there is such a record.
    """
    # The last given record of each partition, unless the partition really ends there.
    cutoff_ids = {ids[-1] for ids in partitions} - set(_record_ids(watermarks.numbers))
    size_bytes = key_count = 0
    for record_id in heapq.merge(*partitions, key=lambda record_id: headers[record_id].at_us):
        yield record_id

        header = headers[record_id]
        # `total_changes` is a running total, so subtracting the previous record's total gives this record's keys.
        previous = headers.get(RecordId(record_id.partition, record_id.number - 1))
        size_bytes += header.size_bytes
        key_count += header.total_changes - (previous.total_changes if previous else 0)
        if record_id in cutoff_ids or size_bytes >= limits.key_bytes or key_count >= limits.keys:
            return


def _record_ids(numbers: Sequence[int]) -> list[RecordId]:
    return [RecordId(partition, number) for partition, number in enumerate(numbers) if number]


def _strip_zeros(numbers: Sequence[int]) -> tuple[int, ...]:
    count = len(numbers)
    while count and not numbers[count - 1]:
        count -= 1
    return tuple(numbers[:count])


def _checksum(watermarks: HighWatermarks, times_us: Sequence[int]) -> int:
    return zlib.crc32(b"%d %d" % (watermarks.epoch, sum(times_us)))
