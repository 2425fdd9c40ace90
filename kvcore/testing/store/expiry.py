"""The part of the suite for stores that is about expiry."""

from __future__ import annotations

import msgspec
import pytest

from kvcore.backends import Capability, PurgeResult, Store
from kvcore.model import PRESENT, ZERO, ApplyResult, ApplyStatus, Entry, Mutation, Version, version_at
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import StoreFixtures, purge_all, purge_up_to
from kvcore.testing.store.model import FUTURE_MS, PAST_MS
from kvcore.testing.waiting import eventually, now_ms

__all__ = ("ExpiryTests",)

SOON_MS = 300


class ExpiryTests(StoreFixtures):
    """An entry's expiry is kept with it, honoured by conditions, and replaced by the next write."""

    @pytest.mark.parametrize("expected", [None, PRESENT, version(5)], ids=["always", "if-present", "if-this-version"])
    @pytest.mark.parametrize("expires_at_ms", [None, FUTURE_MS - 1, FUTURE_MS + 1, PAST_MS])
    async def test_a_write_replaces_the_expiry_of_the_one_before(
        self, store: Store, prefix: str, expected: Version | None, expires_at_ms: int | None
    ) -> None:
        """A write without an expiry removes the previous expiry."""
        await self.write_entries(store, {prefix: Entry(version(5), b"five", expires_at_ms=FUTURE_MS)})
        entry = Entry(version(6), b"six", expires_at_ms=expires_at_ms)
        (result,) = await store.apply([Mutation(prefix, entry, expected)])
        assert result == ApplyResult(ApplyStatus.APPLIED, version(6), exists=expires_at_ms != PAST_MS)
        assert list(await store.get([prefix])) == [entry]
        condition = Mutation(prefix, Entry(version(7), b"seven"), PRESENT)
        (result,) = await store.apply([condition])
        assert result.status is (ApplyStatus.CONFLICT if expires_at_ms == PAST_MS else ApplyStatus.APPLIED)

    async def test_an_expired_key_that_is_written_again_lives_on(self, store: Store, prefix: str) -> None:
        """What has expired comes back with a write that sets no expiry, and nothing of the old one is left."""
        await self.write_entries(store, {prefix: Entry(version(5), b"five", expires_at_ms=PAST_MS)})
        rewrite = Entry(version(6), b"six")
        assert list(await store.apply([Mutation(prefix, rewrite, ZERO)])) == [
            ApplyResult(ApplyStatus.APPLIED, version(6), True)
        ]
        assert list(await store.get([prefix])) == [rewrite]

    async def test_conditions_see_an_entry_until_it_expires(self, store: Store, prefix: str) -> None:
        """A key expires without being accessed, and can then be created again."""
        soon_ms = now_ms() + SOON_MS
        entry = Entry(version(5), b"value", expires_at_ms=soon_ms)
        await self.write_entries(store, {prefix: entry})

        async def has_expired() -> bool:
            # Older than the stored entry, so that it is never applied.
            (result,) = await store.apply([Mutation(prefix, Entry(version(1), b"old"), PRESENT)])
            assert result.status is (ApplyStatus.SUPERSEDED if result.exists else ApplyStatus.CONFLICT)
            return not result.exists

        await eventually(has_expired, timeout_s=self.timeout_s, what="the expiry of an entry")
        assert list(await store.get([prefix])) == [entry]
        rewrite = Mutation(prefix, Entry(version(6), b"again"), ZERO)
        assert list(await store.apply([rewrite])) == [ApplyResult(ApplyStatus.APPLIED, version(6), True)]

    async def test_a_purge_turns_an_expired_entry_into_a_tombstone(self, store: Store, prefix: str) -> None:
        """The value goes at once, and the version stops older writes until the expiry is older than the bound."""
        await self.write_entries(store, {prefix: Entry(version(5), bytes(1000), expires_at_ms=PAST_MS - 1)})
        for bound in (ZERO, version_at(PAST_MS - 1)):
            await purge_all(store, bound)
            (entry,) = await store.get([prefix])
            assert entry is not None
            assert (entry.version, entry.value) == (version(5), None)
            results = await store.apply([Mutation(prefix, Entry(version(4), b"older"))])
            assert list(results) == [ApplyResult(ApplyStatus.SUPERSEDED, version(5), False)]
        await purge_all(store, version_at(PAST_MS))
        assert list(await store.get([prefix])) == [None]

    async def test_a_purge_frees_expired_values_up_to_a_limit(self, store: Store, prefix: str) -> None:
        """Each value counts once, and a call that finds nothing reports that there is no more."""
        await purge_all(store, ZERO)
        await self.write_entries(
            store, {f"{prefix}{n}": Entry(version(5), b"x", expires_at_ms=PAST_MS) for n in range(5)}
        )
        assert [(await purge_up_to(store, ZERO, 2)).removed for _ in range(3)] == [2, 2, 1]
        assert await store.purge(ZERO, 2) == PurgeResult(0, more=False)

    async def test_a_purge_spares_a_key_that_was_written_again(self, store: Store, prefix: str) -> None:
        """Neither an earlier expiry nor an earlier tombstone removes the new value."""
        dead_entries = {
            f"{prefix}a": Entry(version(5), b"x", expires_at_ms=PAST_MS - 1),
            f"{prefix}b": Entry(version(5)),
        }
        rewrite = Entry(version(6), b"again")
        await self.write_entries(store, dead_entries)
        await self.write_entries(store, dict.fromkeys(dead_entries, rewrite))
        await purge_all(store, version_at(PAST_MS))
        assert list(await store.get(list(dead_entries))) == [rewrite, rewrite]

    async def test_expiries_survive_reopening_if_durable(self, settings: msgspec.Struct, prefix: str) -> None:
        """In a durable store an entry expires when it should, also if the store was closed in between."""
        if Capability.DURABLE not in self.factory.capabilities:
            return
        entries = {
            f"{prefix}expired": Entry(version(5), b"five", expires_at_ms=PAST_MS),
            f"{prefix}live": Entry(version(5), b"five", expires_at_ms=FUTURE_MS),
        }
        async with self.factory.open(settings) as store:
            await self.write_entries(store, entries)
        async with self.factory.open(settings) as store:
            assert list(await store.get(list(entries))) == list(entries.values())
            results = await store.apply([Mutation(key, Entry(version(6), b"six"), ZERO) for key in entries])
        assert [result.status for result in results] == [ApplyStatus.APPLIED, ApplyStatus.CONFLICT]
