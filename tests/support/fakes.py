"""Minimal backends for the three tiers, which fail on demand."""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import ClassVar, Final, Literal, NoReturn

from msgspec.structs import replace

from kvcore.backends import slots
from kvcore.backends.cache import (
    Cache,
    CachePage,
    CacheStats,
    InstallRequest,
    Pinning,
    RefreshRequest,
    ReserveRequest,
)
from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import (
    ChangeLog,
    ChangeRecord,
    ChangeRecordHeader,
    HighWatermarks,
    RecordId,
    build_change_record,
)
from kvcore.backends.key_range import KeyRange
from kvcore.backends.queue import Channel, DeadLetter, Message, Queue, QueueAdministration, QueueStats, oldest_write_ms
from kvcore.backends.slots import Reservation, Slot
from kvcore.backends.store import KeyMetadata, Listing, PrefixFences, PurgeResult, ScanPage, Store
from kvcore.backends.transactions import Commit, SavedResult, Snapshot, Transaction
from kvcore.errors import OverloadedError, RejectedByStoreError, UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Limits, Mutation, Version, evaluate_mutation

EPOCH_MS: Final = 1_700_000_000_000

Fault = Literal["before", "after", "hang", "hang after", "full", "bug"]
"""A call fails or hangs, before or after it has had its effect; or the backend is full, or has a bug."""


def loop_ms() -> int:
    """Return the time of the running loop as a wall clock, in Unix milliseconds."""
    return EPOCH_MS + int(asyncio.get_running_loop().time() * 1000)


class Faults:
    """The faults of one backend: those planned for the next calls, and then `always`."""

    def __init__(self) -> None:
        self.always: Fault | None = None
        self.planned: deque[Fault | None] = deque()
        self.calls: Counter[str] = Counter()
        self._healed = asyncio.Event()

    def heal(self) -> None:
        """Work from now on; calls that hang fail."""
        self.always = None
        self.planned.clear()
        self._healed.set()
        self._healed = asyncio.Event()

    async def call[T](self, name: str, operation: Callable[[], T]) -> T:
        """Run an operation, with the next fault."""
        self.calls[name] += 1
        fault = self.planned.popleft() if self.planned else self.always
        healed = self._healed
        await asyncio.sleep(0)
        if fault == "hang":
            await _hang_until_healed(healed)
        if fault == "before":
            raise UnavailableError("the server is down", outcome="not-applied")
        if fault == "full":
            raise OverloadedError("the server is full")
        if fault == "bug":
            raise KeyError("a bug in the backend")
        result = operation()
        await asyncio.sleep(0)
        if fault == "hang after":
            await _hang_until_healed(healed)
        if fault == "after":
            raise UnavailableError("the connection was lost")
        return result


async def _hang_until_healed(healed: asyncio.Event) -> NoReturn:
    await healed.wait()
    raise UnavailableError("the connection was lost")


class FakeCache(Cache, Pinning):
    """Slots in a dict. A test evicts an entry by removing it from `slots`, which opens a gap if it was pinned."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset({Capability.SHARED, Capability.PINNING})

    def __init__(self) -> None:
        self.faults = Faults()
        self.slots: dict[str, tuple[Slot, int]] = {}
        self.saved_checkpoint = ""
        self.cache_floors: list[Version] = []
        self.pins: dict[str, Entry] = {}
        self.gap = ""

    def slot(self, key: str) -> Slot:
        """Return the slot of a key."""
        slot, expires_at_ms = self.slots.get(key, (None, 0))
        return slot if loop_ms() < expires_at_ms else None

    def _set_slot(self, key: str, slot: Slot, ttl_ms: int) -> None:
        if slot is not self.slot(key):
            if self._is_pinned(key):
                del self.pins[key]
            self.slots[key] = (slot, loop_ms() + ttl_ms)

    def _is_pinned(self, key: str) -> bool:
        return key in self.pins and self.pins[key] is self.slot(key)

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await self.faults.call("read", lambda: [slots.read(self.slot(key)) for key in keys])

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        def operation() -> list[Reservation]:
            results = []
            for request in requests:
                slot, result = slots.reserve(self.slot(request.key), request.lease_id, reader=request.reader)
                self._set_slot(request.key, slot, request.ttl_ms)
                results.append(result)
            return results

        return await self.faults.call("reserve", operation)

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        def operation(request: InstallRequest) -> bool:
            if not (request.accepted and any(request.entry.version < floor for floor in self.cache_floors)):
                before = self.slot(request.key)
                after = slots.install(before, request.entry, request.lease_id)
                self._set_slot(request.key, after, request.ttl_ms)
                if request.accepted and after is not before:
                    self.pins[request.key] = request.entry
            return slots.has_at_least(self.slot(request.key), request.entry.version)

        return await self.faults.call("install", lambda: list(map(operation, installs)))

    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        def operation(request: RefreshRequest) -> bool:
            before = self.slot(request.key)
            if self._is_pinned(request.key) and self.pins[request.key].version == request.version:
                del self.pins[request.key]
                self.slots[request.key] = (request.entry, loop_ms() + request.ttl_ms)
                return False
            self._set_slot(
                request.key, slots.refresh(before, request.version, request.entry, request.lease_id), request.ttl_ms
            )
            return slots.is_stale(before, request.version)

        return await self.faults.call("refresh", lambda: list(map(operation, refreshes)))

    async def raise_cache_floor(self, version: Version) -> None:
        await self.faults.call("raise_cache_floor", lambda: self.cache_floors.append(version))

    async def pinned(self, ranges: Sequence[KeyRange]) -> Sequence[CachePage]:
        def operation() -> list[CachePage]:
            for key in [key for key in self.pins if not self._is_pinned(key)]:
                del self.pins[key]
                self.gap += "lost"
            return [CachePage(dict(list_pins(key_range)), gap=self.gap) for key_range in ranges]

        def list_pins(key_range: KeyRange) -> list[tuple[str, Entry]]:
            return sorted((pin for pin in self.pins.items() if pin[0] in key_range), reverse=key_range.reverse)

        return await self.faults.call("pinned", operation)

    async def close_gap(self, gap: str) -> None:
        if self.gap == gap:
            self.gap = ""

    async def checkpoint(self) -> str:
        return await self.faults.call("checkpoint", lambda: self.saved_checkpoint)

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        def operation() -> bool:
            if is_unchanged := self.saved_checkpoint == previous:
                self.saved_checkpoint = checkpoint
            return is_unchanged

        return await self.faults.call("save_checkpoint", operation)

    async def clear(self) -> None:
        def operation() -> None:
            for key in [key for key in self.slots if not self._is_pinned(key)]:
                del self.slots[key]

        await self.faults.call("clear", operation)

    async def stats(self) -> CacheStats:
        return CacheStats(keys_count=len(self.slots), memory_used_bytes=0, hits=0, misses=0, evictions=0)

    async def ping(self) -> str:
        return await self.faults.call("ping", lambda: "a fake")


class FakeDelivery:
    """Messages that a consumer has taken."""

    def __init__(self, queue: FakeQueue, messages: Sequence[Message]) -> None:
        self._queue = queue
        self.messages = messages
        self.settled = False

    async def settle(self, results: Sequence[ApplyResult]) -> None:
        await self._queue.faults.call("settle", lambda: self._settle(results))

    def _settle(self, results: Sequence[ApplyResult]) -> None:
        self.settled = True
        for message, result in zip(self.messages, results, strict=True):
            if result.status is ApplyStatus.REJECTED:
                self._queue.rejected.append((message.mutation, result.reason))
            # Probes may be equal, so only the object tells which one this is.
            if probe := self._queue.probes.pop(id(message.mutation), None):
                probe.set()


class FakeQueue(Queue, QueueAdministration):
    """Two lists of messages. Rejected writes are in `rejected`, and are not listed as dead letters."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset(
        {Capability.SHARED, Capability.DURABLE, Capability.ADMINISTRATION}
    )

    def __init__(self) -> None:
        self.faults = Faults()
        self.waiting: dict[Channel, list[Message]] = {"writes": [], "refreshes": []}
        self.unacked: dict[Channel, int] = {"writes": 0, "refreshes": 0}
        self.probes: dict[int, asyncio.Event] = {}
        self.rejected: list[tuple[Mutation, str]] = []
        self.max_messages = 10_000
        self._arrived = asyncio.Event()
        self._held: list[list[FakeDelivery]] = []

    @property
    def is_empty(self) -> bool:
        """Tell whether no message waits or is being handled."""
        return not any(self.waiting.values()) and not any(self.unacked.values())

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        if len(self.waiting[channel]) + len(mutations) > self.max_messages:
            raise OverloadedError("the queue is full")
        messages = [Message(mutation) for mutation in mutations]
        await self.faults.call(f"publish {channel}", lambda: self._put(channel, len(self.waiting[channel]), messages))

    def _put(self, channel: Channel, index: int, messages: Sequence[Message]) -> None:
        self.waiting[channel][index:index] = messages
        self._arrived.set()

    async def probe(self, mutation: Mutation) -> None:
        copy = replace(mutation)
        settled = self.probes[id(copy)] = asyncio.Event()
        try:
            await self.publish("writes", [copy])
            await settled.wait()
        finally:
            self.probes.pop(id(copy), None)

    async def dead_letters(self, limit: int) -> Sequence[DeadLetter]:
        return []

    async def find_dead_letters(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        return []

    async def move_to_end(self, reasons: Mapping[str, str]) -> None:
        pass

    async def discard(self, ids: Sequence[str]) -> int:
        return 0

    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[AsyncIterator[FakeDelivery]]:
        unacked: list[FakeDelivery] = []
        if channel == "writes":
            self._held.append(unacked)

        async def deliveries() -> AsyncGenerator[FakeDelivery]:
            while True:
                while not self.waiting[channel]:
                    self._arrived.clear()
                    await self._arrived.wait()
                delivery = await self.faults.call("take", lambda: self._take(channel, limit, unacked))
                yield delivery
                if delivery.settled:
                    unacked.remove(delivery)
                    self.unacked[channel] -= len(delivery.messages)

        iterator = deliveries()
        try:
            yield iterator
        finally:
            await iterator.aclose()
            for delivery in unacked:
                self.unacked[channel] -= len(delivery.messages)
                if not delivery.settled:
                    self._put(
                        channel, 0, [Message(message.mutation, redelivered=True) for message in delivery.messages]
                    )
            unacked.clear()

    def _take(self, channel: Channel, limit: int, unacked: list[FakeDelivery]) -> FakeDelivery:
        delivery = FakeDelivery(self, self.waiting[channel][:limit])
        del self.waiting[channel][:limit]
        self.unacked[channel] += len(delivery.messages)
        unacked.append(delivery)
        return delivery

    async def stats(self) -> QueueStats:
        waiting: dict[Channel, int] = {channel: len(messages) for channel, messages in self.waiting.items()}
        oldest_ms = oldest_write_ms(
            message.mutation for held in self._held for item in held for message in item.messages
        )
        stats = QueueStats(waiting=waiting, unacked=dict(self.unacked), consumers={}, oldest_unacked_ms=oldest_ms)
        if self.faults.always not in (None, "full"):
            raise UnavailableError("the server is down", outcome="not-applied")
        return stats

    async def ping(self) -> str:
        return await self.faults.call("ping", lambda: "a fake")


class FakeStore(Store, Listing, PrefixFences):
    """Entries in a dict, guarded by `evaluate_mutation`."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset(
        {Capability.SHARED, Capability.DURABLE, Capability.LISTING, Capability.FENCES}
    )
    limits = Limits(max_key_bytes=65_536, max_value_bytes=1 << 20)

    def __init__(self) -> None:
        self.faults = Faults()
        self.entries: dict[str, Entry] = {}
        self.prefix_fences: dict[Version, str] = {}
        self.purge_horizon = ZERO
        self.rejected_values: set[bytes] = set()
        """Values that this store rejects."""
        self.crashing_values: set[bytes] = set()
        """Values that make this store fail."""
        self.skipped_values: set[bytes] = set()
        """Values for which this store returns no result."""
        self.bug: BaseException = KeyError("a bug in the backend")
        self.unavailable_values: set[bytes] = set()
        """Values for which this store is unavailable."""
        self.transaction_results: dict[bytes, SavedResult] = {}
        self.history: list[Mutation] = []
        """The mutations that changed an entry, in order."""
        self.max_get_results = 1000
        self.skipped_keys: set[str] = set()
        """Keys that make `get` return nothing."""
        self.purgeable_rows = 0
        """How many rows the next purge removes."""

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        served_keys = keys[: self.max_get_results] if self.skipped_keys.isdisjoint(keys) else []
        return await self.faults.call("get", lambda: [self.entries.get(key) for key in served_keys])

    async def versions(self, keys: Sequence[str]) -> Sequence[Version]:
        stored = [self.entries.get(key, Entry(self.purge_horizon)) for key in keys]
        return await self.faults.call("versions", lambda: [entry.version for entry in stored])

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        assert len({mutation.key for mutation in mutations}) == len(mutations), "a key appears once in a call"
        to_apply = [mutation for mutation in mutations if mutation.entry.value not in self.skipped_values]
        return await self.faults.call("apply", lambda: [self._apply(mutation) for mutation in to_apply])

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        assert list(transaction.keys) == sorted(set(transaction.keys)), "keys are in order, each once"
        assert list(transaction.digests) == sorted(set(transaction.digests)), "digests are in order, each once"
        await self.faults.call("transact", lambda: self._commit(transaction, decide(self._read_snapshot(transaction))))

    def _read_snapshot(self, transaction: Transaction) -> Snapshot:
        """Leave out the values that were not requested, as a real store does."""
        entries = {
            key: entry if key in transaction.value_keys else replace(entry, value=entry.value and b"")
            for key in transaction.keys
            if (entry := self.entries.get(key)) is not None
        }
        transaction.check_size(sum(len(entry.value or b"") for entry in entries.values()))
        saved = self.transaction_results
        return Snapshot(
            entries,
            {digest: saved[digest].data for digest in transaction.digests if digest in saved},
            {
                key: fence
                for fence, prefix in sorted(self.prefix_fences.items())
                for key in transaction.keys
                if key.startswith(prefix)
            },
            self.purge_horizon,
        )

    def _commit(self, transaction: Transaction, commit: Commit) -> None:
        entries = {mutation.key: mutation.entry for mutation in commit.writes}
        assert len(entries.keys() & transaction.keys) == len(commit.writes), "each write has its own, declared key"
        assert not (transaction.read_only and (entries or commit.results)), "a read-only transaction writes nothing"
        assert self.transaction_results.keys().isdisjoint(commit.results), "a result is saved once"
        for mutation in commit.writes:
            self._raise_fault(mutation)
            if mutation.entry.value in self.rejected_values:
                raise RejectedByStoreError("poison")
        self.entries.update(entries)
        self.history.extend(commit.writes)
        self.transaction_results.update(commit.results)

    def _raise_fault(self, mutation: Mutation) -> None:
        if mutation.entry.value in self.crashing_values:
            raise self.bug
        if mutation.entry.value in self.unavailable_values:
            raise UnavailableError("no majority for this key")

    def _apply(self, mutation: Mutation) -> ApplyResult:
        self._raise_fault(mutation)
        if mutation.entry.value in self.rejected_values:
            return ApplyResult(ApplyStatus.REJECTED, reason="poison")
        stored = self.entries.get(mutation.key)
        fences = [version for version, prefix in self.prefix_fences.items() if mutation.key.startswith(prefix)]
        result = evaluate_mutation(mutation, stored, loop_ms(), fences, self.purge_horizon)
        if result.status is ApplyStatus.APPLIED:
            if stored is None or stored.version != mutation.version:
                self.history.append(mutation)
            self.entries[mutation.key] = mutation.entry
        return result

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        def operation() -> ScanPage:
            listed = [
                KeyMetadata(key, entry.version, len(entry.value), entry.media_type, entry.expires_at_ms)
                for key, entry in sorted(self.entries.items(), reverse=key_range.reverse)
                if key in key_range and entry.value is not None and entry.is_live(loop_ms())
            ]
            return ScanPage(listed[:limit], listed[limit - 1].key if len(listed) > limit else None)

        return await self.faults.call("scan", operation)

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await self.faults.call("fence", lambda: self.prefix_fences.update({version: prefix}))

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        return await self.faults.call("purge", self._purge)

    def _purge(self) -> PurgeResult:
        removed, self.purgeable_rows = self.purgeable_rows, 0
        return PurgeResult(removed, more=False)

    async def ping(self) -> str:
        return await self.faults.call("ping", lambda: "a fake")


class ChangeLogStore(FakeStore, ChangeLog):
    """A fake store whose history is its change log."""

    capabilities = FakeStore.capabilities | {Capability.CHANGES}
    epoch = 0

    async def log_watermarks(self) -> HighWatermarks:
        return await self.faults.call(
            "log_watermarks",
            lambda: HighWatermarks(epoch=self.epoch, numbers=(len(self.history),), purge_horizon=self.purge_horizon),
        )

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        return [ChangeRecordHeader(number, 1, number) if number <= len(self.history) else None for _, number in ids]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        return [build_change_record(self.history[number - 1 : number]) or None for _, number in ids]

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        pass
