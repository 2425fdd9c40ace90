"""The conformance suites find broken backends: each backend here breaks one promise, and the named tests fail."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any, ClassVar, TypeVar

import pytest
from msgspec.structs import replace

from kvcore.backends import (
    Ability,
    CachePage,
    Channel,
    Factory,
    Install,
    PoolStats,
    Purged,
    Record,
    RecordHead,
    Refresh,
    Reserve,
    Scanned,
    record_of,
)
from kvcore.model import NEVER, ZERO, Entry, Mutation, Outcome, Verdict, Version, is_final, version_base, version_ms
from kvcore.slots import Reservation
from kvcore_cache_memory import FACTORY as CACHE
from kvcore_cache_memory import MemoryCache
from kvcore_queue_memory import FACTORY as QUEUE
from kvcore_queue_memory import MemoryQueue
from kvcore_queue_memory.line import Consumer
from kvcore_store_memory import FACTORY as STORE
from kvcore_store_memory import MemoryStore

pytest_plugins = ("pytester",)

T = TypeVar("T", bound=type[Any])
BROKEN: dict[type[Any], tuple[str, ...]] = {}
"""Each broken backend, and the tests of its suite that must fail."""


def breaks(*tests: str) -> Callable[[T], T]:
    """Say which tests must fail for a backend."""

    def registered(backend: T) -> T:
        BROKEN[backend] = tests
        return backend

    return registered


# --- caches -----------------------------------------------------------------------------------------------------------


@breaks("test_does_to_a_slot_what_the_pure_functions_say", "test_agrees_with_the_pure_functions_on_any_history")
class _InstallsIntoAbsentSlots(MemoryCache):
    async def install(self, installs: Sequence[Install]) -> Sequence[bool]:
        await self.reserve([Reserve(one.key, one.token, True, one.lifetime_ms) for one in installs])
        return await super().install(installs)


@breaks("test_does_to_a_slot_what_the_pure_functions_say", "test_agrees_with_the_pure_functions_on_any_history")
class _RefreshLeavesLeases(MemoryCache):
    async def refresh(self, refreshes: Sequence[Refresh]) -> Sequence[bool]:
        entries = await self.read([one.key for one in refreshes])
        return [
            entry is not None and (await MemoryCache.refresh(self, [fresh]))[0]
            for fresh, entry in zip(refreshes, entries, strict=True)
        ]


@breaks("test_does_to_a_slot_what_the_pure_functions_say")
class _ConfirmsEveryInstall(MemoryCache):
    async def install(self, installs: Sequence[Install]) -> Sequence[bool]:
        return [True for _ in await super().install(installs)]


@breaks("test_compares_conditional_versions_in_all_their_digits")
class _ShortensVersions(MemoryCache):
    async def refresh(self, refreshes: Sequence[Refresh]) -> Sequence[bool]:
        return await super().refresh([replace(fresh, version=Version(fresh.version[:47])) for fresh in refreshes])


@breaks("test_scans_a_prefix_literally")
class _ScansPatterns(MemoryCache):
    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        return await super().scan(prefix.rstrip("*"), cursor)


@breaks("test_scans_entries_but_not_leases")
class _ScansNoTombstones(MemoryCache):
    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        keys = list((await super().scan(prefix, cursor)).versions)
        entries = zip(keys, await self.read(keys), strict=True)
        return CachePage({key: entry.version for key, entry in entries if entry and entry.value}, None)


@breaks("test_a_scan_misses_no_entry_while_others_change")
class _ScansByPosition(MemoryCache):
    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        found = list((await super().scan(prefix, None)).versions.items())
        return CachePage(dict(found[1000:]), None) if cursor else CachePage(dict(found[:1000]), "rest")


@breaks("test_replaces_only_the_expected_checkpoint")
class _OverwritesTheCheckpoint(MemoryCache):
    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        return await super().save_checkpoint(self._checkpoint, checkpoint)


@breaks("test_clear_keeps_the_checkpoint")
class _ClearsTheCheckpoint(MemoryCache):
    async def clear(self) -> None:
        await super().clear()
        self._checkpoint = ""


@breaks("test_forgets_a_lease_after_its_lifetime")
class _LeasesLiveForEver(MemoryCache):
    async def reserve(self, asked: Sequence[Reserve]) -> Sequence[Reservation]:
        return await super().reserve([Reserve(one.key, one.token, one.reader, 1_000_000) for one in asked])


@breaks("test_grants_a_lease_to_one_of_many_readers")
class _ReadersTakeLeasesOver(MemoryCache):
    async def reserve(self, asked: Sequence[Reserve]) -> Sequence[Reservation]:
        return await super().reserve([Reserve(one.key, one.token, False, one.lifetime_ms) for one in asked])


@breaks("test_keeps_keys_of_every_kind_apart")
class _FoldsCase(MemoryCache):
    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await super().read([key.lower() for key in keys])

    async def install(self, installs: Sequence[Install]) -> Sequence[bool]:
        return await super().install(
            [Install(one.key.lower(), one.entry, one.token, one.lifetime_ms) for one in installs]
        )

    async def reserve(self, asked: Sequence[Reserve]) -> Sequence[Reservation]:
        return await super().reserve(
            [Reserve(one.key.lower(), one.token, one.reader, one.lifetime_ms) for one in asked]
        )


@breaks("test_shares_slots_between_nodes_if_declared", "test_shares_the_checkpoint_if_declared")
class _DeclaresSharing(MemoryCache):
    abilities: ClassVar[frozenset[Ability]] = frozenset({Ability.SHARED})


@breaks("test_a_newer_entry_brings_its_own_expiry")
class _KeepsExpiries(MemoryCache):
    async def refresh(self, refreshes: Sequence[Refresh]) -> Sequence[bool]:
        held = await self.read([one.key for one in refreshes])
        return await super().refresh(
            [
                replace(one, entry=one.entry and replace(one.entry, expires_at_ms=_either(one.entry, before)))
                for one, before in zip(refreshes, held, strict=True)
            ]
        )


def _either(entry: Entry, before: Entry | None) -> int | None:
    return before.expires_at_ms if before is not None and entry.expires_at_ms is None else entry.expires_at_ms


# --- queues -----------------------------------------------------------------------------------------------------------


@breaks("test_what_is_not_settled_is_given_back_on_leaving")
class _LosesUnsettledMessages(MemoryQueue):
    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[Any]:
        async with super().consume(channel, limit) as consumer:
            yield consumer
            if isinstance(consumer, Consumer):
                consumer.in_hand.clear()


@breaks("test_a_probe_waits_until_it_is_settled", "test_a_probe_waits_for_the_next_worker")
class _AnswersBeforeItIsSettled(MemoryQueue):
    async def probe(self, mutation: Mutation) -> None:
        await self.publish("writes", [mutation])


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
class _DropsRequestIds(MemoryQueue):
    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        await super().publish(channel, [replace(mutation, request_id=b"") for mutation in mutations])


@breaks("test_replays_dead_letters_if_declared")
class _KeepsReplayedLetters(MemoryQueue):
    async def replay(self, ids: Sequence[str]) -> int:
        letters = dict(self._dead)
        count = await super().replay(ids)
        self._dead = letters
        return count


@breaks("test_survives_reopening_if_declared")
class _DeclaresDurability(MemoryQueue):
    abilities: ClassVar[frozenset[Ability]] = frozenset({Ability.DEAD_LETTERS, Ability.DURABLE})


# --- stores -----------------------------------------------------------------------------------------------------------


@breaks("test_decides_as_the_pure_function_does", "test_agrees_with_the_pure_function_on_any_history")
class _AppliesUnguarded(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        for mutation in mutations:
            self._entries.pop(mutation.key, None)
        return await super().apply(mutations)


@breaks("test_rejects_what_is_too_large_and_applies_the_rest")
class _RejectsAWholeCall(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        if any(len(one.entry.value or b"") > self.limits.max_value_bytes for one in mutations):
            return [Outcome(Verdict.REJECTED, reason="one of them is too large")] * len(mutations)
        return await super().apply(mutations)


@breaks("test_purges_what_ended_before_and_nothing_else")
class _PurgesAllTombstones(MemoryStore):
    async def purge(self, before: Version, limit: int) -> Purged:
        return await super().purge(Version("f" * 24), limit)


@breaks("test_returns_any_bytes_as_they_came")
class _LosesEmptyValues(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        return await super().apply(
            [
                Mutation(one.key, Entry(one.version, one.entry.value or None, one.entry.media_type), one.expected)
                for one in mutations
            ]
        )


@breaks("test_a_write_replaces_the_expiry_of_the_one_before", "test_an_expired_key_that_is_written_again_lives_on")
class _KeepsOldExpiries(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        held = await self.get([one.key for one in mutations])
        return await super().apply(
            [
                replace(one, entry=replace(one.entry, expires_at_ms=_either(one.entry, before)))
                for one, before in zip(mutations, held, strict=True)
            ]
        )


@breaks(
    "test_conditions_see_an_entry_until_it_expires",
    "test_lists_an_entry_until_it_expires",
    "test_lists_what_exists_with_its_particulars",
)
class _HasAStoppedClock(MemoryStore):
    def __init__(self) -> None:
        super().__init__(now_ms=lambda: 0)


@breaks(
    "test_survives_reopening_if_declared",
    "test_expiries_survive_reopening_if_durable",
    "test_answers_survive_reopening_if_durable",
    "test_fences_survive_reopening_if_durable",
    "test_nodes_share_answers_if_declared",
)
class _DeclaresAllAbilities(MemoryStore):
    abilities: ClassVar[frozenset[Ability]] = frozenset(Ability) - {
        Ability.DEAD_LETTERS,
        Ability.POOL,
    }


@breaks("test_tells_of_its_connections_if_declared")
class _LosesCountOfItsConnections(MemoryStore):
    abilities: ClassVar[frozenset[Ability]] = MemoryStore.abilities | {Ability.POOL}

    def pool(self) -> PoolStats:
        return PoolStats(open=1, in_use=2, limit=8, retries=0)


@breaks("test_sorts_a_conditional_write_directly_after_its_base", "test_a_purge_forgets_answers_by_age")
class _CutsVersions(MemoryStore):
    def _apply(self, mutation: Mutation, now_ms: int) -> Outcome:
        entry = replace(mutation.entry, version=version_base(mutation.version))
        return super()._apply(replace(mutation, entry=entry), now_ms)


@breaks("test_purges_what_ended_before_and_nothing_else", "test_a_purge_turns_an_expired_entry_into_a_tombstone")
class _DatesTombstonesByTheirBase(MemoryStore):
    def _keep(self, key: str, entry: Entry, held: Entry | None) -> None:
        super()._keep(key, entry, held)
        if entry.value is None:
            self._tombstones.set(key, version_ms(version_base(entry.version)))


@breaks("test_a_purge_turns_an_expired_entry_into_a_tombstone", "test_a_purge_frees_expired_values_up_to_a_limit")
class _KeepsExpiredValuesForTheRetention(MemoryStore):
    async def purge(self, before: Version, limit: int) -> Purged:
        self._now_ms = lambda: version_ms(before)
        return await super().purge(before, limit)


@breaks("test_a_purge_spares_a_key_that_was_written_again")
class _PurgesByAnOldExpiry(MemoryStore):
    def _keep(self, key: str, entry: Entry, held: Entry | None) -> None:
        super()._keep(key, entry, held)
        if held is not None and entry.value is not None:
            self._expiring.set(key, held.expires_at_ms)


@breaks("test_answers_a_request_as_the_first_time_whatever_has_happened_since")
class _WaitsForTheVersionNever(MemoryStore):
    def _apply(self, mutation: Mutation, now_ms: int) -> Outcome:
        outcome = super()._apply(mutation, now_ms)
        if mutation.expected == NEVER and outcome.version == ZERO:
            self._answers.pop(mutation.request_id, None)
        return outcome


# --- stores with fences -----------------------------------------------------------------------------------------------


@breaks("test_passes_fences_to_the_pure_function", "test_a_purge_removes_fences_by_age")
class _KeepsOneFence(MemoryStore):
    async def fence(self, prefix: str, version: Version) -> None:
        self._fences = [(version, prefix)]


@breaks("test_a_fence_covers_its_prefix_and_nothing_else")
class _FencesAllKeys(MemoryStore):
    async def fence(self, prefix: str, version: Version) -> None:
        await super().fence("", version)


@breaks("test_no_write_commits_behind_a_fence")
class _ReadsFencesBeforeTheTransaction(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        unfenced = [replace(mutation, restored=not any(self._later_fences(mutation))) for mutation in mutations]
        await asyncio.sleep(0)
        return await super().apply(unfenced)


# --- stores that list -------------------------------------------------------------------------------------------------


@breaks("test_lists_keys_of_every_kind_in_order", "test_lists_as_a_dictionary_would_after_any_history")
class _ListsInTheOrderOfUtf16(MemoryStore):
    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        found = await super().scan(prefix, after, limit)
        return replace(found, listed=sorted(found.listed, key=lambda line: line.key.encode("utf-16-be")))


@breaks("test_lists_a_thousand_keys_in_one_call", "test_begins_after_any_text")
class _RepeatsTheLastKeyOfAPage(MemoryStore):
    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        return await super().scan(prefix, None if after is None else after[:-1], limit)


@breaks("test_passes_over_many_deleted_keys")
class _EndsAtAnEmptyPage(MemoryStore):
    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        found = await super().scan(prefix, after, limit)
        return found if found.listed else Scanned([], None)


@breaks("test_passes_over_many_deleted_keys")
class _StopsAtDeletedKeys(MemoryStore):
    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        found = await super().scan(prefix, after, limit)
        return found if found.after is None else replace(found, after=found.listed[-1].key if found.listed else after)


@breaks("test_sees_once_what_is_there_throughout")
class _ListsByPosition(MemoryStore):
    _place = 0

    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        lines = (await super().scan(prefix, None, 1_000_000)).listed
        start = 0 if after is None else self._place
        self._place = start + limit
        page = lines[start : self._place]
        return Scanned(page, page[-1].key if len(lines) > self._place else None)


@breaks("test_a_prefix_means_its_characters_and_nothing_else")
class _TakesPrefixesForLikePatterns(MemoryStore):
    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        lines = (await super().scan("", after, 1_000_000)).listed
        pattern = re.compile(re.escape(prefix).replace("_", "."), re.DOTALL)
        return Scanned([line for line in lines if pattern.match(line.key)][:limit], None)


@breaks("test_goes_on_after_a_key_that_is_gone")
class _ListsNothingAfterADeletedKey(MemoryStore):
    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        gone = after is not None and after not in self._entries
        return Scanned([], None) if gone else await super().scan(prefix, after, limit)


@breaks("test_lists_a_thousand_keys_in_one_call")
class _HasSmallPages(MemoryStore):
    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        return await super().scan(prefix, after, min(limit, 100))


# --- stores that remember ---------------------------------------------------------------------------------------------


@breaks(
    "test_answers_a_request_as_the_first_time_whatever_has_happened_since",
    "test_answers_requests_among_others",
    "test_agrees_with_a_dictionary_of_answers_on_any_history",
)
class _ForgetsRequests(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        return await super().apply([replace(mutation, request_id=b"") for mutation in mutations])


@breaks("test_answers_a_request_as_the_first_time_whatever_has_happened_since")
class _ForgetsConflicts(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        outcomes = await super().apply(mutations)
        for mutation, outcome in zip(mutations, outcomes, strict=True):
            if outcome.verdict is Verdict.CONFLICT:
                self._answers.pop(mutation.request_id, None)
        return outcomes


@breaks(
    "test_has_no_answer_while_the_expected_version_is_on_its_way", "test_has_no_answer_for_a_stamp_that_came_too_late"
)
class _RemembersPreliminaryAnswers(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        outcomes = await super().apply(mutations)
        for mutation, outcome in zip(mutations, outcomes, strict=True):
            if mutation.request_id:
                self._answers[mutation.request_id] = outcome
        return outcomes


@breaks("test_applies_one_of_many_overlapping_copies", "test_one_answer_for_copies_in_overlapping_batches")
class _RemembersOutsideTheTransaction(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        known = dict(self._answers)
        await asyncio.sleep(0)
        new = [replace(mutation, request_id=b"") for mutation in mutations if mutation.request_id not in known]
        applied = dict(zip((one.key for one in new), await super().apply(new), strict=True))
        for mutation in mutations:
            if mutation.request_id and mutation.key in applied and is_final(mutation, applied[mutation.key]):
                self._answers[mutation.request_id] = applied[mutation.key]
        return [applied[one.key] if one.key in applied else known[one.request_id] for one in mutations]


@breaks("test_tells_requests_apart_in_all_their_bytes")
class _ShortensRequestIds(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        return await super().apply([replace(mutation, request_id=mutation.request_id[:31]) for mutation in mutations])


@breaks("test_a_purge_forgets_answers_by_age")
class _NeverForgetsAnswers(MemoryStore):
    async def purge(self, before: Version, limit: int) -> Purged:
        answers = dict(self._answers)
        purged = await super().purge(before, limit)
        self._answers = answers
        return purged


@breaks("test_a_purge_forgets_answers_by_age", "test_a_purge_forgets_answers_up_to_a_limit")
class _ForgetsAllAnswers(MemoryStore):
    async def purge(self, before: Version, limit: int) -> Purged:
        for request_id in self._answered.take(2**48, 1000):
            del self._answers[request_id]
        return await super().purge(before, limit)


# --- stores that lose changes -----------------------------------------------------------------------------------------


@breaks("test_a_reader_misses_no_concurrent_write")
class _NumbersRecordsWithASequence(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        self._sequence: int = getattr(self, "_sequence", 0) + 1
        number = self._sequence
        for _ in mutations:
            await asyncio.sleep(0)  # a large batch commits later
        self._log[number] = RecordHead(0, 0), record_of(mutations)
        self._log_end = max(self._log)
        return [self._apply(mutation, 0) for mutation in mutations]


@breaks("test_logs_a_cancelled_write_that_was_applied")
class _LogsAfterTheCommit(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        new = [mutation for mutation in mutations if mutation.key not in self._entries]
        outcomes = [self._apply(mutation, 0) for mutation in mutations]
        await asyncio.sleep(0)
        self._append(record_of(new))
        return outcomes


@breaks("test_a_reader_misses_no_concurrent_write", "test_does_not_log_what_changes_nothing")
class _LogsBeforeTheCommit(MemoryStore):
    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        self._append(record_of(mutations))
        await asyncio.sleep(0)
        return [self._apply(mutation, 0) for mutation in mutations]


@breaks("test_logs_every_kind_of_write", "test_logs_every_key_of_a_batch", "test_logs_the_purge_of_an_expired_key")
class _LogsNoDeletions(MemoryStore):
    def _append(self, record: Record) -> None:
        super()._append({key: record[key] for key in record if self._entries[key].value is not None})


@breaks("test_logs_every_kind_of_write")
class _LogsHalfAVersion(MemoryStore):
    def _append(self, record: Record) -> None:
        super()._append({key: version_base(version) for key, version in record.items()})


@breaks("test_the_log_survives_reopening_or_gets_a_new_epoch")
class _KeepsItsEpoch(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self._epoch = 0


# --- backends without optional abilities --------------------------------------------------------------------------------


class _WithoutListing(MemoryStore):
    abilities: ClassVar[frozenset[Ability]] = frozenset()

    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        raise AssertionError("it must not be asked")

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        assert not any(mutation.request_id for mutation in mutations)
        return await super().apply(mutations)


class _WithoutDeadLetters(MemoryQueue):
    abilities: ClassVar[frozenset[Ability]] = frozenset()

    def _bury(self, mutation: Mutation, reason: str) -> None:
        pass


# --- the tests ----------------------------------------------------------------------------------------------------------

SUITE = """
class Test{name}({kind}Conformance):
    factory = sys.modules[{module!r}].factory_of({name!r})
    patience_s = 0.3
"""


def factory_of(name: str) -> Factory[Any]:
    """Return the factory of one of the classes above."""
    backend = globals()[name]
    make: Callable[[Any], Any] = (lambda settings: backend()) if issubclass(backend, MemoryStore) else backend
    sound: dict[type[Any], Factory[Any]] = {MemoryCache: CACHE, MemoryQueue: QUEUE, MemoryStore: STORE}

    @asynccontextmanager
    async def opened(settings: Any) -> AsyncIterator[Any]:
        opened = make(settings)
        yield opened
        if isinstance(opened, MemoryQueue):
            opened.close()

    return Factory(name=name, backend=backend, settings=sound[backend.__mro__[1]].settings, open=opened)


def run_suites(pytester: pytest.Pytester, backends: Iterable[type[Any]], *options: str) -> pytest.RunResult:
    """Run the conformance suites of backends in one session, without this repository's configuration."""
    suites = [
        SUITE.format(name=backend.__name__, kind=backend.__mro__[1].__name__.removeprefix("Memory"), module=__name__)
        for backend in backends
    ]
    pytester.makepyfile(test_suites="import sys\nfrom kvcore.testing import *\n" + "".join(suites))
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("CI", raising=False)  # with it, pytest computes a full diff for each expected failure
        # Schemathesis is loaded on each run otherwise, which takes a second.
        return pytester.runpytest_inprocess("-p", "no:cacheprovider", "-p", "no:schemathesis", *options)


@pytest.mark.parametrize("at_random", [False, pytest.param(True, marks=[pytest.mark.slow, pytest.mark.timeout(3600)])])
def test_each_broken_backend_fails_the_tests_about_its_promise(pytester: pytest.Pytester, at_random: bool) -> None:
    """Tests with random histories find some of them too."""
    expected = {
        f"test_suites.py::Test{backend.__name__}::{test}"
        for backend, tests in BROKEN.items()
        for test in tests
        if test.endswith("_any_history") is at_random
    }
    result = run_suites(pytester, BROKEN, "--tb=no", "-rf", *expected)
    failed = {line.split()[1].partition("[")[0] for line in result.outlines if line.startswith("FAILED")}
    assert failed == expected
    assert "errors" not in result.parseoutcomes()


@pytest.mark.slow
def test_backends_without_optional_abilities_pass(pytester: pytest.Pytester) -> None:
    """The suites need no pytest configuration, and skip no test that they could run."""
    outcomes = run_suites(pytester, [_WithoutListing, _WithoutDeadLetters], "-W", "error").parseoutcomes()
    assert set(outcomes) == {"passed"}
