"""The part of the suite for stores that is about listing, for those that declare the capability."""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import Final

import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import require
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import KeyMetadata, Listing, Store
from kvcore.model import Entry, Mutation, version_at
from kvcore.testing.requirements import needs
from kvcore.testing.samples import VALUES, edge_case_keys, shorten, version
from kvcore.testing.store.fixtures import StoreFixtures, Write
from kvcore.testing.store.model import FUTURE_MS, PAST_MS, SOON_MS, StoreModel, histories, with_prefix
from kvcore.testing.waiting import eventually, for_all, now_ms

DELETED_KEY_COUNT: Final = 12_000
"""Deleted keys: more than a store should look at in one call."""


@needs(Capability.LISTING)
class ListingTests(StoreFixtures):
    """A listing has the keys that exist, in order, and comes to its end, in pages of any size."""

    @pytest.fixture
    def listing(self, store: Store) -> Listing:
        """Return the store as a `Listing`."""
        return require(store, Capability.LISTING)

    async def test_lists_live_keys_with_their_metadata(
        self, store: Store, listing: Listing, prefix: str, write: Write
    ) -> None:
        """A listing has the version, size, media type and expiry of each key.

        It omits tombstones and expired entries.
        """
        live = Entry(version(1), b"12345", "text/plain", FUTURE_MS)
        dead_entries = {f"{prefix}b": Entry(version(2)), f"{prefix}c": Entry(version(3), b"old", expires_at_ms=PAST_MS)}
        await write(store, {f"{prefix}a": live, **dead_entries})
        assert await scan_all(listing, prefix) == [KeyMetadata(f"{prefix}a", version(1), 5, "text/plain", FUTURE_MS)]

        again = Entry(version(4), b"abc", "a/b")
        await write(store, {f"{prefix}a": Entry(version(4)), **dict.fromkeys(dead_entries, again)})
        assert await scan_all(listing, prefix) == [KeyMetadata(key, version(4), 3, "a/b", None) for key in dead_entries]

    @pytest.mark.parametrize("value", VALUES, ids=lambda value: repr(value[:12]))
    async def test_lists_the_size_of_any_value(
        self, store: Store, listing: Listing, prefix: str, write: Write, value: bytes
    ) -> None:
        """A listing has the size of each value. An empty value is not a tombstone."""
        await write(store, {prefix: Entry(version(1), value)})
        assert [item.size_bytes for item in await scan_all(listing, prefix)] == [len(value)]

    async def test_lists_as_a_dictionary_would_after_any_history(
        self, store: Store, listing: Listing, prefix: str
    ) -> None:
        """Any sequence of mutations gives the same listing as the model, even with the smallest pages."""
        numbers = itertools.count()

        async def check(history: list[list[Mutation]]) -> None:
            namespace, model = f"{prefix}{next(numbers)}/", StoreModel()
            for call in history:
                mutations = [with_prefix(namespace, mutation) for mutation in call]
                await store.apply(mutations)
                model.apply(mutations)

            for limit in (1, 100):
                assert await scan_all(listing, namespace, limit) == model.listing(namespace)
            assert await scan_all(listing, namespace, 2, reverse=True) == model.listing(namespace)[::-1]

        await for_all(histories(), check, examples=50)

    @pytest.mark.parametrize("limit", [1, 7, 1000])
    async def test_lists_keys_of_every_kind_in_order(
        self, store: Store, listing: Listing, prefix: str, write: Write, limit: int
    ) -> None:
        """Keys of any characters, up to the longest, come in the byte order of UTF-8, whatever the size of a page."""
        keys = edge_case_keys(prefix, store.limits.max_key_bytes)
        await write(store, {key: Entry(version(1), b"") for key in keys})
        for reverse in (False, True):
            listed_keys = [item.key for item in await scan_all(listing, prefix, limit, reverse=reverse)]
            assert list(map(shorten, listed_keys)) == list(map(shorten, sorted(keys, key=str.encode, reverse=reverse)))

    @pytest.mark.parametrize(
        "inner",
        [
            "",
            "%",
            "_",
            "\\",
            "*",
            "?",
            "[a-z]",
            "'",
            "/",
            "//",
            " ",
            "😀",
            "\x01",
            "a",
            "\ud7ff",
            "\uffff",
            "\U0010ffff",
        ],
    )
    async def test_a_prefix_means_its_characters_and_nothing_else(
        self, store: Store, listing: Listing, prefix: str, inner: str
    ) -> None:
        """A prefix has no wildcards, and may end with the highest code point."""
        keys = edge_case_keys(prefix, 250)  # with a suffix, these keys still fit into every store
        keys += [key + suffix for key in keys if key != prefix for suffix in ("x", "\U0010ffff")]
        keys = sorted(set(keys), key=str.encode)
        await self.write_entries(store, {key: Entry(version(1), b"") for key in keys})
        for limit in (3, len(keys) + 1):
            listed_keys = [item.key for item in await scan_all(listing, prefix + inner, limit)]
            assert listed_keys == [key for key in keys if key.startswith(prefix + inner)]

    async def test_lists_a_thousand_keys_in_one_call(self, store: Store, listing: Listing, prefix: str) -> None:
        """Where nothing was deleted a call returns as many keys as it was asked for, and then that there is no more."""
        keys = [f"{prefix}{n:04}" for n in range(1000)]
        await self.write_entries(store, {key: Entry(version(1), b"value") for key in keys})
        assert [item.key for item in (await listing.scan(KeyRange().with_prefix(prefix), 1000)).items] == keys
        first = await listing.scan(KeyRange().with_prefix(prefix), 600)
        assert [item.key for item in first.items] == keys[:600]
        rest = await listing.scan(KeyRange().with_prefix(prefix).after(first.after), 600)
        assert [item.key for item in rest.items] == keys[600:]
        assert rest.after is None

    @pytest.mark.parametrize("reverse", [False, True])
    async def test_a_range_includes_its_start_but_not_its_end(
        self, store: Store, listing: Listing, prefix: str, reverse: bool
    ) -> None:
        """The bounds mean the same in both directions.

        They need not exist, and the range may be empty or have no end.
        """
        keys = [prefix + name for name in ("b", "b\x01", "d")]
        await self.write_entries(store, {key: Entry(version(1), b"") for key in keys})

        for start, end in itertools.product([*keys, *(prefix + name for name in "ace")], repeat=2):
            page = await listing.scan(KeyRange(start, end, reverse), 9)
            expected = sorted((key for key in keys if start <= key < end), reverse=reverse)
            assert [item.key for item in page.items] == expected, f"from {start} to {end}"
            assert page.after is None, f"from {start} to {end}"

        page = await listing.scan(KeyRange(keys[0], None, reverse), 1)
        first_key = page.items[0].key if page.items else page.after or ""
        assert first_key >= keys[-1] if reverse else first_key == keys[0]  # other tests may have left higher keys

    async def test_begins_after_any_text(self, store: Store, listing: Listing, prefix: str) -> None:
        """`after` need not be a key that exists, nor begin with the prefix."""
        keys = [f"{prefix}in/{name}" for name in "ace"]
        await self.write_entries(store, {key: Entry(version(1), b"") for key in (*keys, f"{prefix}im", f"{prefix}io")})

        for after, expected in (
            (f"{prefix}in/a", keys[1:]),
            (f"{prefix}in/b", keys[1:]),
            (f"{prefix}in/", keys),
            (f"{prefix}im", keys),
            (f"{prefix}in/e", []),
            (f"{prefix}io", []),
        ):
            page = await listing.scan(KeyRange().with_prefix(f"{prefix}in/").after(after), 9)
            assert [item.key for item in page.items] == expected, f"after {after}"

        assert [item.key for item in (await listing.scan(KeyRange().after(f"{prefix}im"), 3)).items] == keys

    async def test_continues_after_a_deleted_key(
        self, store: Store, listing: Listing, prefix: str, write: Write
    ) -> None:
        """A listing continues even if its last key was deleted or purged."""
        keys = [f"{prefix}{n}" for n in range(6)]
        await write(store, {key: Entry(version(1), b"") for key in keys})
        first = await listing.scan(KeyRange().with_prefix(prefix), 2)
        assert [item.key for item in first.items] == keys[:2]
        await write(store, {key: Entry(version(2)) for key in keys[:3]})
        await store.purge(version_at(PAST_MS), 1000)
        assert [item.key for item in await scan_all(listing, prefix, 2, first.after)] == keys[3:]

    async def test_skips_many_deleted_keys(self, store: Store, listing: Listing, prefix: str) -> None:
        """Each call makes progress through deleted and expired keys, and all existing keys are found."""
        keys = [f"{prefix}{n:06}" for n in range(DELETED_KEY_COUNT)]
        dead_entries = [Entry(version(1)), Entry(version(1), b"x", expires_at_ms=PAST_MS)]
        for start in range(0, DELETED_KEY_COUNT, 1000):
            batch = enumerate(keys[start : start + 1000])
            await self.write_entries(store, {key: dead_entries[n % 2] for n, key in batch})
        live = keys[-2:]
        await self.write_entries(store, {key: Entry(version(2), b"live") for key in live})

        for limit in (1, 1000):
            assert [item.key for item in await scan_all(listing, prefix, limit)] == live
        assert [item.key for item in await scan_all(listing, prefix, reverse=True)] == live[::-1]

    async def test_lists_each_stable_key_once(self, store: Store, listing: Listing, prefix: str, write: Write) -> None:
        """During writes, deletes and purges, a listing has each key that always existed, and none twice."""
        stable_keys = [f"{prefix}{n:03}" for n in range(100)]
        rng = random.Random(1)
        numbers = itertools.count(2)

        async def change() -> None:
            """Write and delete keys around the permanent ones, rewrite some of those, and sometimes purge."""
            number = next(numbers)
            transient_keys = [f"{key}{rng.choice(' /x')}" for key in rng.sample(stable_keys, 20)]
            entries = {key: Entry(version(number), rng.choice((b"x", None))) for key in transient_keys}
            entries |= {key: Entry(version(number), b"%d" % number) for key in rng.sample(stable_keys, 5)}
            await write(store, entries)
            if number % 5 == 0:
                await store.purge(version_at(PAST_MS), 1000)

        await write(store, {key: Entry(version(1), b"") for key in stable_keys})
        for limit in (1, 7, 10, 20, 50):
            seen = [item.key for item in await scan_all(listing, prefix, limit, during_scan=change)]
            assert sorted(set(seen)) == seen
            assert set(stable_keys) <= set(seen)

    async def test_lists_what_was_written_before_it(
        self, store: Store, listing: Listing, prefix: str, write: Write
    ) -> None:
        """A write is visible to listings as soon as it returns, even under concurrency."""

        async def use(key: str) -> None:
            for n in range(1, 6):
                await write(store, {key: Entry(version(n), b"%d" % n)})
                assert [item.version for item in (await listing.scan(KeyRange().with_prefix(key), 1)).items] == [
                    version(n)
                ]

        await asyncio.gather(*(use(f"{prefix}{n:03}") for n in range(50)))

    async def test_lists_an_entry_until_it_expires(
        self, store: Store, listing: Listing, prefix: str, write: Write
    ) -> None:
        """An expired key disappears from listings without being accessed."""
        soon_ms = now_ms() + SOON_MS
        await write(store, {prefix: Entry(version(1), b"value", expires_at_ms=soon_ms)})

        async def has_expired() -> bool:
            return await scan_all(listing, prefix) == []

        await eventually(has_expired, timeout_s=self.timeout_s + SOON_MS / 1000, what="the expiry of an entry")


async def _noop() -> None:
    """Do nothing."""


async def scan_all(
    listing: Listing,
    prefix: str,
    limit: int = 100,
    after: str | None = None,
    *,
    reverse: bool = False,
    during_scan: Callable[[], Awaitable[None]] = _noop,
) -> list[KeyMetadata]:
    """List to the end, in pages of up to `limit`; `during_scan` happens during each.

    Each page must keep the contract.
    """
    key_range = KeyRange(reverse=reverse).with_prefix(prefix)
    items: list[KeyMetadata] = []
    while True:
        page, _ = await asyncio.gather(listing.scan(key_range.after(after), limit), during_scan())
        assert len(page.items) <= limit

        keys = [item.key for item in page.items]
        scanned_keys = keys if page.after is None or page.after in keys[-1:] else [*keys, page.after]
        assert all(key.startswith(prefix) for key in scanned_keys)
        in_order = scanned_keys if after is None else [after, *scanned_keys]
        assert in_order == sorted(set(in_order), key=str.encode, reverse=reverse), "the listing makes no progress"

        items += page.items
        if page.after is None:
            return items
        assert page.after != after, "the listing makes no progress"
        after = page.after
