"""The contract of a store's change log."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol, cast

import msgspec

from kvcore.model import ZERO, Entry, Mutation, Version

MAX_EXPIRING_KEYS: Final = 5000
"""The most keys that `StoreView.expiring` returns."""

ChangeRecord = Mapping[str, Version]
"""The keys that one transaction has changed, with their new versions. A record is never empty."""


def build_change_record(mutations: Iterable[Mutation]) -> ChangeRecord:
    """Return the record for mutations that a store has written."""
    return {mutation.key: mutation.entry.version for mutation in mutations}


class RecordId(NamedTuple):
    """Where a record is in the change log. Partitions count from 0, numbers from 1."""

    partition: int
    number: int


class ChangeRecordHeader(msgspec.Struct, frozen=True, gc=False):
    """What the core needs to merge and trim records.

    Attributes:
        at_us: When the record was written, in Unix microseconds by the clock of `Store.now_ms`.
        size_bytes: About how large it is.
        total_changes: The number of keys in this record and all earlier ones of its partition, trimmed or not.
    """

    at_us: int
    size_bytes: int
    total_changes: int


class HighWatermarks(msgspec.Struct, frozen=True, kw_only=True):
    """The current end of a change log: the number of the last record in each partition.

    Attributes:
        epoch: Identifies the log. It must change whenever the store may have lost writes, as after restoring a backup
            or after a failover. All cursors then expire, and the cache is cleared.
        numbers: The number of the last record in each partition, or 0. A store has a fixed number of partitions, from 1
            to 64.
        purge_horizon: The purge horizon of the store: see `Store.purge`.
    """

    epoch: int
    numbers: tuple[int, ...]
    purge_horizon: Version = ZERO


class StoreView(Protocol):
    """A store as it was at one moment: see `ChangeLog.log_snapshot`."""

    async def log_watermarks(self) -> HighWatermarks:
        """Do the same as `ChangeLog.log_watermarks`."""
        ...

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        """Do the same as `ChangeLog.log_headers`."""
        ...

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        """Do the same as `ChangeLog.log_records`."""
        ...

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Do the same as `Store.get`."""
        ...

    async def expiring(self, after_ms: int, until_ms: int) -> Mapping[str, Version] | None:
        """Return the keys whose values have `after_ms < expires_at_ms <= until_ms`, with their versions.

        Include the values that have expired, until the purge turns them into tombstones. Return None if there are more
        than `MAX_EXPIRING_KEYS`, or if their names have more than `MAX_READ_BYTES`.

        Only nodes with a queue ask, up to once for each page of the feed, so use the index of the purge. Without this
        method, their watchers still get nothing wrong, but catch up only while the writes of their keys pause.
        """
        ...


class ChangeLog(Protocol):
    """The capability CHANGES of a store.

    The change feed and the invalidator of the cache read this log. A watcher that wants to begin with a copy of all
    keys also needs the capability LISTING.

    `Store.apply` and `Store.transact` add a `ChangeRecord` of the keys that they change, in the same transaction. So
    does `Store.purge` for the expired entries that it turns into tombstones, but not for the rows that it removes.

    The log has partitions. In each partition, records are numbered 1, 2, 3 without gaps, **in the order of their
    commits**. So a writer must keep its partition locked from taking a number until it commits. A database sequence is
    not enough: if one writer takes number 7, and another takes 8 and commits first, a reader moves on to 8 and never
    sees 7. One partition is enough to be correct. More partitions let more writers commit at the same time.
    """

    async def log_watermarks(self) -> HighWatermarks:
        """Return the high watermarks of all partitions at one moment.

        The result must include every write that has returned. Within an epoch, the numbers never go back.

        A node with watchers calls this many times per second.
        """
        ...

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        """Return the header of each record, or None if the record does not exist."""
        ...

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        """Return each record, or None if it does not exist."""
        ...

    async def log_snapshot[T](self, read: Callable[[StoreView], Awaitable[T]]) -> T:
        """Call `read` with a view in which the log and the entries stay as they are, and return its result.

        The view has every write that has returned before this call, and all or nothing of each other transaction. It
        must not hold up writes. In SQL, this is a read-only transaction with the isolation level REPEATABLE READ.

        `read` makes a few calls to the view, one at a time, and waits for nothing else. The store may call it again
        with a new view, for example after a conflict. If `read` raises, end the snapshot and pass the exception on.

        The default uses the store itself as the view. That is a snapshot only if its reads never wait, as in memory.
        Otherwise watchers still get nothing wrong, but do not catch up while one of their keys changes all the time.
        """
        return await read(cast("StoreView", self))

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records atomically, if they exist.

        The core passes only the oldest records of a partition, and never its last record.
        """
        ...


async def read_in_snapshot[T](log: ChangeLog, read: Callable[[StoreView], Awaitable[T]]) -> T:
    """Call `log.log_snapshot`, or its default if the store neither has the method nor inherits from `ChangeLog`."""
    if hasattr(log, "log_snapshot"):
        return await log.log_snapshot(read)
    return await ChangeLog.log_snapshot(log, read)


async def read_expiring(view: StoreView, after_ms: int, until_ms: int) -> Mapping[str, Version] | None:
    """Call `view.expiring`, or return None if the view does not have that method."""
    return await view.expiring(after_ms, until_ms) if hasattr(view, "expiring") else None
