"""The contract of a store's change log."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

import msgspec

from kvcore.model import ZERO, Mutation, Version

ChangeRecord = Mapping[str, Version]
"""The keys that one transaction has changed, at least one, with their new versions."""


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
    """The last record number of each partition of a change log.

    Attributes:
        epoch: Identifies the log. Change it when the store may have lost writes, as in a restore or a failover. All
            cursors then expire, and the cache is cleared.
        numbers: The number of the last record in each partition, or 0. A store has a fixed number of partitions, from 1
            to 64.
        purge_horizon: The horizon of the store: see `Store.purge`.
    """

    epoch: int
    numbers: tuple[int, ...]
    purge_horizon: Version = ZERO


class ChangeLog(Protocol):
    """The capability CHANGES of a store.

    The change feed and the invalidator of the cache read it. A full copy also needs LISTING.

    `Store.apply` adds a `ChangeRecord` of the keys that it changes, in the same transaction. So does `Store.purge` for
    the expired entries that it turns into tombstones, but not for the rows that it removes.

    The log has partitions. In each partition, records are numbered 1, 2, 3 without gaps, **in the order of their
    commits**. So a writer must lock its partition from taking a number until it commits. A sequence is not enough: a
    lower number could commit after a reader has passed it. One partition is correct; more partitions let more writers
    commit at once.
    """

    async def log_watermarks(self) -> HighWatermarks:
        """Return the high watermarks of all partitions at one moment.

        They include every `apply` that has returned, and never go back.

        A node with watchers calls this many times per second.
        """
        ...

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        """Return the times and sizes of records. None: the record does not exist."""
        ...

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        """Return records. None: the record does not exist."""
        ...

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records atomically, if they exist.

        They are the oldest of a partition, and never include its last one.
        """
        ...
