"""The store "memory"."""

import heapq
import secrets
import time
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import islice
from typing import ClassVar, Final

import msgspec
from sortedcontainers import SortedList

from kvcore.plugin import (
    MAX_EXPIRING_KEYS,
    MAX_READ_BYTES,
    ZERO,
    ApplyResult,
    ApplyStatus,
    Capability,
    ChangeLog,
    ChangeRecord,
    ChangeRecordHeader,
    Commit,
    Entry,
    HighWatermarks,
    KeyMetadata,
    KeyRange,
    Listing,
    Mutation,
    PrefixFences,
    PurgeResult,
    RecordId,
    RejectedByStoreError,
    ScanPage,
    Snapshot,
    Store,
    Transaction,
    Version,
    build_change_record,
    evaluate_mutation,
    version_at,
    version_ms,
    version_stamp,
)
from kvcore_store_memory.expiry_index import ExpiryIndex

_MAX_SCAN_KEYS: Final = 10_000
"""Maximum number of keys that one call of `scan` reads, since the event loop waits for it."""
_EDITED_RESULTS: Final = 10_000
_MAX_LOG_BYTES: Final = 64 << 20
"""Approximate maximum memory for the change log. Beyond it, the oldest records are dropped."""


class MemoryStoreSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """This store has no settings."""


class MemoryStore(Store, Listing, PrefixFences, ChangeLog):
    """Entries in a dictionary. No operation awaits anything, so each is atomic."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset(
        {Capability.LISTING, Capability.FENCES, Capability.CHANGES}
    )

    def __init__(self, *, now_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000) -> None:
        self._now_ms = now_ms
        self._entries: dict[str, Entry] = {}
        self._results: dict[bytes, bytes] = {}
        self._prefix_fences: list[tuple[Version, str]] = []
        """The version and the prefix of each prefix fence, sorted by version."""
        self._expiring: ExpiryIndex[str] = ExpiryIndex()
        self._tombstones: ExpiryIndex[str] = ExpiryIndex()
        self._result_times: ExpiryIndex[bytes] = ExpiryIndex()
        self._live_keys: SortedList[str] = SortedList()
        """The keys that are not tombstones. Python's order of strings is the byte order of UTF-8."""
        self._log: OrderedDict[int, tuple[ChangeRecordHeader, ChangeRecord]] = OrderedDict()
        self._high_watermark = self._log_bytes = self._total_changes = 0
        self._purge_horizon = ZERO
        self._epoch = secrets.randbits(63)

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return [self._entries.get(key) for key in keys]

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        # The inherited `apply` would judge expiry by the system's clock, but tests replace `now_ms`.
        now_ms = self._now_ms()
        results, writes = [], []
        for mutation in mutations:
            stored = self._entries.get(mutation.key)
            reason = self.limits.size_error(mutation)
            if reason:
                result = ApplyResult(ApplyStatus.REJECTED, ZERO, reason)
            else:
                result = evaluate_mutation(mutation, stored, now_ms, self._later_fences(mutation), self._purge_horizon)

            # A repeated mutation also counts as applied, but must not be written and logged again.
            if result.status is ApplyStatus.APPLIED and (stored is None or stored.version != mutation.version):
                writes.append(mutation)
            results.append(result)

        self._commit(Commit(writes))
        return results

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        commit = decide(self._read_snapshot(transaction))
        for mutation in commit.writes:
            if reason := self.limits.size_error(mutation):
                raise RejectedByStoreError(reason)
        self._commit(commit)

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        items: list[KeyMetadata] = []
        last_key: str | None = None
        now_ms = self._now_ms()
        keys = self._live_keys.irange(
            key_range.start, key_range.end, inclusive=(True, False), reverse=key_range.reverse
        )

        for number, next_key in enumerate(keys):
            if len(items) == limit or number == _MAX_SCAN_KEYS:
                return ScanPage(items, last_key)
            last_key, entry = next_key, self._entries[next_key]
            if entry.value is not None and entry.is_live(now_ms):
                items.append(
                    KeyMetadata(last_key, entry.version, len(entry.value), entry.media_type, entry.expires_at_ms)
                )
        return ScanPage(items, None)

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        index = bisect_left(self._prefix_fences, (version, prefix))
        exists = self._prefix_fences[index : index + 1] == [(version, prefix)]
        if not exists:
            self._prefix_fences.insert(index, (version, prefix))

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        """Turn expired values into tombstones, then remove old tombstones, results and fences: up to `limit` in all."""
        before_ms = version_ms(before)
        # `take` excludes its bound, so add 1 to include what expires in this millisecond.
        expired = {key: self._entries[key] for key in self._expiring.take(self._now_ms() + 1, limit)}
        for key, entry in expired.items():
            self._set_entry(key, msgspec.structs.replace(entry, value=None), entry)
        self._append({key: entry.version for key, entry in expired.items()})
        removed = len(expired)

        # The purge horizon rises with each removed tombstone or fence, and stops late writes in its place.
        for key in self._tombstones.take(before_ms, limit - removed):
            tombstone = self._entries.pop(key)
            self._purge_horizon = max(self._purge_horizon, version_stamp(tombstone.version))
            removed += 1

        for digest in self._result_times.take(self._now_ms() + 1, limit - removed):
            del self._results[digest]
            removed += 1

        old_fence_count = bisect_left(self._prefix_fences, (version_at(before_ms), ""))
        fence_count = min(old_fence_count, limit - removed)
        if fence_count:
            highest_fence, _ = self._prefix_fences[fence_count - 1]
            self._purge_horizon = max(self._purge_horizon, highest_fence)
            del self._prefix_fences[:fence_count]
            removed += fence_count

        return PurgeResult(removed, more=removed == limit)

    async def edit_results(self, position: bytes, edit: Callable[[bytes, bytes], bytes | None]) -> bytes | None:
        digests = heapq.nsmallest(_EDITED_RESULTS, filter(position.__lt__, self._results))
        for digest in digests:
            data = edit(digest, self._results[digest])
            if data is not None:
                self._results[digest] = data
        return digests[-1] if digests else None

    async def now_ms(self) -> int:
        return self._now_ms()

    async def ping(self) -> str:
        return "this process"

    async def log_watermarks(self) -> HighWatermarks:
        return HighWatermarks(epoch=self._epoch, numbers=(self._high_watermark,), purge_horizon=self._purge_horizon)

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        return [self._log[number][0] if number in self._log else None for _, number in ids]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        return [self._log[number][1] if number in self._log else None for _, number in ids]

    async def expiring(self, after_ms: int, until_ms: int) -> dict[str, Version] | None:
        """Do the same as `StoreView.expiring`."""
        keys = list(islice(self._expiring.find(until_ms + 1, after_ms + 1), MAX_EXPIRING_KEYS + 1))
        if len(keys) > MAX_EXPIRING_KEYS or sum(map(len, keys)) > MAX_READ_BYTES:
            return None
        return {key: self._entries[key].version for key in keys}

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        for _, number in ids:
            if number in self._log:
                header, record = self._log.pop(number)
                self._log_bytes -= _memory_bytes(header, record)

    def _read_snapshot(self, transaction: Transaction) -> Snapshot:
        entries = {key: self._entries[key] for key in transaction.keys if key in self._entries}
        transaction.check_size(sum(len(entries[key].value or b"") for key in transaction.value_keys if key in entries))
        results = {digest: self._results[digest] for digest in transaction.digests if digest in self._results}

        # A fence matters only for a key that is missing or can expire. The fences are sorted, so the highest wins.
        fences = {
            key: fence
            for key in (() if transaction.read_only else transaction.keys)
            if key not in entries or entries[key].value is None or entries[key].expires_at_ms is not None
            for fence, prefix in self._prefix_fences
            if key.startswith(prefix)
        }
        return Snapshot(entries, results, fences, self._purge_horizon)

    def _commit(self, commit: Commit) -> None:
        for mutation in commit.writes:
            self._set_entry(mutation.key, mutation.entry, self._entries.get(mutation.key))
        self._append(build_change_record(commit.writes))

        for digest, result in commit.results.items():
            self._results[digest] = result.data
            self._result_times.set(digest, self._now_ms() + 1000 * result.ttl_s)

    def _append(self, record: ChangeRecord) -> None:
        """Add a record to the change log. If the log is too large, first drop its oldest records."""
        if not record:
            return

        while self._log_bytes > _MAX_LOG_BYTES:
            _, (oldest_header, oldest_record) = self._log.popitem(last=False)
            self._log_bytes -= _memory_bytes(oldest_header, oldest_record)

        self._total_changes += len(record)
        header = ChangeRecordHeader(self._now_ms() * 1000, sum(map(len, record)), self._total_changes)
        self._high_watermark += 1
        self._log[self._high_watermark] = header, record
        self._log_bytes += _memory_bytes(header, record)

    def _later_fences(self, mutation: Mutation) -> Iterator[Version]:
        """Yield the versions of the prefix fences that cover a mutation's key and are not older than the mutation."""
        start = bisect_left(self._prefix_fences, (mutation.version, ""))
        for version, prefix in self._prefix_fences[start:]:
            if mutation.key.startswith(prefix):
                yield version

    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        self._entries[key] = entry
        deleted = entry.value is None
        if stored is None or stored.value is None:
            if not deleted:
                self._live_keys.add(key)
        elif deleted:
            self._live_keys.remove(key)

        self._expiring.set(key, None if deleted else entry.expires_at_ms)
        self._tombstones.set(key, max(version_ms(entry.version), entry.expires_at_ms or 0) if deleted else None)


def _memory_bytes(header: ChangeRecordHeader, record: ChangeRecord) -> int:
    """Estimate the memory of a record: the Python objects of the record and of each key, and the keys' text."""
    return 400 + 200 * len(record) + header.size_bytes


@asynccontextmanager
async def open_store(settings: MemoryStoreSettings) -> AsyncIterator[Store]:
    """Yield an empty store."""
    yield MemoryStore()
