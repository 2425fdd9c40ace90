"""The part of the suite for stores that is about requests that are sent again, for those that declare the capability.

A store without the capability is given no `idempotency_digest`, so that nothing is promised of it, and nothing tested.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Iterator
from hashlib import sha256

import msgspec
import pytest

from kvcore.backends import Capability, Store
from kvcore.model import (
    PRESENT,
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Mutation,
    Version,
    evaluate_mutation,
    is_final,
    successor,
    version_at,
)
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import StoreFixtures, purge_all, purge_up_to
from kvcore.testing.store.model import (
    CONDITIONS,
    FUTURE_MS,
    NOW_MS,
    PAST_MS,
    STORED_ENTRIES,
    StoreModel,
    histories,
    with_prefix,
)
from kvcore.testing.waiting import for_all

__all__ = ("IdempotencyTests",)


def _request(key: str, number: int, expected: Version, value: bytes | None = b"value") -> Mutation:
    return _attempt(key, version(number), expected, value)


def _attempt(key: str, stamp: Version, expected: Version, value: bytes | None = b"value") -> Mutation:
    """Return one attempt of an idempotent conditional write."""
    idempotency_digest = sha256(f"{expected} {key}".encode()).digest()
    return Mutation(key, Entry(stamp, value), expected, idempotency_digest)


def _final_cases() -> Iterator[tuple[str, str]]:
    """Yield the names of the entries and conditions that give a final result."""
    for (stored_name, stored), (name, expected) in itertools.product(STORED_ENTRIES.items(), CONDITIONS.items()):
        if expected is not None:
            mutation = _request("key", 6, expected)
            if is_final(mutation, evaluate_mutation(mutation, stored, NOW_MS)):
                yield stored_name, name


class IdempotencyTests(StoreFixtures):
    """A repeated request gets its original result."""

    @pytest.mark.parametrize("value", [b"six", None], ids=["put", "delete"])
    @pytest.mark.parametrize(("stored_name", "condition_name"), tuple(_final_cases()))
    async def test_a_repeated_request_gets_its_original_result(
        self, store: Store, prefix: str, stored_name: str, condition_name: str, value: bytes | None
    ) -> None:
        """A repeated request changes nothing, even after the key was written, deleted or has expired."""
        if not self.supports_idempotency:
            return
        stored, expected = STORED_ENTRIES[stored_name], CONDITIONS[condition_name]
        assert expected is not None
        if stored is not None:
            await self.write_entries(store, {prefix: stored})
        mutation = _request(prefix, 6, expected, value)
        first = evaluate_mutation(mutation, stored, NOW_MS)
        assert list(await store.apply([mutation])) == [first]
        current = [stored, mutation.entry][first.status is ApplyStatus.APPLIED]
        for number in range(10, 18, 2):
            for retry in (mutation, _request(prefix, number, expected, value)):
                assert list(await store.apply([retry])) == [first]
                assert list(await store.get([prefix])) == [current]
            current = _LATER_ENTRIES[number % len(_LATER_ENTRIES)](version(number + 1))
            await self.write_entries(store, {prefix: current})

    async def test_handles_repeated_requests_in_a_mixed_batch(self, store: Store, prefix: str) -> None:
        """New requests, repeated requests and plain writes in one call each get their own result, in order."""
        if not self.supports_idempotency:
            return
        first = [_request(f"{prefix}{n:03}", 5, ZERO) for n in range(0, 300, 3)]
        await store.apply(first)
        second = [_request(f"{prefix}{n:03}", 6, ZERO if n % 3 != 2 else PRESENT) for n in range(300)]
        second[1::3] = [Mutation(mutation.key, mutation.entry) for mutation in second[1::3]]
        random.Random(1).shuffle(second)
        expected = {
            0: ApplyResult(ApplyStatus.APPLIED, version(5), True),
            1: ApplyResult(ApplyStatus.APPLIED, version(6), True),
            2: ApplyResult(ApplyStatus.CONFLICT, ZERO, False),
        }
        pairs = zip(second, await store.apply(second), strict=True)
        mismatches = {
            mutation.key: result for mutation, result in pairs if result != expected[int(mutation.key[-3:]) % 3]
        }
        assert mismatches == {}

    @pytest.mark.parametrize("expected", [ZERO, PRESENT, version(1)], ids=["create", "present", "update"])
    async def test_applies_one_of_many_overlapping_copies(self, store: Store, prefix: str, expected: Version) -> None:
        """Exactly one of the concurrent copies of a request is applied, and all get its result."""
        if not self.supports_idempotency:
            return
        for trial in range(3):
            key = f"{prefix}{trial}"
            if expected != ZERO:
                await self.write_entries(store, {key: Entry(version(1), b"first")})
            await _assert_single_result([(store, _request(key, n, expected)) for n in range(2, 42)])

    async def test_one_result_for_copies_in_overlapping_batches(self, store: Store, prefix: str) -> None:
        """Many requests, repeated in calls that overlap in any order, have one result each, though other writes come between."""
        if not self.supports_idempotency:
            return
        rng, keys = random.Random(1), [f"{prefix}{n:02}" for n in range(30)]
        await self.write_entries(store, {key: Entry(version(1), b"first") for key in keys})
        numbers = rng.sample(range(2, 1000), 30)
        calls = [[_request(key, n, PRESENT) for key in rng.sample(keys, 20)] for n in numbers[:20]]
        calls += [[Mutation(key, Entry(version(n), b"other")) for key in rng.sample(keys, 20)] for n in numbers[20:]]
        rng.shuffle(calls)
        async with asyncio.timeout(6 * self.timeout_s):
            results = await asyncio.gather(*(store.apply(call) for call in calls))
        results_by_digest: dict[bytes, set[ApplyResult]] = {}
        for mutation, result in zip(itertools.chain(*calls), itertools.chain(*results), strict=True):
            assert result.status in (ApplyStatus.APPLIED, ApplyStatus.SUPERSEDED)
            if mutation.idempotency_digest and result.status is ApplyStatus.APPLIED:
                results_by_digest.setdefault(mutation.idempotency_digest, set()).add(result)
        assert {
            idempotency_digest: len(distinct)
            for idempotency_digest, distinct in results_by_digest.items()
            if len(distinct) > 1
        } == {}

    async def test_records_no_result_while_the_expected_version_is_on_its_way(self, store: Store, prefix: str) -> None:
        """A condition on a version that the store does not have yet is decided when it has: only that is remembered."""
        if not self.supports_idempotency:
            return
        await self.write_entries(store, {prefix: Entry(version(5), b"five")})
        early = _request(prefix, 10, version(9))
        conflict = ApplyResult(ApplyStatus.CONFLICT, version(5), True)
        assert list(await store.apply([early])) == [conflict]
        assert list(await store.apply([early])) == [conflict]
        await self.write_entries(store, {prefix: Entry(version(9), b"nine")})
        assert list(await store.apply([early])) == [ApplyResult(ApplyStatus.APPLIED, version(10), True)]

    async def test_records_no_result_for_a_superseded_attempt(self, store: Store, prefix: str) -> None:
        """A superseded request is retried with a new version. Only the result of the retry is recorded."""
        if not self.supports_idempotency:
            return
        await self.write_entries(store, {prefix: Entry(version(9), b"nine")})
        assert list(await store.apply([_request(prefix, 8, PRESENT)])) == [
            ApplyResult(ApplyStatus.SUPERSEDED, version(9), True)
        ]
        assert list(await store.apply([_request(prefix, 10, PRESENT)])) == [
            ApplyResult(ApplyStatus.APPLIED, version(10), True)
        ]

    async def test_compares_idempotency_digests_in_all_their_bytes(self, store: Store, prefix: str) -> None:
        """Digests are any 32 bytes, and equal only if all of them are."""
        if not self.supports_idempotency:
            return
        stem = sha256(prefix.encode()).digest()[:29]
        digests = [
            stem + tail for tail in (b"\0\0\0", b"\0\0\1", b"\xff\xff\xff", b"\xff\xfe\x00", b"'\\%", b"aA\n", b"AA\n")
        ]
        for number, idempotency_digest in enumerate(digests, start=2):
            result = ApplyResult(ApplyStatus.APPLIED, version(number), True)
            mutation = Mutation(
                prefix, Entry(version(number), b""), ZERO if number == 2 else PRESENT, idempotency_digest
            )
            assert list(await store.apply([mutation])) == [result]

    async def test_agrees_with_the_idempotency_model_on_any_history(self, store: Store, prefix: str) -> None:
        """Any sequence of mutations and requests gives the same results and entries as the model."""
        if not self.supports_idempotency:
            return
        numbers = itertools.count()

        async def check(history: list[list[Mutation]]) -> None:
            namespace, model = f"{prefix}{next(numbers)}/", StoreModel()
            for call in history:
                mutations = [with_prefix(namespace, mutation) for mutation in call]
                assert list(await store.apply(mutations)) == model.apply(mutations)
            assert list(await store.get(list(model.entries))) == list(model.entries.values())

        await for_all(histories(requests=True), check, examples=100)

    async def test_a_purge_removes_results_by_age(self, store: Store, prefix: str) -> None:
        """Results of mutations older than the bound are forgotten, and counted; younger ones stay."""
        if not self.supports_idempotency:
            return
        bound, early, late = version_at(PAST_MS), version_at(PAST_MS - 1), version_at(PAST_MS + 1)
        await purge_all(store, bound)
        stamps = {"early": early, "at the bound": bound, "late": successor(early, late)}
        first = [_attempt(f"{prefix}{name}", stamp, ZERO) for name, stamp in stamps.items()]
        first.append(_attempt(f"{prefix}conflict", early, PRESENT))
        results = list(await store.apply(first))
        assert [result.status for result in results] == [ApplyStatus.APPLIED] * 3 + [ApplyStatus.CONFLICT]
        assert (await purge_up_to(store, bound, 100)).removed == 2
        newest = version_at(PAST_MS + 2)
        retry = [_attempt(mutation.key, newest, mutation.expected or ZERO) for mutation in first]
        assert list(await store.apply(retry)) == [
            ApplyResult(ApplyStatus.CONFLICT, early, True),
            *results[1:3],
            ApplyResult(ApplyStatus.CONFLICT, ZERO, False),
        ]

    async def test_a_purge_removes_results_up_to_a_limit(self, store: Store, prefix: str) -> None:
        """Each call removes at most as many tombstones and results together as asked for, and says how many."""
        if not self.supports_idempotency:
            return
        bound, early = version_at(PAST_MS), version_at(PAST_MS - 1)
        await purge_all(store, bound)
        await store.apply([_attempt(f"{prefix}{n}", early, ZERO) for n in range(4)])
        await self.write_entries(store, {f"{prefix}tombstone": Entry(early)})
        calls = [await purge_up_to(store, bound, 2) for _ in range(4)]
        assert [call.removed for call in calls] == [2, 2, 1, 0]
        assert calls[0].more
        assert not calls[3].more

    async def test_results_survive_reopening_if_durable(self, settings: msgspec.Struct, prefix: str) -> None:
        """A durable store results a request as before it was closed; an in-process one has lost it."""
        if not self.supports_idempotency:
            return
        first, retry = (
            [_request(f"{prefix}created", n, ZERO), _request(f"{prefix}missing", n, PRESENT)] for n in (5, 9)
        )
        async with self.factory.open(settings) as store:
            results = list(await store.apply(first))
        async with self.factory.open(settings) as store:
            retry_results = list(await store.apply(retry))
        if Capability.DURABLE in self.factory.capabilities:
            assert retry_results == results
        elif Capability.SHARED not in self.factory.capabilities:
            assert [result.version for result in retry_results] == [version(9), ZERO]

    async def test_nodes_share_results_if_declared(self, settings: msgspec.Struct, prefix: str) -> None:
        """Nodes that share a store give a request one result, whichever of them it comes to, also at the same moment."""
        if not self.supports_idempotency or Capability.SHARED not in self.factory.capabilities:
            return
        async with self.open_twice(settings) as stores:
            for expected in (ZERO, PRESENT, version(1)):
                key = f"{prefix}{expected}"
                if expected != ZERO:
                    await self.write_entries(stores[0], {key: Entry(version(1), b"first")})
                await _assert_single_result([(stores[n % 2], _request(key, n, expected)) for n in range(2, 42)])

    @property
    def supports_idempotency(self) -> bool:
        """Whether the capability is declared."""
        return Capability.IDEMPOTENCY in self.factory.capabilities


_LATER_ENTRIES = (
    lambda stamp: Entry(stamp, b"since", expires_at_ms=FUTURE_MS),
    lambda stamp: Entry(stamp),
    lambda stamp: Entry(stamp, b"since", expires_at_ms=PAST_MS),
)
"""Builders of the entries that later writes leave: live, deleted and expired."""


async def _assert_single_result(copies: list[tuple[Store, Mutation]]) -> None:
    """Apply concurrent copies of a request. Assert that one is applied, and that all copies and retries get its result."""
    results = [result for (result,) in await asyncio.gather(*(store.apply([copy]) for store, copy in copies))]
    distinct = {result for result in results if result.status is not ApplyStatus.SUPERSEDED}
    assert len(distinct) == 1, f"one request has several results: {distinct}"
    (result,) = distinct
    assert result.status is ApplyStatus.APPLIED
    (applied,) = [copy for _, copy in copies if copy.version == result.version]
    for store, copy in copies:
        assert list(await store.apply([copy])) == [result]
        assert list(await store.get([copy.key])) == [applied.entry]
