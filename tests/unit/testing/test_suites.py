"""The conformance suites find broken backends: each backend here breaks one promise, and the named tests fail."""

import asyncio
import re
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, ClassVar

import pytest
from msgspec import Meta, Struct
from msgspec.structs import replace

import kvcore.testing
from kvcore.backends import slots
from kvcore.backends.cache import Cache, CachePage, InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import ChangeRecord, ChangeRecordHeader, RecordId, build_change_record
from kvcore.backends.factory import BackendFactory
from kvcore.backends.key_range import KeyRange
from kvcore.backends.queue import Channel, DeadLetter, Queue, QueueStats
from kvcore.backends.reports import SavedReport
from kvcore.backends.slots import Reservation, Slot
from kvcore.backends.status import PoolStats, ServerState, Status
from kvcore.backends.store import PurgeResult, ScanPage, Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.errors import OverloadedError, RejectedByStoreError, UnavailableError
from kvcore.model import (
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Limits,
    Mutation,
    Version,
    version_base,
    version_ms,
)
from kvcore.system.secret import Secret
from kvcore.testing import StoreConformance
from kvcore.testing.store.transactions import TransactionTests
from kvcore_cache_memory import FACTORY as CACHE
from kvcore_cache_memory import MemoryCache
from kvcore_queue_memory import FACTORY as QUEUE
from kvcore_queue_memory import MemoryQueue
from kvcore_queue_memory.channel import MemoryConsumer
from kvcore_store_memory import FACTORY as STORE
from kvcore_store_memory import MemoryStore

pytest_plugins = ("pytester",)

BROKEN: dict[type[Any], tuple[str, ...]] = {}
"""Each broken backend, and the tests of its suite that must fail."""


def breaks[T: type[Any]](*tests: str) -> Callable[[T], T]:
    """Say which tests must fail for a backend."""

    def register(backend: T) -> T:
        BROKEN[backend] = tests
        return backend

    return register


# --- caches -----------------------------------------------------------------------------------------------------------


@breaks("test_slot_transitions_match_the_model", "test_agrees_with_the_pure_functions_on_any_history")
class _InstallsIntoAbsentSlots(MemoryCache):
    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        await self.reserve(
            [ReserveRequest(request.key, request.lease_id, True, request.ttl_ms) for request in installs]
        )
        return await super().install(installs)


@breaks("test_slot_transitions_match_the_model", "test_agrees_with_the_pure_functions_on_any_history")
class _RefreshLeavesLeases(MemoryCache):
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        entries = await self.read([request.key for request in refreshes])
        return [
            entry is not None and (await MemoryCache.refresh(self, [refresh]))[0]
            for refresh, entry in zip(refreshes, entries, strict=True)
        ]


@breaks("test_slot_transitions_match_the_model")
class _ConfirmsEveryInstall(MemoryCache):
    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        return [True for _ in await super().install(installs)]


@breaks("test_compares_conditional_versions_in_all_their_digits")
class _ShortensVersions(MemoryCache):
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        return await super().refresh([replace(refresh, version=Version(refresh.version[:47])) for refresh in refreshes])


@breaks("test_neither_its_ttl_nor_clear_removes_a_pinned_entry")
class _ClearsPins(MemoryCache):
    async def clear(self) -> None:
        self._pinned.clear()
        await super().clear()


@breaks("test_a_pin_ends_exactly_when_the_store_has_its_version")
class _KeepsPinsWithoutAnEntry(MemoryCache):
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        return await super().refresh([refresh for refresh in refreshes if refresh.entry])


@breaks("test_lists_pinned_entries_in_the_order_of_their_keys")
class _ListsPinsForwards(MemoryCache):
    async def pinned(self, ranges: Sequence[KeyRange]) -> Sequence[CachePage]:
        return await super().pinned([replace(key_range, reverse=False) for key_range in ranges])


@breaks("test_lists_a_long_backlog_in_pages")
class _HidesFurtherPins(MemoryCache):
    async def pinned(self, ranges: Sequence[KeyRange]) -> Sequence[CachePage]:
        return [replace(page, more=False) for page in await super().pinned(ranges)]


@breaks("test_closes_only_the_gap_that_is_open")
class _ClosesAnyGap(MemoryCache):
    async def close_gap(self, gap: str) -> None:
        self._gap = ""


@breaks("test_the_floor_stops_older_accepted_entries")
class _LowersTheFloor(MemoryCache):
    async def raise_cache_floor(self, version: Version) -> None:
        self._cache_floor = version


@breaks("test_an_in_process_cache_never_waits")
class _WaitsInProcess(MemoryCache):
    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        await asyncio.sleep(0)
        return await super().read(keys)


@breaks("test_replaces_only_the_expected_checkpoint")
class _OverwritesTheCheckpoint(MemoryCache):
    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        return await super().save_checkpoint(self._checkpoint, checkpoint)


@breaks("test_clear_keeps_the_checkpoint")
class _ClearsTheCheckpoint(MemoryCache):
    async def clear(self) -> None:
        await super().clear()
        self._checkpoint = ""


@breaks("test_clear_brings_back_no_replaced_checkpoint")
class _WritesTheCheckpointBack(MemoryCache):
    async def clear(self) -> None:
        checkpoint = await self.checkpoint()
        await asyncio.sleep(0)
        await super().clear()
        self._checkpoint = checkpoint


@breaks("test_forgets_a_lease_after_its_ttl")
class _LeasesLiveForEver(MemoryCache):
    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        return await super().reserve(
            [ReserveRequest(request.key, request.lease_id, request.reader, 1_000_000) for request in requests]
        )


@breaks("test_grants_a_lease_to_one_of_many_readers")
class _ReadersTakeLeasesOver(MemoryCache):
    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        return await super().reserve(
            [ReserveRequest(request.key, request.lease_id, False, request.ttl_ms) for request in requests]
        )


@breaks("test_keeps_keys_of_every_kind_apart")
class _FoldsCase(MemoryCache):
    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await super().read([key.lower() for key in keys])

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        return await super().install(
            [
                InstallRequest(request.key.lower(), request.entry, request.lease_id, request.ttl_ms)
                for request in installs
            ]
        )

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        return await super().reserve(
            [
                ReserveRequest(request.key.lower(), request.lease_id, request.reader, request.ttl_ms)
                for request in requests
            ]
        )


@breaks("test_shares_slots_between_nodes_if_declared", "test_shares_the_checkpoint_if_declared")
class _DeclaresSharing(MemoryCache):
    capabilities: ClassVar[frozenset[Capability]] = MemoryCache.capabilities | {Capability.SHARED}


@breaks("test_a_newer_entry_brings_its_own_expiry")
class _KeepsExpiries(MemoryCache):
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        current = await self.read([request.key for request in refreshes])
        return await super().refresh(
            [
                replace(
                    request,
                    entry=request.entry
                    and replace(request.entry, expires_at_ms=_inherit_expiry(request.entry, before)),
                )
                for request, before in zip(refreshes, current, strict=True)
            ]
        )


@breaks("test_keeps_keys_of_every_kind_apart")
class _CutsKeys(MemoryCache):
    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await super().read([key[:1000] for key in keys])

    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        return await super().reserve([replace(request, key=request.key[:1000]) for request in requests])

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        return await super().install([replace(request, key=request.key[:1000]) for request in installs])


@breaks("test_compares_lease_ids_in_all_their_characters")
class _CutsLeaseIds(MemoryCache):
    async def reserve(self, requests: Sequence[ReserveRequest]) -> Sequence[Reservation]:
        return await super().reserve([replace(request, lease_id=request.lease_id[:16]) for request in requests])

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        return await super().install([replace(request, lease_id=request.lease_id[:16]) for request in installs])


@breaks("test_takes_a_ttl_of_months")
class _TakesALongTtlForADate(MemoryCache):
    def _put(self, key: str, slot: Slot, now_s: float, ttl_ms: int) -> None:
        super()._put(key, slot, now_s, ttl_ms if ttl_ms <= 30 * 86_400_000 else 0)


@breaks("test_a_new_entry_sets_its_ttl")
class _KeepsTheTtlOfALease(MemoryCache):
    def _put(self, key: str, slot: Slot, now_s: float, ttl_ms: int) -> None:
        old = self._items.get(key)
        has_lease = old is not None and not isinstance(old.slot, Entry)
        super()._put(key, slot, now_s, int(1000 * (old.expires_at - now_s)) if old and has_lease else ttl_ms)


@breaks("test_returns_a_large_value_whole_or_not_at_all")
class _IgnoresALargeRefresh(MemoryCache):
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        is_large = any(len(request.entry.value or b"") > 1 << 20 for request in refreshes if request.entry)
        return [True] * len(refreshes) if is_large else await super().refresh(refreshes)


@breaks("test_a_fill_that_meets_a_refresh_leaves_no_stale_entry")
class _ChecksTheLeaseBeforeItWrites(MemoryCache):
    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        (request,) = installs
        slot = slots.install(self._slot(request.key, self._clock_s()), request.entry, request.lease_id)
        await asyncio.sleep(0)
        self._put(request.key, slot, self._clock_s(), request.ttl_ms)
        return [slots.has_at_least(slot, request.entry.version)]


def _inherit_expiry(entry: Entry, before: Entry | None) -> int | None:
    return before.expires_at_ms if before is not None and entry.expires_at_ms is None else entry.expires_at_ms


# --- queues -----------------------------------------------------------------------------------------------------------


@breaks("test_unacked_messages_are_redelivered_on_leaving")
class _LosesUnackedMessages(MemoryQueue):
    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async with super().consume(channel, limit) as consumer:
            yield consumer
            if isinstance(consumer, MemoryConsumer):
                consumer.unacked.clear()


@breaks("test_a_probe_waits_until_it_is_settled", "test_a_probe_waits_for_the_next_worker")
class _ProbeReturnsBeforeItIsSettled(MemoryQueue):
    async def probe(self, mutation: Mutation) -> None:
        await self.publish("writes", [mutation])


@breaks("test_a_probe_waits_until_it_is_settled")
class _MergesEqualProbes(MemoryQueue):
    async def probe(self, mutation: Mutation) -> None:
        self._probes: dict[Mutation, asyncio.Future[None]] = getattr(self, "_probes", {})
        if mutation not in self._probes:
            self._probes[mutation] = asyncio.ensure_future(super().probe(mutation))
        await self._probes[mutation]


@breaks("test_keeps_the_channels_apart")
class _MixesChannels(MemoryQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        await super().publish("writes", mutations)


@breaks("test_deliveries_keep_the_limit")
class _IgnoresTheLimit(MemoryQueue):
    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async with super().consume(channel, 1000) as consumer:
            yield consumer


@breaks("test_delivers_a_message_as_often_as_it_was_published")
class _DropsDuplicates(MemoryQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        await super().publish(channel, list({mutation.key: mutation for mutation in mutations}.values()))


@breaks("test_delivers_mutations_as_they_were_published")
class _DropsLeaseIds(MemoryQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        await super().publish(channel, [replace(mutation, lease_id="") for mutation in mutations])


@breaks("test_finds_dead_letters_if_declared")
class _FindsOnlyTheFirstLetters(MemoryQueue):
    async def find_dead_letters(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        return [letter for letter in await self.dead_letters(len(set(ids))) if letter.id in ids]


@breaks("test_moves_dead_letters_to_the_end_if_declared")
class _LeavesLettersInPlace(MemoryQueue):
    async def move_to_end(self, reasons: Mapping[str, str]) -> None:
        for letter in await self.find_dead_letters(list(reasons)):
            self._dead_letters[letter.id] = replace(letter, reason=reasons[letter.id])


@breaks("test_keeps_a_long_backlog_or_refuses_it")
class _TrimsItsBacklog(MemoryQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        await super().publish(channel, mutations)
        self._channels[channel].waiting = deque(self._channels[channel].waiting, maxlen=10_000)


class _FillsUpMidway(MemoryQueue):
    """A correct queue, which takes the mutations of a call one by one."""

    when_partly_taken: ClassVar[type[UnavailableError]] = UnavailableError
    when_full: ClassVar[type[UnavailableError]] = OverloadedError

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        room = 1000 - len(self._channels[channel].waiting)
        await super().publish(channel, mutations[:room])
        if len(mutations) > room:
            raise (self.when_partly_taken if room else self.when_full)("the queue is full")


@breaks("test_keeps_a_long_backlog_or_refuses_it")
class _DeniesWhatItHasPartlyTaken(_FillsUpMidway):
    when_partly_taken = OverloadedError


@breaks("test_keeps_a_long_backlog_or_refuses_it")
class _NeverSaysThatItIsFull(_FillsUpMidway):
    when_full = UnavailableError


class _KnowsNoAge(MemoryQueue):
    """A correct queue."""

    async def stats(self) -> QueueStats:
        return replace(await super().stats(), oldest_unacked_ms=None)


@breaks("test_settling_acknowledges_no_other_delivery")
class _AcknowledgesCumulatively(MemoryQueue):
    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async with super().consume(channel, limit) as consumer:
            yield consumer
        for other in self._channels[channel].consumers:
            other.unacked.clear()


@breaks("test_unacked_messages_are_redelivered_when_the_consumer_fails")
class _RedeliversOnlyOnce(MemoryQueue):
    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async with super().consume(channel, limit) as consumer:
            assert isinstance(consumer, MemoryConsumer)
            try:
                yield consumer
            finally:
                consumer.unacked = [delivery for delivery in consumer.unacked if not delivery.messages[0].redelivered]


@breaks("test_a_large_delivery_is_redelivered_whole")
class _RedeliversOnlyOnePage(MemoryQueue):
    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async with super().consume(channel, limit) as consumer:
            assert isinstance(consumer, MemoryConsumer)
            yield consumer
            for delivery in consumer.unacked:
                delivery.pending = delivery.pending[:100]


@breaks("test_keeps_a_message_until_the_first_consumer_comes")
class _SkipsWhatCameBeforeAConsumer(MemoryQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        if self._channels[channel].consumers:
            await super().publish(channel, mutations)


@breaks("test_a_delivery_begins_with_its_oldest_message")
class _DeliversTheNewestFirst(MemoryQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        await super().publish(channel, mutations)
        self._channels[channel].waiting.rotate(len(mutations))


@breaks("test_dead_letters_rejected_mutations_if_declared")
class _CutsTheKeysOfDeadLetters(MemoryQueue):
    def _dead_letter(self, mutation: Mutation, reason: str) -> None:
        super()._dead_letter(replace(mutation, key=mutation.key[:1000]), reason)


@breaks("test_survives_reopening_if_declared")
class _DeclaresDurability(MemoryQueue):
    capabilities: ClassVar[frozenset[Capability]] = frozenset({Capability.ADMINISTRATION, Capability.DURABLE})


# --- stores -----------------------------------------------------------------------------------------------------------


class _ChangesEntries(MemoryStore):
    """Changes each entry that `apply` or `transact` writes, as `in_apply` says."""

    in_apply: ClassVar[bool] = True

    def change(self, entry: Entry, stored: Entry | None) -> Entry:
        raise NotImplementedError

    def _change_all(self, mutations: Sequence[Mutation]) -> list[Mutation]:
        return [replace(write, entry=self.change(write.entry, self._entries.get(write.key))) for write in mutations]

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        return await super().apply(self._change_all(mutations) if self.in_apply else mutations)

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        def decide_and_change(snapshot: Snapshot) -> Commit:
            commit = decide(snapshot)
            return commit if self.in_apply else replace(commit, writes=self._change_all(commit.writes))

        await super().transact(transaction, decide_and_change)


@breaks("test_a_probe_changes_and_logs_nothing", "test_decides_as_the_pure_function_does")
class _StoresProbes(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        for mutation in mutations:
            if mutation.is_probe and mutation.key not in self._entries:
                self._set_entry(mutation.key, mutation.entry, None)
        return await super().apply(mutations)


@breaks("test_a_probe_changes_and_logs_nothing")
class _LogsProbes(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        self._append(build_change_record(mutation for mutation in mutations if mutation.is_probe))
        return await super().apply(mutations)


@breaks("test_decides_as_the_pure_function_does", "test_agrees_with_the_pure_function_on_any_history")
class _AppliesUnguarded(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        for mutation in mutations:
            self._entries.pop(mutation.key, None)
        return await super().apply(mutations)


@breaks("test_rejects_what_is_too_large_and_applies_the_rest")
class _RejectsAWholeCall(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        if any(len(mutation.entry.value or b"") > self.limits.max_value_bytes for mutation in mutations):
            return [ApplyResult(ApplyStatus.REJECTED, reason="one of them is too large")] * len(mutations)
        return await super().apply(mutations)


@breaks("test_purges_only_old_tombstones")
class _PurgesAllTombstones(MemoryStore):
    async def purge(self, before: Version, limit: int) -> PurgeResult:
        return await super().purge(Version("f" * 24), limit)


@breaks("test_the_horizon_covers_what_was_purged", "test_no_key_is_created_below_the_horizon")
class _HasNoHorizon(MemoryStore):
    async def purge(self, before: Version, limit: int) -> PurgeResult:
        result = await super().purge(before, limit)
        self._purge_horizon = ZERO
        return result


@breaks("test_the_horizon_never_falls")
class _KeepsOnlyTheLastHorizon(MemoryStore):
    async def purge(self, before: Version, limit: int) -> PurgeResult:
        previous, self._purge_horizon = self._purge_horizon, ZERO
        result = await super().purge(before, limit)
        self._purge_horizon = self._purge_horizon if result.removed else previous
        return result


@breaks("test_counts_the_changes_of_each_partition")
class _CountsRecordsInsteadOfKeys(MemoryStore):
    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        headers = zip(ids, await super().log_headers(ids), strict=True)
        return [header and replace(header, total_changes=id_.number) for id_, header in headers]


@breaks("test_keeps_keys_of_every_kind_apart", "test_a_transaction_writes_entries_as_they_are")
class _IndexesTheBeginningOfKeys(MemoryStore):
    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        row = next((other for other in self._entries if other[:767] == key[:767]), key)
        super()._set_entry(row, entry, self._entries.get(row))


@breaks("test_returns_media_type_and_expiry")
class _CutsMediaTypes(_ChangesEntries):
    def change(self, entry: Entry, stored: Entry | None) -> Entry:
        return replace(entry, media_type=entry.media_type[:250])


@breaks("test_returns_any_bytes_unchanged")
class _LosesEmptyValues(_ChangesEntries):
    def change(self, entry: Entry, stored: Entry | None) -> Entry:
        return replace(entry, value=entry.value or None)


@breaks("test_a_write_replaces_the_expiry_of_the_one_before", "test_a_purge_spares_a_key_that_was_written_again")
class _KeepsOldExpiries(_ChangesEntries):
    def change(self, entry: Entry, stored: Entry | None) -> Entry:
        return replace(entry, expires_at_ms=_inherit_expiry(entry, stored))


@breaks(
    "test_a_purge_frees_a_value_once_it_expires",
    "test_a_fence_covers_a_key_once_it_expires",
    "test_lists_an_entry_until_it_expires",
    "test_lists_live_keys_with_their_metadata",
)
class _HasAStoppedClock(MemoryStore):
    def __init__(self) -> None:
        super().__init__(now_ms=lambda: 0)


@breaks(
    "test_survives_reopening_if_declared",
    "test_expiries_survive_reopening_if_durable",
    "test_a_transaction_survives_reopening_if_durable",
    "test_fences_survive_reopening_if_durable",
    "test_a_snapshot_has_the_saved_results",
    "test_transactions_on_different_keys_save_one_result",
)
class _DeclaresDurabilityAndSharing(MemoryStore):
    capabilities: ClassVar[frozenset[Capability]] = MemoryStore.capabilities | {Capability.DURABLE, Capability.SHARED}


@breaks("test_lists_its_servers_if_declared")
class _ShowsThePasswordOfItsServer(MemoryStore, Status):
    capabilities: ClassVar[frozenset[Capability]] = MemoryStore.capabilities | {Capability.STATUS}

    async def servers(self) -> list[ServerState]:
        return [ServerState(address="user:password@host:1", role="primary", status="up")]


@breaks("test_lists_its_servers_if_declared")
class _FindsNoServers(MemoryStore, Status):
    capabilities: ClassVar[frozenset[Capability]] = MemoryStore.capabilities | {Capability.STATUS}

    async def servers(self) -> list[ServerState]:
        return []


@breaks("test_keeps_the_last_report_of_each_process_if_declared")
class _LosesReports(MemoryStore):
    capabilities: ClassVar[frozenset[Capability]] = MemoryStore.capabilities | {Capability.REPORTS}

    async def save_report(self, process_id: str, data: bytes) -> None:
        pass

    async def reports(self) -> list[SavedReport]:
        return []

    async def purge_reports(self, min_age_ms: int) -> None:
        pass


@breaks("test_counts_its_connections_if_declared")
class _LosesCountOfItsConnections(MemoryStore, Status):
    capabilities: ClassVar[frozenset[Capability]] = MemoryStore.capabilities | {Capability.STATUS}

    def pool(self) -> PoolStats:
        return PoolStats(open=1, in_use=2, limit=8, retries=0)


@breaks("test_sorts_a_conditional_write_directly_after_its_base")
class _CutsVersions(_ChangesEntries):
    def change(self, entry: Entry, stored: Entry | None) -> Entry:
        return replace(entry, version=version_base(entry.version))


@breaks("test_purges_only_old_tombstones", "test_a_purge_turns_an_expired_entry_into_a_tombstone")
class _DatesTombstonesByTheirBase(MemoryStore):
    def _set_entry(self, key: str, entry: Entry, current: Entry | None) -> None:
        super()._set_entry(key, entry, current)
        if entry.value is None:
            self._tombstones.set(key, version_ms(version_base(entry.version)))


@breaks("test_a_purge_turns_an_expired_entry_into_a_tombstone", "test_a_purge_frees_expired_values_up_to_a_limit")
class _KeepsExpiredValuesForTheRetention(MemoryStore):
    async def purge(self, before: Version, limit: int) -> PurgeResult:
        self._now_ms = lambda: version_ms(before)
        return await super().purge(before, limit)


@breaks("test_a_purge_spares_a_key_that_was_written_again")
class _PurgesByAnOldExpiry(MemoryStore):
    def _set_entry(self, key: str, entry: Entry, current: Entry | None) -> None:
        super()._set_entry(key, entry, current)
        if current is not None and entry.value is not None:
            self._expiring.set(key, current.expires_at_ms)


# --- stores with fences -----------------------------------------------------------------------------------------------


@breaks("test_passes_fences_to_the_pure_function", "test_a_purge_removes_fences_by_age")
class _KeepsOneFence(MemoryStore):
    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        self._prefix_fences = [(version, prefix)]


@breaks("test_a_fence_covers_its_prefix_and_nothing_else")
class _FencesAllKeys(MemoryStore):
    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await super().add_prefix_fence("", version)


@breaks("test_a_fence_keeps_a_prefix_as_long_as_a_key")
class _CutsThePrefixOfAFence(MemoryStore):
    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await super().add_prefix_fence(prefix[:255], version)


@breaks("test_no_write_commits_behind_a_fence")
class _ReadsFencesBeforeTheTransaction(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        unfenced = [replace(mutation, restored=not any(self._later_fences(mutation))) for mutation in mutations]
        await asyncio.sleep(0)
        return await super().apply(unfenced)


# --- stores that list -------------------------------------------------------------------------------------------------


@breaks("test_lists_keys_of_every_kind_in_order", "test_lists_as_a_dictionary_would_after_any_history")
class _ListsInTheOrderOfUtf16(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        page = await super().scan(key_range, limit)
        return replace(page, items=sorted(page.items, key=lambda item: item.key.encode("utf-16-be")))


@breaks("test_lists_keys_of_every_kind_in_order")
class _SortsByTheBeginningOfKeys(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        page = await super().scan(key_range, limit)
        items = list(reversed(page.items))  # equal beginnings come in any order
        items.sort(key=lambda item: item.key[:1024], reverse=key_range.reverse)
        return replace(page, items=items)


@breaks("test_lists_a_thousand_keys_in_one_call", "test_begins_after_any_text")
class _RepeatsTheLastKeyOfAPage(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        return await super().scan(replace(key_range, start=key_range.start.removesuffix("\x01")), limit)


@breaks("test_a_range_includes_its_start_but_not_its_end")
class _ListsOnlyAscending(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        return await super().scan(replace(key_range, reverse=False), limit)


@breaks("test_a_range_includes_its_start_but_not_its_end")
class _IncludesTheEndOfARange(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        return await super().scan(replace(key_range, end=key_range.end and key_range.end + "\x01"), limit)


class _ScansTombstones(MemoryStore):
    """A correct store without an index of its live keys, so that tombstones can end a page."""

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        keys = sorted((key for key in self._entries if key in key_range), reverse=key_range.reverse)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self._live_keys, "within", lambda key_range: iter(keys))
            return await super().scan(key_range, limit)


@breaks("test_skips_many_deleted_keys")
class _EndsAtAnEmptyPage(_ScansTombstones):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        page = await super().scan(key_range, limit)
        return page if page.items else ScanPage([], None)


@breaks("test_skips_many_deleted_keys")
class _StopsAtDeletedKeys(_ScansTombstones):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        page = await super().scan(key_range, limit)
        return (
            page
            if page.after is None
            else replace(page, after=page.items[-1].key if page.items else key_range.start.removesuffix("\x01"))
        )


@breaks("test_lists_each_stable_key_once")
class _ListsByPosition(MemoryStore):
    _offset = 0

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        start = self._offset if key_range.start.endswith("\x01") else 0
        items = (await super().scan(replace(key_range, start=""), 1_000_000)).items
        self._offset = start + limit
        page = items[start : self._offset]
        return ScanPage(page, page[-1].key if len(items) > self._offset else None)


@breaks("test_a_prefix_means_its_characters_and_nothing_else")
class _ComparesBoundsAsUtf16(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        page, start = await super().scan(key_range, limit), key_range.start.encode("utf-16-be")
        return replace(page, items=[item for item in page.items if item.key.encode("utf-16-be") >= start])


@breaks("test_continues_after_a_deleted_key")
class _ListsNothingAfterADeletedKey(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        gone = key_range.start.endswith("\x01") and key_range.start[:-1] not in self._entries
        return ScanPage([], None) if gone else await super().scan(key_range, limit)


@breaks("test_lists_a_thousand_keys_in_one_call")
class _HasSmallPages(MemoryStore):
    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        return await super().scan(key_range, min(limit, 100))


# --- stores that treat the writes of transactions differently ---------------------------------------------------------


class _KnowsTheWriter(MemoryStore):
    _in_transaction = False

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        self._in_transaction = True
        try:
            await super().transact(transaction, decide)
        finally:
            self._in_transaction = False


@breaks(
    "test_a_purge_frees_a_value_once_it_expires",
    "test_a_purge_turns_an_expired_entry_into_a_tombstone",
    "test_a_purge_frees_expired_values_up_to_a_limit",
    "test_logs_the_purge_of_an_expired_key",
)
class _NeverPurgesTheExpiriesOfTransactions(_KnowsTheWriter):
    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        super()._set_entry(key, entry, stored)
        if self._in_transaction:
            self._expiring.set(key, None)


@breaks("test_purges_only_old_tombstones", "test_purges_up_to_a_limit")
class _NeverPurgesTheTombstonesOfTransactions(_KnowsTheWriter):
    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        super()._set_entry(key, entry, stored)
        if self._in_transaction:
            self._tombstones.set(key, None)


@breaks("test_purges_only_old_tombstones")
class _PurgesTheTombstonesOfTransactionsEarly(_KnowsTheWriter):
    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        super()._set_entry(key, entry, stored)
        if self._in_transaction and entry.value is None:
            self._tombstones.set(key, 0)


@breaks("test_a_purge_spares_a_key_that_was_written_again", "test_a_write_replaces_the_expiry_of_the_one_before")
class _PurgesAKeyThatATransactionRenewed(_KnowsTheWriter):
    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        super()._set_entry(key, entry, stored)
        if self._in_transaction and stored is not None and entry.value is not None:
            self._expiring.set(key, stored.expires_at_ms)


@breaks("test_lists_live_keys_with_their_metadata", "test_lists_what_was_written_before_it")
class _ListsNoKeysOfTransactions(_KnowsTheWriter):
    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        super()._set_entry(key, entry, stored)
        if self._in_transaction and stored is None and entry.value is not None:
            self._live_keys.remove(key)


@breaks("test_lists_live_keys_with_their_metadata", "test_lists_an_entry_until_it_expires")
class _ListsTheExpiredKeysOfTransactions(_KnowsTheWriter):
    _transacted: frozenset[str] = frozenset()

    def _set_entry(self, key: str, entry: Entry, stored: Entry | None) -> None:
        super()._set_entry(key, entry, stored)
        self._transacted = self._transacted | {key} if self._in_transaction else self._transacted - {key}

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        live = (await super().scan(key_range, limit)).items
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self, "_now_ms", lambda: 0)
            page = await super().scan(key_range, limit)
        return replace(page, items=[item for item in page.items if item in live or item.key in self._transacted])


@breaks("test_logs_every_kind_of_write", "test_logs_every_key_of_a_batch")
class _LogsNoDeletionsOfTransactions(_KnowsTheWriter):
    def _append(self, record: ChangeRecord) -> None:
        deleted = {key for key in record if self._in_transaction and self._entries[key].value is None}
        super()._append({key: record[key] for key in record.keys() - deleted})


@breaks("test_a_write_replaces_the_expiry_of_the_one_before")
class _KeepsOldExpiriesInTransactions(_KeepsOldExpiries):
    in_apply = False


@breaks("test_returns_media_type_and_expiry")
class _LosesPastExpiriesInTransactions(_ChangesEntries):
    in_apply = False

    def change(self, entry: Entry, stored: Entry | None) -> Entry:
        return replace(entry, expires_at_ms=entry.expires_at_ms or None)


# --- stores that lose changes -----------------------------------------------------------------------------------------


async def _apply_without_logging(store: MemoryStore, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "_append", lambda record: None)
        return await MemoryStore.apply(store, mutations)


@breaks("test_a_reader_misses_no_concurrent_write", "test_the_log_has_no_gap_while_writes_race")
class _NumbersRecordsWithASequence(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        self._sequence: int = getattr(self, "_sequence", 0) + 1
        number = self._sequence
        for _ in mutations:
            await asyncio.sleep(0)  # a large batch commits later
        self._log[number] = ChangeRecordHeader(0, 0, number), build_change_record(mutations)
        self._high_watermark = max(self._log)
        return await _apply_without_logging(self, mutations)


@breaks("test_logs_a_cancelled_write_that_was_applied")
class _LogsAfterTheCommit(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        new = [mutation for mutation in mutations if mutation.key not in self._entries]
        results = await _apply_without_logging(self, mutations)
        await asyncio.sleep(0)
        self._append(build_change_record(new))
        return results


@breaks("test_a_reader_misses_no_concurrent_write", "test_does_not_log_what_changes_nothing")
class _LogsBeforeTheCommit(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        self._append(build_change_record(mutations))
        await asyncio.sleep(0)
        return await _apply_without_logging(self, mutations)


@breaks("test_logs_every_kind_of_write", "test_logs_every_key_of_a_batch", "test_logs_the_purge_of_an_expired_key")
class _LogsNoDeletions(MemoryStore):
    def _append(self, record: ChangeRecord) -> None:
        super()._append({key: record[key] for key in record if self._entries[key].value is not None})


@breaks("test_logs_every_kind_of_write")
class _LogsHalfAVersion(MemoryStore):
    def _append(self, record: ChangeRecord) -> None:
        super()._append({key: version_base(version) for key, version in record.items()})


@breaks("test_a_snapshot_has_the_log_and_the_entries_of_one_moment")
class _HasNoSnapshots(MemoryStore):
    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        await asyncio.sleep(0)  # as if it asked a server
        return await super().get(keys)


@breaks("test_a_snapshot_ends_if_its_reader_raises")
class _HidesErrorsOfSnapshots(MemoryStore):
    async def log_snapshot(self, read):
        try:
            return await read(self)
        except ZeroDivisionError:
            return None


@breaks("test_returns_records_in_request_order")
class _SortsRecords(MemoryStore):
    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        return await super().log_records(sorted(ids))


@breaks("test_returns_warnings_if_declared", "test_nodes_share_the_log_if_declared")
class _DeclaresTooMuch(MemoryStore):
    capabilities: ClassVar[frozenset[Capability]] = MemoryStore.capabilities | {Capability.STATUS, Capability.SHARED}


@breaks("test_the_log_survives_reopening_or_gets_a_new_epoch", "test_a_store_that_lost_its_data_has_a_new_epoch")
class _KeepsItsEpoch(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self._epoch = 0


# --- stores with transactions -----------------------------------------------------------------------------------------


class _LockingStore(MemoryStore):
    """A correct store that locks keys and digests, and pauses where a driver waits for its server."""

    def __init__(self) -> None:
        super().__init__()
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        names = (
            []
            if transaction.read_only
            else [*self._digests_to_lock(transaction), *self._keys_to_lock(transaction, decide)]
        )
        async with self._lock(names):
            commit = decide(self._read_snapshot(transaction))
            for _ in range(3):
                await asyncio.sleep(0)
            await self._send(commit)

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        async with self._lock(sorted(mutation.key for mutation in mutations)):
            return await super().apply(mutations)

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await super().add_prefix_fence(prefix, version)
        async with self._lock(sorted(name for name in self._locks if not name.startswith("\0"))):
            pass

    def _keys_to_lock(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> Sequence[str]:
        return transaction.keys

    def _digests_to_lock(self, transaction: Transaction) -> Sequence[str]:
        return [f"\0{digest.hex()}" for digest in transaction.digests]  # no key has a NUL

    async def _send(self, commit: Commit) -> None:
        for mutation in commit.writes:
            if reason := self.limits.size_error(mutation):
                raise RejectedByStoreError(reason)
        self._commit(commit)

    @asynccontextmanager
    async def _lock(self, keys: Sequence[str]) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for key in keys:
                await stack.enter_async_context(self._locks[key])
                await asyncio.sleep(0)
            yield


@breaks(
    "test_a_refused_write_aborts_the_transaction",
    "test_a_cancelled_transaction_is_complete_or_absent",
    "test_a_snapshot_sees_all_of_a_commit_or_nothing",
    "test_the_log_shows_all_of_a_commit_at_once",
)
class _CommitsKeyByKey(_LockingStore):
    async def _send(self, commit: Commit) -> None:
        for mutation in commit.writes[:-1]:
            await super()._send(Commit([mutation]))
            await asyncio.sleep(0)
        await super()._send(replace(commit, writes=commit.writes[-1:]))


@breaks("test_a_refused_write_aborts_the_transaction", "test_the_log_shows_all_of_a_commit_at_once")
class _CommitsInChunks(_LockingStore):
    async def _send(self, commit: Commit) -> None:
        await super()._send(replace(commit, writes=commit.writes[:500]))
        await asyncio.sleep(0)
        await super()._send(Commit(commit.writes[500:]))


@breaks("test_a_cancelled_transaction_is_complete_or_absent", "test_a_snapshot_sees_all_of_a_commit_or_nothing")
class _SavesResultsAfterTheCommit(_LockingStore):
    async def _send(self, commit: Commit) -> None:
        await super()._send(Commit(commit.writes))
        await asyncio.sleep(0)
        await super()._send(Commit(results=commit.results))


@breaks("test_a_refused_write_aborts_the_transaction")
class _SavesResultsBeforeTheCommit(_LockingStore):
    async def _send(self, commit: Commit) -> None:
        await super()._send(Commit(results=commit.results))
        await super()._send(Commit(commit.writes))


@breaks("test_a_snapshot_sees_all_of_a_commit_or_nothing")
class _ReadsValuesAfterTheSnapshot(MemoryStore):
    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        snapshot = self._read_snapshot(transaction)
        if transaction.read_only:
            await asyncio.sleep(0)
        values = {key: self._entries[key] for key in transaction.value_keys if key in self._entries}
        self._commit(decide(replace(snapshot, entries={**snapshot.entries, **values})))


@breaks(
    "test_transactions_on_different_keys_save_one_result",
    "test_transactions_with_overlapping_digests_save_each_result_once",
)
class _LocksNoDigests(_LockingStore):
    def _digests_to_lock(self, transaction: Transaction) -> Sequence[str]:
        return []


@breaks("test_transactions_on_different_keys_save_one_result")
class _KeepsTheFirstResultButAllWrites(_LocksNoDigests):
    async def _send(self, commit: Commit) -> None:
        new = {digest: result for digest, result in commit.results.items() if digest not in self._results}
        self._commit(Commit(commit.writes, new))


@breaks("test_transactions_on_different_keys_save_one_result")
class _StartsAgainWithoutARollback(MemoryStore):
    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        commit = decide(self._read_snapshot(transaction))
        await asyncio.sleep(0)
        self._commit(Commit(commit.writes))
        self._commit(Commit(results=decide(self._read_snapshot(transaction)).results))


@breaks("test_transactions_with_overlapping_digests_save_each_result_once")
class _LocksDigestsInAnyOrder(_LockingStore):
    def _digests_to_lock(self, transaction: Transaction) -> Sequence[str]:
        return sorted(super()._digests_to_lock(transaction), reverse=transaction.keys[0][-1] in "13579")


@breaks("test_transactions_lose_no_update", "test_one_of_many_transactions_saves_a_result")
class _LocksNothing(_LocksNoDigests):
    def _keys_to_lock(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> Sequence[str]:
        return []


@breaks(
    "test_transactions_allow_no_write_skew",
    "test_apply_changes_no_key_that_a_transaction_has_read",
    "test_one_of_many_transactions_saves_a_result",
)
class _LocksOnlyWrittenKeys(_LocksNoDigests):
    def _keys_to_lock(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> Sequence[str]:
        return sorted(mutation.key for mutation in decide(self._read_snapshot(transaction)).writes)


@breaks(
    "test_transactions_lose_no_update",
    "test_transactions_allow_no_write_skew",
    "test_apply_changes_no_key_that_a_transaction_has_read",
    "test_a_transaction_loses_no_update_of_apply",
)
class _LocksOnlyExistingKeys(_LockingStore):
    def _keys_to_lock(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> Sequence[str]:
        return [key for key in transaction.keys if key in self._entries]


@breaks("test_transactions_do_not_deadlock")
class _LocksInTheOrderOfWrites(_LockingStore):
    def _keys_to_lock(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> Sequence[str]:
        written = [mutation.key for mutation in decide(self._read_snapshot(transaction)).writes]
        return list(dict.fromkeys([*written, *transaction.keys]))


@breaks("test_transactions_do_not_deadlock")
class _AppliesInAnotherLockOrder(_LockingStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        async with self._lock(sorted((mutation.key for mutation in mutations), reverse=True)):
            return await MemoryStore.apply(self, mutations)


@breaks("test_apply_changes_no_key_that_a_transaction_has_read", "test_a_transaction_loses_no_update_of_apply")
class _AppliesWithoutLocks(_LockingStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        return await MemoryStore.apply(self, mutations)


@breaks("test_no_transaction_commits_behind_a_fence")
class _FencesWithoutLocks(_LockingStore):
    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await MemoryStore.add_prefix_fence(self, prefix, version)


@breaks("test_a_snapshot_has_the_saved_results", "test_one_of_many_transactions_saves_a_result")
class _SavesResultsOnlyWithWrites(MemoryStore):
    def _commit(self, commit: Commit) -> None:
        if commit.writes:
            super()._commit(commit)


@breaks("test_a_snapshot_has_the_saved_results")
class _ShortensDigests(MemoryStore):
    def _read_snapshot(self, transaction: Transaction) -> Snapshot:
        saved = {digest[:15]: result for digest, result in self._results.items()}
        results = {digest: saved[digest[:15]] for digest in transaction.digests if digest[:15] in saved}
        return replace(super()._read_snapshot(transaction), results=results)


@breaks("test_a_purge_removes_tombstones_and_results_up_to_one_limit")
class _PurgesResultsBeyondTheLimit(MemoryStore):
    async def purge(self, before: Version, limit: int) -> PurgeResult:
        for digest in self._result_times.take(self._now_ms() + 1, 1000):
            del self._results[digest]
        return await super().purge(before, limit)


@breaks("test_a_purge_removes_saved_results_once_they_expire")
class _NeverPurgesSavedResults(MemoryStore):
    def _commit(self, commit: Commit) -> None:
        super()._commit(Commit(commit.writes))
        self._results.update({digest: result.data for digest, result in commit.results.items()})


@breaks("test_a_purge_removes_saved_results_once_they_expire")
class _PurgesSavedResultsEarly(MemoryStore):
    def _commit(self, commit: Commit) -> None:
        super()._commit(commit)
        for digest in commit.results:
            self._result_times.set(digest, 0)


@breaks("test_a_purge_removes_saved_results_once_they_expire")
class _PurgesSavedResultsByTheClockOfTheNode(MemoryStore):
    async def purge(self, before: Version, limit: int) -> PurgeResult:
        for digest in self._result_times.take(version_ms(before), limit):
            del self._results[digest]
        return await super().purge(before, limit)


@breaks("test_an_erasure_edits_every_saved_result", "test_an_erasure_misses_no_result_between_its_pages")
class _EditsOnlyTheFirstSavedResults(MemoryStore):
    async def edit_results(self, position: bytes, edit: Callable[[bytes, bytes], bytes | None]) -> None:
        for digest, data in list(self._results.items())[:10]:
            self._results[digest] = edit(digest, data) or data


@breaks("test_saved_results_do_not_count_towards_max_bytes")
class _LimitsTheSizeOfSavedResults(MemoryStore):
    def _read_snapshot(self, transaction: Transaction) -> Snapshot:
        snapshot = super()._read_snapshot(transaction)
        transaction.check_size(sum(map(len, snapshot.results.values())))
        return snapshot


@breaks("test_a_snapshot_has_the_highest_fence_of_each_key")
class _OmitsFences(MemoryStore):
    def _read_snapshot(self, transaction: Transaction) -> Snapshot:
        return replace(super()._read_snapshot(transaction), prefix_fences={})


@breaks("test_a_snapshot_has_the_highest_fence_of_each_key")
class _OmitsTheFencesOfTombstones(MemoryStore):
    def _read_snapshot(self, transaction: Transaction) -> Snapshot:
        snapshot = super()._read_snapshot(transaction)
        return replace(
            snapshot,
            prefix_fences={key: fence for key, fence in snapshot.prefix_fences.items() if key not in self._entries},
        )


@breaks("test_a_transaction_writes_entries_as_they_are", "test_a_cancelled_transaction_is_complete_or_absent")
class _LogsNoTransactions(_KnowsTheWriter):
    def _append(self, record: ChangeRecord) -> None:
        if not self._in_transaction:
            super()._append(record)


@breaks("test_keys_that_were_only_read_stay_as_they_are")
class _LeavesPlaceholders(MemoryStore):
    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        await super().transact(transaction, decide)
        for key in transaction.keys - self._entries.keys():
            self._set_entry(key, Entry(ZERO), None)


@breaks("test_keys_that_were_only_read_stay_as_they_are")
class _LogsKeysThatWereRead(MemoryStore):
    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        await super().transact(transaction, decide)
        self._append({key: self._entries[key].version for key in transaction.keys if key in self._entries})


@breaks("test_a_snapshot_has_values_up_to_max_bytes")
class _IgnoresMaxBytes(MemoryStore):
    def _read_snapshot(self, transaction: Transaction) -> Snapshot:
        return super()._read_snapshot(replace(transaction, max_bytes=1 << 40))


# --- correct backends -------------------------------------------------------------------------------------------------


class _RefusesAWholeCall(MemoryStore):
    """Raises for a call with a mutation that it refuses, as the contract allows."""

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        for mutation in mutations:
            if reason := self.limits.size_error(mutation):
                raise RejectedByStoreError(reason)
        return await super().apply(mutations)


class _UsesTheDefaults(MemoryStore, Status):
    """Has fences, a listing and a change log behind the `apply` of the contract, and overrides nothing of `Status`."""

    capabilities: ClassVar[frozenset[Capability]] = MemoryStore.capabilities | {Capability.STATUS}
    apply = Store.apply


class _HasTheLowestLimits(MemoryStore):
    limits = Limits(max_key_bytes=255, max_value_bytes=65_536)


# --- swallowed cancellations ------------------------------------------------------------------------------------------


async def _hang(swallowed_count: int = 1) -> None:
    for _ in range(swallowed_count):
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
    await asyncio.Event().wait()


class _ConsumerSwallowsOnce(MemoryQueue):
    swallowed_count = 1

    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async def receive(deliveries: AsyncIterator[Any]) -> AsyncIterator[Any]:
            for _ in range(self.swallowed_count):
                with suppress(asyncio.CancelledError):
                    async for delivery in deliveries:
                        yield delivery
            async for delivery in deliveries:
                yield delivery

        async with super().consume(channel, limit) as deliveries:
            yield receive(deliveries)


class _ConsumerAlwaysSwallows(_ConsumerSwallowsOnce):
    swallowed_count = 1_000_000


class _LosesMessagesAndSwallows(_ConsumerSwallowsOnce):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        pass


class _CacheSwallows(MemoryCache):
    async def reserve(self, *_: Any) -> Any:
        await _hang(1_000_000)


class _ApplySwallows(MemoryStore):
    async def apply(self, *_: Any) -> Any:
        await _hang()


class _TransactionSwallows(MemoryStore):
    async def transact(self, *_: Any) -> None:
        await _hang()


class _ItsTaskSwallows(MemoryCache):
    """Has a background task, such as a heartbeat, for which closing waits."""

    async def ping(self) -> str:
        self.heartbeat = asyncio.create_task(_hang(1_000_000))
        await asyncio.sleep(0)
        return await super().ping()

    async def aclose(self) -> None:
        self.heartbeat.cancel()
        with suppress(asyncio.CancelledError):
            await self.heartbeat


# --- the tests --------------------------------------------------------------------------------------------------------

FACTORIES: dict[type[Any], BackendFactory[Any]] = {Cache: CACHE, Queue: QUEUE, Store: STORE}

SUITE = """
class Test{name}({kind}Conformance):
    factory = sys.modules[{module!r}].build_factory({name!r})
    timeout_s = {timeout_s}

sys.modules[{module!r}].hide_other_tests(Test{name})
"""


def contract_of(backend: type[Any]) -> type[Any]:
    """Return `Cache`, `Queue` or `Store`."""
    return next(base for base in backend.__mro__ if base in FACTORIES)


def build_factory(name: str) -> BackendFactory[Any]:
    """Return the factory of one of the classes above."""
    backend = globals()[name]
    make: Callable[[Any], Any] = (lambda settings: backend()) if issubclass(backend, MemoryStore) else backend

    @asynccontextmanager
    async def open_backend(settings: Any) -> AsyncIterator[Any]:
        instance = make(settings)
        yield instance
        if isinstance(instance, MemoryQueue):
            instance.close()
        if isinstance(instance, _ItsTaskSwallows):
            await instance.aclose()

    return BackendFactory(
        name=name, backend=backend, settings=FACTORIES[contract_of(backend)].settings, open=open_backend
    )


def hide_other_tests(suite: type[Any]) -> None:
    """Keep only the tests that a broken backend must fail. Collecting a whole suite for each one is slow."""
    if tests := BROKEN.get(suite.factory.backend):
        for name in dir(suite):
            if name.startswith("test_") and name not in tests:
                setattr(suite, name, None)


def run_suites(
    pytester: pytest.Pytester, backends: Iterable[type[Any]], *options: str, timeout_s: float = 0.3
) -> pytest.RunResult:
    """Run the conformance suites of backends in one session, without this repository's configuration.

    The short `timeout_s` spares the wait for a broken backend. A correct one needs longer on a busy machine.
    """
    suites = [
        SUITE.format(name=backend.__name__, kind=contract_of(backend).__name__, module=__name__, timeout_s=timeout_s)
        for backend in backends
    ]
    pytester.makepyfile(test_suites="import sys\nfrom kvcore.testing import *\n" + "".join(suites))
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("CI", raising=False)  # with it, pytest computes a full diff for each expected failure
        # Schemathesis is loaded on each run otherwise, which takes a second.
        return pytester.runpytest_inprocess(
            "-p", "no:cacheprovider", "-p", "no:schemathesis", "-p", "no:asyncio", *options
        )


@pytest.mark.parametrize(
    ("step", "random_histories"),
    [
        pytest.param(10, False, id="sample"),
        pytest.param(1, False, id="all", marks=pytest.mark.slow),
        pytest.param(1, True, id="histories", marks=[pytest.mark.slow, pytest.mark.timeout(3600)]),
    ],
)
def test_each_broken_backend_fails_the_tests_about_its_promise(
    pytester: pytest.Pytester, step: int, random_histories: bool
) -> None:
    """Tests with random histories find some of them too."""
    backends = list(BROKEN)[::step]
    expected = {
        f"test_suites.py::Test{backend.__name__}::{test}"
        for backend in backends
        for test in BROKEN[backend]
        if test.endswith("_any_history") is random_histories
    }
    selection = "_any_history" if random_histories else "not _any_history"
    result = run_suites(pytester, backends, "--tb=no", "-rf", "-k", selection)
    failed = {line.split()[1].partition("[")[0] for line in result.outlines if line.startswith("FAILED")}
    assert failed == expected
    assert "errors" not in result.parseoutcomes()


@pytest.mark.slow
def test_correct_backends_pass(pytester: pytest.Pytester) -> None:
    """The suites need no pytest configuration and no optional fixture."""
    # Hypothesis keeps the outer pytest from rewriting it, and the inner pytest warns of that.
    filters = "-W", "error", "-W", "ignore:Module already imported so cannot be rewritten; hypothesis"
    results = run_suites(pytester, [_RefusesAWholeCall, _UsesTheDefaults, _HasTheLowestLimits], *filters, timeout_s=10)
    assert set(results.parseoutcomes()) == {"passed", "skipped"}


class _ForgetsItsCapabilities(MemoryStore):
    capabilities: ClassVar[frozenset[Capability]] = frozenset()


def test_the_summary_names_what_was_not_tested(pytester: pytest.Pytester) -> None:
    """A test that does not apply is skipped. The tests of one entry run before those of capabilities."""
    names = "returns_any_bytes or lists_live_keys or behind_a_fence or logs_every_kind or server_is_down or were_cut"
    result = run_suites(pytester, [_ForgetsItsCapabilities], "-v", "-k", names)
    assert all("returns_any_bytes" in line for line in result.outlines if " PASSED" in line)
    result.stdout.fnmatch_lines(
        [
            "*returns_any_bytes* PASSED*",
            "*logs_every_kind* SKIPPED*",
            "*= not tested by kvcore's conformance suites =*",
            "a server that is down, for lack of the fixture `unreachable_settings`: 3 skipped in Test_Forgets*",
            "listings of keys, for lack of the capability 'listing': 2 skipped in *",
            "lost and frozen connections, for lack of the fixture `relay_target`: 1 skipped in *",
            "prefix fences, for lack of the capability 'fences': 2 skipped in *",
            "the change log, for lack of the capability 'changes': 2 skipped in *",
        ]
    )


def test_a_queue_need_not_know_ages_or_take_whole_calls(pytester: pytest.Pytester) -> None:
    """The summary says what that leaves untested, and that a queue has never become full."""
    result = run_suites(pytester, [_FillsUpMidway, _KnowsNoAge], "-k", "backlog or oldest_write")
    result.assert_outcomes(passed=2, skipped=2)
    result.stdout.fnmatch_lines(
        [
            "a full queue, for lack of a capacity of 1,000 messages *: 1 skipped in Test_KnowsNoAge",
            "the age of unacked writes, for lack of `oldest_unacked_ms` *: 1 skipped in Test_KnowsNoAge",
        ]
    )


def test_each_run_of_a_suite_names_what_no_suite_can_test(pytester: pytest.Pytester) -> None:
    """This holds even if no test is skipped. A run without a suite gets no such line."""
    result = run_suites(pytester, [_KnowsNoAge], "-k", "empty_calls")
    result.assert_outcomes(passed=1)
    result.stdout.fnmatch_lines(["crashes of a server, failovers, eviction and a full disk: no suite can test these"])

    pytester.makepyfile("def test_application(): pass")
    result = run_suites(pytester, [_KnowsNoAge], "-k", "test_application")
    result.assert_outcomes(passed=1)
    result.stdout.no_fnmatch_line("*no suite*")


@pytest.mark.parametrize(
    ("backend", "test"),
    [
        (_ConsumerSwallowsOnce, "publishers_are_cancelled"),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [
                (_ConsumerSwallowsOnce, "consumers_compete"),
                (_ConsumerAlwaysSwallows, "publishers_are_cancelled"),
                (_ConsumerAlwaysSwallows, "consumers_compete"),
                (_LosesMessagesAndSwallows, "first_consumer_comes"),
                (_LosesMessagesAndSwallows, "a_cancelled_consumer"),
                (_CacheSwallows, "calls_are_cancelled"),
                (_ApplySwallows, "calls_are_cancelled"),
                (_ApplySwallows, "logs_a_cancelled_write"),
                (_TransactionSwallows, "a_cancelled_transaction and committing"),
            ]
        ),
    ],
)
def test_a_swallowed_cancellation_fails_the_test(pytester: pytest.Pytester, backend: type[Any], test: str) -> None:
    """The failure names the cause, and the run goes on."""
    result = run_suites(pytester, [backend], "--tb=line", "-k", f"({test}) or opens_again")
    result.assert_outcomes(passed=1, failed=1)
    result.stdout.fnmatch_lines(["*the backend has swallowed a cancellation*"])


def test_a_task_that_swallows_its_cancellation_fails_the_closing(pytester: pytest.Pytester) -> None:
    """The failure names the cause, and the run ends."""
    result = run_suites(pytester, [_ItsTaskSwallows], "--tb=line", "-k", "opens_again")
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*the backend has swallowed a cancellation*"])


def test_no_test_of_a_suite_returns_early() -> None:
    """It would pass without having tested anything. `needs` and `skip_without` report it instead."""
    for path in Path(kvcore.testing.__file__).parent.rglob("*.py"):
        assert not re.search(r"^ +return$", path.read_text("utf-8"), re.MULTILINE), path


@pytest.mark.slow
class TestLockingStore(TransactionTests):
    """The base of the broken stores passes, so each of them fails because of its own bug."""

    factory = build_factory("_LockingStore")


def test_a_setting_can_have_a_secret_as_its_default() -> None:
    """A plugin may give its URL a default."""

    class Settings(Struct):
        url: Annotated[Secret, Meta(description="URL of the server.")] = Secret("example://localhost")

    class Suite(StoreConformance):
        factory = replace(STORE, settings=Settings)

    Suite().test_every_setting_is_described()
