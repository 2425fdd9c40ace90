"""The part of the suite for stores that is about fences, for those that declare the ability."""

from __future__ import annotations

import asyncio
import itertools
import secrets

import msgspec
import pytest

from kvcore.backends import Ability, Fences, Store, require
from kvcore.errors import UnsupportedError
from kvcore.model import FENCED, ZERO, Entry, Mutation, Outcome, Verdict, Version, judge, successor, version_at
from kvcore.testing.samples import odd_keys, version
from kvcore.testing.store_model import CONDITIONS, HELD, NOW_MS, PAST_MS
from kvcore.testing.store_opening import StoreOpening, purge_all, purge_up_to

__all__ = ("FenceTests",)


def _unique(ms: int) -> Version:
    """Return a version of this time that no fence of another test has."""
    return Version(f"{ms:012x}{secrets.token_hex(6)}")


def _old_write(key: str) -> Mutation:
    return Mutation(key, Entry(version(5), b"queued"))


class FenceTests(StoreOpening):
    """A fence stops older plain writes and creates below its prefix."""

    async def test_compares_a_create_by_its_base(self, store: Store, prefix: str) -> None:
        """A key that was created below a fence would let queued writes through."""
        if (fences := self.fences(store)) is None:
            return
        await fences.fence(prefix, _unique(20))
        creates = [
            Mutation(f"{prefix}{ms}", Entry(successor(version_at(ms), version_at(50)), b""), ZERO) for ms in (10, 30)
        ]
        assert [outcome.verdict for outcome in await store.apply(creates)] == [Verdict.SUPERSEDED, Verdict.APPLIED]

    async def test_passes_fences_to_the_pure_function(self, store: Store, prefix: str) -> None:
        """Writes of every kind before, between and after two fences give the same result as `judge`."""
        if (fences := self.fences(store)) is None:
            return
        versions = [_unique(20), _unique(40)]
        entries = [*HELD.values(), *(Entry(successor(version(5), version_at(ms)), b"x") for ms in (5, 25, 45))]
        kinds = itertools.product(entries, (10, 30, 50), (b"new", None), CONDITIONS.values(), (False, True))
        cases = [
            (held, Mutation(f"{prefix}in/{number}", Entry(version_at(ms), value), expected, restored=restored))
            for number, (held, ms, value, expected, restored) in enumerate(kinds)
        ]
        await self.keep(store, {mutation.key: held for held, mutation in cases if held is not None})
        await fences.fence(f"{prefix}in/", versions[1])
        await fences.fence(prefix, versions[0])
        outcomes = await store.apply([mutation for _, mutation in cases])
        found = await store.versions([mutation.key for _, mutation in cases])
        for (held, mutation), outcome, stored in zip(cases, outcomes, found, strict=True):
            assert outcome == judge(mutation, held, NOW_MS, versions), (held, mutation)
            after = mutation.entry if outcome.verdict is Verdict.APPLIED else held
            assert stored == (None if after is None else after.version), (held, mutation)

    @pytest.mark.parametrize(
        "end", ["", "a", "%", "_", "\\", "\uffff", "\U0010ffff", "k" * 200], ids=lambda end: end[:3]
    )
    async def test_a_fence_covers_its_prefix_and_nothing_else(self, store: Store, prefix: str, end: str) -> None:
        """A prefix is no pattern, and covers the key that equals it."""
        if (fences := self.fences(store)) is None:
            return
        keys = odd_keys(prefix, store.limits.max_key_bytes)
        await fences.fence(prefix + end, _unique(20))
        outcomes = await store.apply([_old_write(key) for key in keys])
        stopped = [outcome.verdict is Verdict.SUPERSEDED for outcome in outcomes]
        assert stopped == [key.startswith(prefix + end) for key in keys]

    async def test_no_write_commits_behind_a_fence(self, settings: msgspec.Struct, prefix: str) -> None:
        """A concurrent write is visible when `fence` returns, or never."""
        async with self.opened_twice(settings) as (store, second):
            if (fences := self.fences(second if Ability.SHARED in store.abilities else store)) is None:
                return
            for turn in range(10):
                keys = [f"{prefix}{turn}/{n}" for n in range(300)]
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(store.apply([_old_write(key) for key in keys]))
                    await asyncio.sleep(turn / 2000)  # meet the write at different steps
                    await fences.fence(f"{prefix}{turn}/", _unique(20))
                    seen = list(await store.versions(keys[:1]))
                assert list(await store.versions(keys[:1])) == seen

    async def test_a_purge_removes_fences_by_age(self, store: Store, prefix: str) -> None:
        """A fence that is older than the bound is removed, and counts once even if it was added twice."""
        if (fences := self.fences(store)) is None:
            return
        await purge_all(store, version_at(PAST_MS))
        versions = {f"{prefix}early": _unique(PAST_MS - 1), f"{prefix}at the bound": _unique(PAST_MS)}
        for key in 2 * list(versions):
            await fences.fence(key, versions[key])
        assert (await purge_up_to(store, version_at(PAST_MS), 100)).removed == 1
        outcomes = await store.apply([_old_write(key) for key in versions])
        assert [outcome.verdict for outcome in outcomes] == [Verdict.APPLIED, Verdict.SUPERSEDED]

    async def test_fences_survive_reopening_if_durable(self, settings: msgspec.Struct, prefix: str) -> None:
        """A queued write may arrive after a restart."""
        fence = _unique(20)
        async with self.factory.open(settings) as store:
            if (fences := self.fences(store)) is None or Ability.DURABLE not in store.abilities:
                return
            await fences.fence(prefix, fence)
        async with self.factory.open(settings) as store:
            assert list(await store.apply([_old_write(prefix)])) == [Outcome(Verdict.SUPERSEDED, fence, False, FENCED)]

    def fences(self, store: Store) -> Fences | None:
        """Return the store, or None if it does not have the ability."""
        if Ability.FENCES not in self.factory.abilities:
            with pytest.raises(UnsupportedError):
                require(store, Ability.FENCES)
            return None
        fences: Fences = require(store, Ability.FENCES)
        return fences
