"""The suite for caches."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import ClassVar, Final

import msgspec
import pytest

from kvcore.backends.cache import Cache, CachePage, CacheStats, InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import BackendFactory, require
from kvcore.backends.key_range import KeyRange
from kvcore.backends.slots import Lease, Reservation, Slot
from kvcore.backends.store import MAX_READ_BYTES
from kvcore.model import ZERO, Entry, successor
from kvcore.testing.backend import BackendConformance, OpenRelayed
from kvcore.testing.cache_model import LONG_MS, Request, histories, perform, transition, with_prefix
from kvcore.testing.relay import FaultyRelay
from kvcore.testing.requirements import needs, skip_without
from kvcore.testing.samples import MEDIA_TYPES, VALUES, edge_case_keys, shorten, version
from kvcore.testing.waiting import cancel_midway, eventually, for_all, read_all

SHORT_MS: Final = 60

Nodes = tuple[Cache, Cache]
FailOver = Callable[[Cache], Awaitable[object]]

SLOTS: Final[dict[str, Slot]] = {
    "absent": None,
    "own-lease": Lease("mine"),
    "lease-of-another": Lease("theirs"),
    "older-entry": Entry(version(3), b"older"),
    "older-tombstone": Entry(version(3)),
    "never-written": Entry(ZERO),
    "same-version": Entry(version(5), b"five"),
    "older-conditional": Entry(successor(version(3), version(9)), b"older"),
    "newer-conditional": Entry(successor(version(5), version(6)), b"newer"),
    "newer-entry": Entry(version(7), b"newer"),
}

FIVE: Final = Entry(version(5), b"five")
SIX: Final = Entry(version(6), b"six")
REQUESTS: Final[dict[str, Request]] = {
    "reserve-as-writer": ReserveRequest("", "mine", False, LONG_MS),
    "reserve-as-reader": ReserveRequest("", "mine", True, LONG_MS),
    "install": InstallRequest("", FIVE, "mine", LONG_MS),
    "install-a-tombstone": InstallRequest("", Entry(version(5)), "mine", LONG_MS),
    "install-never-written": InstallRequest("", Entry(ZERO), "mine", LONG_MS),
    "refresh-with-the-entry": RefreshRequest("", version(5), FIVE, LONG_MS),
    "refresh-without-an-entry": RefreshRequest("", version(5), None, LONG_MS),
    "refresh-own-lease": RefreshRequest("", version(5), FIVE, LONG_MS, "mine"),
    "refresh-own-lease-without-an-entry": RefreshRequest("", version(5), None, LONG_MS, "mine"),
}

PIN_REQUESTS: Final[dict[str, tuple[Request, Entry | None, bool]]] = {
    "reserve": (REQUESTS["reserve-as-writer"], FIVE, True),
    "release-a-lease": (RefreshRequest("", ZERO, None, LONG_MS, "seed"), FIVE, True),
    "store-an-older-write": (RefreshRequest("", version(4), Entry(version(4), b"four"), LONG_MS), FIVE, True),
    "invalidate-an-older-write": (RefreshRequest("", version(4), None, LONG_MS), FIVE, True),
    "accept-a-newer-write": (InstallRequest("", SIX, "", LONG_MS, accepted=True), SIX, True),
    "store-it": (REQUESTS["refresh-with-the-entry"], FIVE, False),
    "invalidate-it": (REQUESTS["refresh-without-an-entry"], None, False),
    "store-a-newer-write": (RefreshRequest("", SIX.version, SIX, LONG_MS), SIX, False),
    "invalidate-a-newer-write": (RefreshRequest("", SIX.version, None, LONG_MS), None, False),
    "fill-with-a-newer-write": (InstallRequest("", SIX, "", LONG_MS), SIX, False),
}
"""Requests for a slot that has pinned `FIVE`, each with the entry that it leaves, and whether that is pinned."""


class CacheConformance(BackendConformance):
    """Tests for every cache. It must have room for a few MB, and evict nothing during a test."""

    factory: ClassVar[BackendFactory[Cache]]

    @pytest.fixture
    async def cache(self, settings: msgspec.Struct) -> AsyncIterator[Cache]:
        """Yield the open cache."""
        async with self._open(settings) as cache:
            yield cache

    # --- round trips ---

    @pytest.mark.parametrize("value", VALUES, ids=lambda value: repr(value[:12]))
    async def test_returns_any_bytes_unchanged(self, cache: Cache, prefix: str, value: bytes) -> None:
        """A value is bytes; an empty one is a value, and no tombstone."""
        await _fill(cache, {prefix: Entry(version(1), value)})
        assert list(await cache.read([prefix])) == [Entry(version(1), value)]

    async def test_keeps_keys_of_every_kind_apart(self, cache: Cache, prefix: str) -> None:
        """Keys are equal only if all their characters are, whatever these mean to the server, up to the longest key."""
        entries = {key: Entry(version(n + 1), b"%d" % n) for n, key in enumerate(edge_case_keys(prefix))}
        await _fill(cache, entries)
        actual = dict(zip(entries, await read_all(cache.read, list(entries)), strict=True))
        mismatches = {shorten(key): entry for key, entry in actual.items() if entry != entries[key]}
        assert mismatches == {}

    @pytest.mark.parametrize("method", ["install", "refresh"])
    async def test_returns_a_large_value_whole_or_not_at_all(self, cache: Cache, prefix: str, method: str) -> None:
        """An entry that is too large may be left out. It is never cut, and nothing older stays in its place."""
        large = Entry(version(6), bytes(range(256)) * 8192)
        await _fill(cache, {prefix: FIVE})
        (result,) = await perform(cache, [_replacement(method, prefix, large)])
        allowed = [large if result else None] if method == "install" else [large, None]
        assert (await cache.read([prefix]))[0] in allowed

    @needs(Capability.SHARED)
    async def test_a_read_of_large_values_keeps_max_read_bytes(self, cache: Cache, prefix: str) -> None:
        """The values of a shared cache are not in the node's memory, so one `read` returns only the first of them."""
        entry, keys = Entry(version(1), bytes(MAX_READ_BYTES // 8)), [f"{prefix}{n}" for n in range(64)]
        for key in keys:
            await _fill(cache, {key: entry})
        entries = list(await cache.read(keys))
        await cache.clear()

        if len(entries) == len(keys) and entries.count(None) > len(keys) // 4:
            skip_without("room for 32 MiB in the cache", "the limit MAX_READ_BYTES")
        assert 0 < len(entries) < len(keys), "`read` has returned 6 times MAX_READ_BYTES at once"

    @pytest.mark.parametrize("media_type", MEDIA_TYPES, ids=lambda media_type: media_type[:20])
    async def test_returns_the_media_type(self, cache: Cache, prefix: str, media_type: str) -> None:
        """The media type comes back with the value."""
        entry = Entry(version(1), b"value", media_type)
        await _fill(cache, {prefix: entry})
        assert list(await cache.read([prefix])) == [entry]

    @pytest.mark.parametrize("expires_at_ms", [0, 1, 1_000_000_000_000, 2**48 - 1])
    async def test_returns_the_expiry_and_expired_entries_too(
        self, cache: Cache, prefix: str, expires_at_ms: int
    ) -> None:
        """A cache returns expired values too: the reader checks the expiry."""
        entry = Entry(version(1), b"value", expires_at_ms=expires_at_ms)
        await _fill(cache, {prefix: entry})
        assert list(await cache.read([prefix])) == [entry]

    async def test_a_newer_entry_brings_its_own_expiry(self, cache: Cache, prefix: str) -> None:
        """A refresh or an install replaces or removes the previous expiry."""
        entries = [
            Entry(version(number), b"value", expires_at_ms=expires_at_ms)
            for number, expires_at_ms in enumerate((None, 2_000_000_000_000, None, 1_999_999_999_999, None), start=1)
        ]
        await _fill(cache, {prefix: entries[0]})
        for number, entry in enumerate(entries[1:]):
            if number < 2:
                await cache.refresh([RefreshRequest(prefix, entry.version, entry, LONG_MS)])
            else:
                await cache.install([InstallRequest(prefix, entry, "", LONG_MS)])
            assert list(await cache.read([prefix])) == [entry]

    async def test_compares_versions_in_all_their_digits(self, cache: Cache, prefix: str) -> None:
        """Versions that differ in the last of 96 bits are told apart."""
        low, high = version(2**96 - 2), version(2**96 - 1)
        await _fill(cache, {prefix: Entry(high, b"high")})
        await cache.install([InstallRequest(prefix, Entry(low, b"low"), "", LONG_MS)])
        await cache.refresh([RefreshRequest(prefix, low, Entry(low, b"low"), LONG_MS)])
        assert list(await cache.read([prefix])) == [Entry(high, b"high")]

    async def test_compares_conditional_versions_in_all_their_digits(self, cache: Cache, prefix: str) -> None:
        """Versions that differ in the last of 48 digits are told apart, and returned whole."""
        low, middle, high = (Entry(successor(version(1), version(n)), b"value") for n in (2, 3, 4))
        await _fill(cache, {prefix: low})
        await cache.install([InstallRequest(prefix, middle, "", LONG_MS), InstallRequest(prefix, low, "", LONG_MS)])
        assert await perform(cache, [ReserveRequest(prefix, "mine", False, LONG_MS)]) == [
            Reservation(False, middle.version)
        ]
        refreshes = [RefreshRequest(prefix, entry.version, None, LONG_MS) for entry in (low, middle, high)]
        assert list(await cache.refresh(refreshes)) == [False, False, True]

    async def test_compares_lease_ids_in_all_their_characters(self, cache: Cache, prefix: str) -> None:
        """The ids of one node's leases differ only at their ends."""
        own = "w0123456789abcdef012"
        await cache.reserve([ReserveRequest(prefix, own, False, LONG_MS)])
        installs = [InstallRequest(prefix, FIVE, lease_id, LONG_MS) for lease_id in (own[:-1], own + "0", own)]
        assert [(await cache.install([install]))[0] for install in installs] == [False, False, True]

    # --- the shape of calls ---

    async def test_accepts_empty_calls(self, cache: Cache) -> None:
        """An empty call returns an empty result."""
        assert list(await cache.read([])) == []
        assert list(await cache.reserve([])) == []
        assert list(await cache.install([])) == []
        assert list(await cache.refresh([])) == []

    async def test_returns_results_in_request_order(self, cache: Cache, prefix: str) -> None:
        """Results are in the order of the request, including misses and repeated keys."""
        entries = {f"{prefix}{n}": Entry(version(n + 1), b"%d" % n) for n in range(0, 1000, 2)}
        await _fill(cache, entries)
        keys = [f"{prefix}{n}" for n in (*range(999, -1, -1), 4, 4, 5)]
        assert await read_all(cache.read, keys) == [entries.get(key) for key in keys]

    async def test_handles_a_repeated_key_in_order(self, cache: Cache, prefix: str) -> None:
        """Within one call too the first to ask for a lease gets it, and the newest entry stays."""
        key = f"{prefix}key"
        requests = [ReserveRequest(key, "first", True, LONG_MS), ReserveRequest(key, "second", True, LONG_MS)]
        assert [result.granted for result in await cache.reserve(requests)] == [True, False]
        newer, older = Entry(version(2), b"two"), Entry(version(1), b"one")
        await cache.install(
            [InstallRequest(key, newer, "first", LONG_MS), InstallRequest(key, older, "first", LONG_MS)]
        )
        assert list(await cache.read([key, key])) == [newer, newer]

    # --- the transitions ---

    @pytest.mark.parametrize("request_name", REQUESTS)
    @pytest.mark.parametrize("slot_name", SLOTS)
    async def test_slot_transitions_match_the_model(
        self, cache: Cache, prefix: str, slot_name: str, request_name: str
    ) -> None:
        """Every operation finds and leaves every kind of slot as `kvcore.backends.slots` has it."""
        before, request = SLOTS[slot_name], with_prefix(prefix, REQUESTS[request_name])
        await _set_slot(cache, prefix, before)
        after, result = transition(before, request)
        assert list(await perform(cache, [request])) == [result]
        assert await _inspect_slot(cache, prefix) == after

    async def test_agrees_with_the_pure_functions_on_any_history(self, cache: Cache, prefix: str) -> None:
        """Any sequence of operations gives the same results and slots as the model."""
        counter = itertools.count()

        async def check(history: list[list[Request]]) -> None:
            namespace = f"{prefix}{next(counter)}/"
            model: dict[str, Slot] = {f"{namespace}{key}": None for key in "abc"}
            for call in history:
                requests = [with_prefix(namespace, request) for request in call]
                results = []
                for request in requests:
                    model[request.key], result = transition(model[request.key], request)
                    results.append(result)

                assert list(await perform(cache, requests)) == results
                assert list(await cache.read(list(model))) == [
                    slot if isinstance(slot, Entry) else None for slot in model.values()
                ]

        await for_all(histories(), check, examples=100)

    # --- the checkpoint ---

    async def test_replaces_only_the_expected_checkpoint(self, nodes: Nodes, prefix: str) -> None:
        """Exactly one of many concurrent callers replaces a checkpoint. An empty string matches no saved one."""
        cache = nodes[0]
        previous = await cache.checkpoint()
        candidates = [f"{prefix}{n}".ljust(1023, ".") for n in range(20)]
        saved = await asyncio.gather(*(nodes[n % 2].save_checkpoint(previous, candidates[n]) for n in range(20)))
        assert saved.count(True) == 1
        winner = candidates[saved.index(True)]
        assert not await cache.save_checkpoint("", prefix)
        assert not await cache.save_checkpoint(winner[:-1] + "!", prefix)
        assert await cache.checkpoint() == winner
        assert await cache.save_checkpoint(winner, winner)

    async def test_clear_keeps_the_checkpoint(self, cache: Cache, prefix: str) -> None:
        """The checkpoint is not a slot: it is neither cleared nor listed."""
        assert await cache.save_checkpoint(await cache.checkpoint(), prefix)
        await cache.clear()
        assert await cache.checkpoint() == prefix
        assert Capability.PINNING not in cache.capabilities or await _list_pinned(cache, prefix) == {}

    async def test_clear_brings_back_no_replaced_checkpoint(self, nodes: Nodes, prefix: str) -> None:
        """A `clear` that empties the server and then writes the checkpoint back would undo another node's save."""
        cache, other = nodes
        for number in range(20):
            old, new = f"{prefix}old {number}", f"{prefix}new {number}"
            assert await other.save_checkpoint(await other.checkpoint(), old)
            _, is_saved = await asyncio.gather(cache.clear(), other.save_checkpoint(old, new))
            assert not is_saved or await cache.checkpoint() != old

    async def test_shares_the_checkpoint_if_declared(self, settings: msgspec.Struct, prefix: str) -> None:
        """Nodes have the same checkpoint exactly if they have the same slots."""
        async with self.open_twice(settings) as (first, second):
            assert await first.save_checkpoint(await first.checkpoint(), prefix)
            if second is not None:
                assert await second.checkpoint() == (prefix if Capability.SHARED in self.factory.capabilities else "")

    # --- TTLs ---

    async def test_forgets_an_entry_after_its_ttl(self, cache: Cache, prefix: str) -> None:
        """An entry is gone after its TTL, and a later install has no effect."""
        await _fill(cache, {prefix: Entry(version(1), b"value")}, ttl_ms=SHORT_MS)
        await self._wait_until_absent(cache, prefix)
        await cache.install([InstallRequest(prefix, Entry(version(2), b"late"), "seed", LONG_MS)])
        assert list(await cache.read([prefix])) == [None]

    async def test_forgets_a_lease_after_its_ttl(self, cache: Cache, prefix: str) -> None:
        """After an unused lease expires, the next reader gets a new one."""
        await cache.reserve([ReserveRequest(prefix, "lost", False, SHORT_MS)])

        async def granted() -> bool:
            return (await cache.reserve([ReserveRequest(prefix, "next", True, LONG_MS)]))[0].granted

        await eventually(granted, timeout_s=self.timeout_s, what="the end of a lease")
        await cache.install([InstallRequest(prefix, Entry(version(1), b"late"), "lost", LONG_MS)])
        assert list(await cache.read([prefix])) == [None]

    @pytest.mark.parametrize("request_name", ["reserve-as-writer", "install", "refresh-without-an-entry"])
    async def test_a_ttl_is_not_prolonged_where_nothing_changes(
        self, cache: Cache, prefix: str, request_name: str
    ) -> None:
        """An operation that leaves a slot as it was leaves its TTL too, though a longer one came with it."""
        await _fill(cache, {prefix: FIVE}, ttl_ms=SHORT_MS)
        await perform(cache, [with_prefix(prefix, REQUESTS[request_name])])
        await self._wait_until_absent(cache, prefix)

    @pytest.mark.parametrize("request_name", ["reserve-as-writer", "install", "refresh-without-an-entry"])
    async def test_a_ttl_is_not_cut_where_nothing_changes(self, cache: Cache, prefix: str, request_name: str) -> None:
        """An operation that leaves a slot as it was leaves its TTL too, though a shorter one came with it."""
        await _fill(cache, {prefix: FIVE})
        short = msgspec.structs.replace(with_prefix(prefix, REQUESTS[request_name]), ttl_ms=1)
        await perform(cache, [short])
        await self._wait_for_short_ttl(cache, prefix)
        assert list(await cache.read([prefix])) == [FIVE]

    async def test_a_readers_own_lease_keeps_its_ttl(self, cache: Cache, prefix: str) -> None:
        """A reader who asks again for a lease that it has does not change how long it lives."""
        await cache.reserve([ReserveRequest(prefix, "mine", True, LONG_MS)])
        await cache.reserve([ReserveRequest(prefix, "mine", True, 1)])
        await self._wait_for_short_ttl(cache, prefix)
        assert await _inspect_slot(cache, prefix) == Lease("mine")

    async def test_a_refresh_of_the_same_version_sets_its_ttl(self, cache: Cache, prefix: str) -> None:
        """Once an accepted entry is stored, it gets the TTL of a stored entry."""
        await _fill(cache, {prefix: FIVE})
        await cache.refresh([RefreshRequest(prefix, FIVE.version, FIVE, SHORT_MS)])
        await self._wait_until_absent(cache, prefix)

    @pytest.mark.parametrize("method", ["install", "refresh"])
    @pytest.mark.parametrize("before", [FIVE, Lease("seed")], ids=["entry", "lease"])
    async def test_a_new_entry_sets_its_ttl(self, cache: Cache, prefix: str, method: str, before: Slot) -> None:
        """A new entry has its own TTL, shorter or longer than the TTL of what it replaces."""
        short, long = f"{prefix}short", f"{prefix}long"
        await _set_slot(cache, short, before)
        await perform(cache, [_replacement(method, short, SIX, SHORT_MS)])

        await _set_slot(cache, long, before, 2 * SHORT_MS)
        await perform(cache, [_replacement(method, long, SIX)])
        # On a machine that stood still, the first slot may have ended before it was replaced. Then there is no entry.
        entries = list(await cache.read([long]))

        await self._wait_until_absent(cache, short)
        await self._wait_for_short_ttl(cache, prefix)
        await self._wait_for_short_ttl(cache, prefix)
        assert list(await cache.read([long])) == entries

    async def test_takes_a_ttl_of_months(self, cache: Cache, prefix: str) -> None:
        """It needs more than 32 bits. Memcached takes a TTL of more than 30 days for a point in time."""
        await _fill(cache, {prefix: FIVE}, ttl_ms=90 * 86_400_000)
        assert list(await cache.read([prefix])) == [FIVE]

    # --- accepted writes ---

    @needs(Capability.PINNING)
    async def test_the_floor_stops_older_accepted_entries(self, nodes: Nodes, prefix: str) -> None:
        """Newer ones and fills from the store pass, and a lower floor changes nothing. All nodes have one floor."""
        cache, other = nodes
        cases = {f"{prefix}older": (4, True), f"{prefix}newer": (6, True), f"{prefix}fill": (4, False)}
        await cache.reserve([ReserveRequest(key, "mine", False, LONG_MS) for key in cases])
        for number in (5, 3):
            await require(other, Capability.PINNING).raise_cache_floor(version(number))

        installs = [
            InstallRequest(key, Entry(version(number), b""), "mine", LONG_MS, accepted)
            for key, (number, accepted) in cases.items()
        ]
        assert list(await cache.install(installs)) == [False, True, True]
        assert [entry is not None for entry in await cache.read(list(cases))] == [False, True, True]

    # --- pins ---

    @needs(Capability.PINNING)
    async def test_neither_its_ttl_nor_clear_removes_a_pinned_entry(self, nodes: Nodes, prefix: str) -> None:
        """Until the store has an accepted write, only the cache can show it. Other slots are not pinned."""
        cache, other = nodes
        for name, slot in SLOTS.items():
            await _set_slot(cache, prefix + name, slot)
        pinned = {f"{prefix}delete": Entry(version(6)), f"{prefix}put": FIVE}
        await _fill(cache, pinned, ttl_ms=SHORT_MS, accepted=True)
        assert await _list_pinned(other, prefix) == pinned
        reservations = await other.reserve([ReserveRequest(key, "theirs", False, LONG_MS) for key in pinned])
        assert not any(reservation.is_unpinned for reservation in reservations)

        await self._wait_for_short_ttl(cache, prefix)
        await other.clear()
        assert await _list_pinned(other, prefix) == pinned
        assert list(await cache.read([*pinned, f"{prefix}newer-entry"])) == [*pinned.values(), None]

    @needs(Capability.PINNING)
    @pytest.mark.parametrize("request_name", PIN_REQUESTS)
    async def test_a_pin_ends_exactly_when_the_store_has_its_version(
        self, cache: Cache, prefix: str, request_name: str
    ) -> None:
        """An entry that is no longer pinned has the TTL of its request. None of this opens a gap."""
        request, entry, is_pinned = PIN_REQUESTS[request_name]
        await _close_gap(cache, prefix)
        await _fill(cache, {prefix: FIVE}, accepted=True)
        await perform(cache, [msgspec.structs.replace(request, key=prefix)])

        assert list(await cache.read([prefix])) == [entry]
        assert await _list_pinned(cache, prefix) == ({prefix: entry} if is_pinned else {})
        assert await _read_gap(cache, prefix) == ""
        await cache.clear()
        assert list(await cache.read([prefix])) == [entry if is_pinned else None]

    @needs(Capability.PINNING)
    async def test_lists_pinned_entries_in_the_order_of_their_keys(self, cache: Cache, prefix: str) -> None:
        """Keys sort by their UTF-8, in both directions. A range includes its start, and not its end."""
        keys = sorted(edge_case_keys(prefix))
        await _fill(cache, dict.fromkeys(reversed(keys), FIVE), accepted=True)
        for start, end in itertools.product(keys[::3], repeat=2):
            expected = [key for key in keys if start <= key < end]
            assert list(await _list_pinned(cache, KeyRange(start, end))) == expected
            assert list(await _list_pinned(cache, KeyRange(start, end, reverse=True))) == expected[::-1]

    @needs(Capability.PINNING)
    @pytest.mark.parametrize(("count", "value_bytes"), [(3000, 1), (40, 64 << 10)])
    async def test_lists_a_long_backlog_in_pages(self, cache: Cache, prefix: str, count: int, value_bytes: int) -> None:
        """One call does bounded work. Of several ranges, each gets its own page."""
        entries = {f"{prefix}{n:04}": Entry(version(n + 1), bytes(value_bytes)) for n in range(count)}
        await _fill(cache, entries, accepted=True)
        pinning = require(cache, Capability.PINNING)
        (page,) = await pinning.pinned([KeyRange().with_prefix(prefix)])
        single = [KeyRange.only(key) for key in (f"{prefix}0002", f"{prefix}none", f"{prefix}0001")]
        singles = await read_all(pinning.pinned, single)
        listed = await _list_pinned(cache, prefix)
        await cache.refresh([RefreshRequest(key, entry.version, None, 1) for key, entry in entries.items()])

        assert page.more
        assert 0 < len(page.entries) < count
        assert [list(each.entries) for each in singles] == [[f"{prefix}0002"], [], [f"{prefix}0001"]]
        assert listed == entries

    @needs(Capability.PINNING)
    async def test_closes_only_the_gap_that_is_open(self, nodes: Nodes, prefix: str) -> None:
        """All nodes see the same gap, and `clear` opens none. Test yourself that a loss of data opens a gap."""
        cache, other = nodes
        gap = await _read_gap(cache, prefix)
        await require(other, Capability.PINNING).close_gap(f"not {gap}")
        assert await _read_gap(other, prefix) == gap

        await _close_gap(other, prefix)
        await cache.clear()
        assert await _read_gap(cache, prefix) == ""

    # --- inherited pins ---

    @pytest.fixture
    def fail_over(self) -> FailOver:
        """Return an async function that makes a cache fail over, and returns when that cache works again."""
        skip_without("the fixture `fail_over`", "inherited pins")

    @needs(Capability.PINNING, Capability.INHERITANCE)
    async def test_only_inherited_returns_the_pins_from_before_failovers(
        self, cache: Cache, prefix: str, fail_over: FailOver
    ) -> None:
        """They outlast `clear` and a second failover. Test yourself that no loss is taken for complete."""
        first, both, second = keys = [f"{prefix}{n}" for n in range(3)]
        await _fill(cache, {first: Entry(version(4)), both: FIVE}, accepted=True)
        await _fill(cache, {f"{prefix}stored": FIVE})
        await fail_over(cache)
        await cache.clear()
        await _fill(cache, {both: SIX, second: SIX}, accepted=True)
        await fail_over(cache)
        await cache.clear()

        assert await _list_inherited(cache, prefix) == {first: Entry(version(4)), both: SIX, second: SIX}
        assert await _read_gap(cache, prefix), "a failover has opened no gap"
        assert await _list_pinned(cache, prefix) == {}
        assert list(await cache.read(keys)) == [None] * 3

    @needs(Capability.PINNING, Capability.INHERITANCE)
    async def test_an_inherited_pin_ends_when_the_store_has_its_version(
        self, cache: Cache, prefix: str, fail_over: FailOver
    ) -> None:
        """A long inheritance comes in pages. Closing the gap ends the remaining pins."""
        entries = {f"{prefix}{n:04}": FIVE for n in range(3000)}
        await _fill(cache, entries, accepted=True)
        await fail_over(cache)
        inheritance = require(cache, Capability.INHERITANCE)
        (page,) = await inheritance.inherited([KeyRange().with_prefix(prefix)])
        assert page.more

        older, same, newer = keys = list(entries)[:3]
        await cache.refresh([RefreshRequest(key, version(n), None, 1) for n, key in enumerate(keys, 4)])
        singles = await read_all(inheritance.inherited, [KeyRange.only(key) for key in keys])
        assert [list(each.entries) for each in singles] == [[older], [], []], "a refresh has ended the wrong pins"
        assert (await _list_inherited(cache, prefix)).keys() == entries.keys() - {same, newer}

        await _close_gap(cache, prefix)
        assert await _list_inherited(cache, prefix) == {}

    @needs(Capability.PINNING, Capability.INHERITANCE)
    async def test_a_failover_does_not_make_up_for_an_open_gap(
        self, cache: Cache, prefix: str, fail_over: FailOver
    ) -> None:
        """A new cache has a gap, because it lacks the earlier writes. So what it hands over is incomplete too."""
        inherited = partial(require(cache, Capability.INHERITANCE).inherited, [KeyRange().with_prefix(prefix)])
        if not (await inherited())[0].gap:
            skip_without("a new cache for each test", "an incomplete inheritance")

        await fail_over(cache)
        assert (await inherited())[0].gap, "the inheritance is taken for complete"

    # --- concurrency ---

    async def test_grants_a_lease_to_one_of_many_readers(self, nodes: Nodes, prefix: str) -> None:
        """Of any number of readers who ask at once exactly one gets the lease."""
        for round_ in range(5):
            key = f"{prefix}{round_}"
            requests = (nodes[n % 2].reserve([ReserveRequest(key, f"lease {n}", True, LONG_MS)]) for n in range(100))
            granted = [result.granted for (result,) in await asyncio.gather(*requests)]
            assert granted.count(True) == 1

    @pytest.mark.parametrize("method", ["install", "refresh"])
    async def test_the_newest_of_many_writers_stays(self, nodes: Nodes, prefix: str, method: str) -> None:
        """Of entries that are written at once, in any order, the one with the highest version stays."""
        await _fill(nodes[0], {prefix: Entry(version(1), b"first")})
        entries = [Entry(version((7 * n) % 101 + 2), b"%d" % n) for n in range(101)]
        await asyncio.gather(*(perform(nodes[n % 2], [_replacement(method, prefix, entries[n])]) for n in range(101)))
        assert list(await nodes[0].read([prefix])) == [max(entries, key=lambda entry: entry.version)]

    async def test_a_fill_that_meets_a_refresh_leaves_no_stale_entry(self, nodes: Nodes, prefix: str) -> None:
        """The refresh drops either the lease or the entry. A fill checks its lease and writes in one atomic step."""
        for step in range(40):
            key = f"{prefix}{step}"
            await _set_slot(nodes[0], key, Lease("seed"))
            calls = [
                nodes[0].install([InstallRequest(key, FIVE, "seed", LONG_MS)]),
                nodes[1].refresh([RefreshRequest(key, SIX.version, None, LONG_MS)]),
            ]
            await asyncio.gather(*(reversed(calls) if step % 2 else calls))
            assert list(await nodes[0].read([key])) == [None]

    async def test_overlapping_calls_get_their_own_results(self, cache: Cache, prefix: str) -> None:
        """Concurrent callers each get their own result."""
        await asyncio.gather(*(_exercise(cache, f"{prefix}{n}", n) for n in range(200)))

    async def test_stays_usable_when_calls_are_cancelled(self, cache: Cache, prefix: str) -> None:
        """Calls after a cancelled call get their own results."""
        for round_ in range(5):
            await cancel_midway(
                (_exercise(cache, f"{prefix}cancelled {round_} {n}", n) for n in range(50)), timeout_s=self.timeout_s
            )
            await asyncio.gather(*(_exercise(cache, f"{prefix}{round_} {n}", n) for n in range(50)))

    # --- other methods ---

    async def test_clear_forgets_entries_and_leases(self, nodes: Nodes, prefix: str) -> None:
        """Clearing removes all slots and invalidates their leases, for all nodes."""
        cache, other = nodes
        await _fill(cache, {f"{prefix}entry": FIVE})
        await cache.reserve([ReserveRequest(f"{prefix}lease", "mine", False, LONG_MS)])
        await other.clear()
        await cache.install([InstallRequest(f"{prefix}{name}", FIVE, "mine", LONG_MS) for name in ("entry", "lease")])
        assert list(await cache.read([f"{prefix}entry", f"{prefix}lease"])) == [None, None]

    async def test_counts_keys_hits_and_misses(self, cache: Cache, prefix: str) -> None:
        """The statistics reflect the operations."""
        before = await cache.stats()
        await _fill(cache, {f"{prefix}{n}": FIVE for n in range(5)})
        await cache.read([f"{prefix}{n}" for n in range(9)])
        await cache.count_reads(5, 4)
        after = await cache.stats()
        assert isinstance(after, CacheStats)
        assert after.keys_count >= 5
        assert after.memory_used_bytes > 0
        assert after.hits - before.hits >= 5
        assert after.misses - before.misses >= 4
        assert after.evictions >= before.evictions

    # --- capabilities ---

    async def test_an_in_process_cache_never_waits(self, cache: Cache, prefix: str) -> None:
        """Its calls have no deadline, so they must return before the event loop runs anything else."""
        if not cache.in_process:
            skip_without("`in_process`", "calls without a deadline")

        await _fill(cache, {f"{prefix}entry": FIVE})
        turns: list[None] = []
        asyncio.get_running_loop().call_soon(turns.append, None)
        await cache.read([f"{prefix}entry", f"{prefix}missing"])
        assert not turns, "`in_process` is set, yet `read` has waited"
        await cache.reserve([ReserveRequest(f"{prefix}missing", "lease", False, LONG_MS)])
        await cache.install([InstallRequest(f"{prefix}missing", FIVE, "lease", LONG_MS)])
        await cache.refresh([RefreshRequest(f"{prefix}missing", FIVE.version, FIVE, LONG_MS, "lease")])
        assert not turns, "`in_process` is set, yet `reserve`, `install` or `refresh` has waited"

    async def test_calls_raise_unavailable_while_the_server_is_down(self, unreachable: Cache) -> None:
        """No exception of the driver escapes, and no failure is hidden: a lost refresh would leave a stale entry."""
        await self.assert_unavailable(
            unreachable.read(["a"]),
            *(perform(unreachable, [with_prefix("a", request)]) for request in REQUESTS.values()),
            unreachable.clear(),
            unreachable.checkpoint(),
            unreachable.save_checkpoint("", "a"),
        )

    async def test_survives_reopening_if_declared(self, settings: msgspec.Struct, prefix: str) -> None:
        """A durable cache has its entries after reopening; an in-process one has lost them."""
        async with self._open(settings) as cache:
            await _fill(cache, {prefix: FIVE})
        async with self._open(settings) as cache:
            (actual,) = await cache.read([prefix])
        if Capability.DURABLE in self.factory.capabilities:
            assert actual == FIVE
        elif Capability.SHARED not in self.factory.capabilities:
            assert actual is None
        else:
            assert actual in (FIVE, None)

    async def test_shares_slots_between_nodes_if_declared(self, settings: msgspec.Struct, prefix: str) -> None:
        """Nodes that share a cache see and respect each other's slots; those that do not share see none of them."""
        async with self.open_twice(settings) as (first, second):
            await _fill(first, {f"{prefix}entry": FIVE})
            await first.reserve([ReserveRequest(f"{prefix}lease", "theirs", True, LONG_MS)])
            if Capability.SHARED in self.factory.capabilities:
                assert list(await second.read([f"{prefix}entry"])) == [FIVE]
                assert await _inspect_slot(second, f"{prefix}lease") == Lease("theirs")
                await first.refresh([RefreshRequest(f"{prefix}entry", SIX.version, SIX, LONG_MS)])
                assert list(await second.read([f"{prefix}entry"])) == [SIX], "a node keeps its own copy of an entry"
            elif second is not None:
                assert list(await second.read([f"{prefix}entry"])) == [None]
                assert await _inspect_slot(second, f"{prefix}lease") is None

    # --- lost connections ---

    async def test_works_again_after_its_connections_were_cut(self, open_relayed: OpenRelayed, prefix: str) -> None:
        """Dead connections are replaced."""
        await self.assert_recovers(open_relayed, lambda cache, key: _fill(cache, {prefix + key: FIVE}))

    @needs(Capability.SHARED)
    async def test_a_call_that_is_cut_off_leaves_nothing_stale(
        self, open_relayed: OpenRelayed, cache: Cache, prefix: str
    ) -> None:
        """A read returns no part of a value. A refresh either raises, or has replaced the older entry."""

        async def read_and_refresh(relayed: Cache, key: str) -> None:
            assert (await relayed.read([key]))[0] in (old, None)
            await relayed.refresh([RefreshRequest(key, SIX.version, SIX, LONG_MS)])

        async def check(relayed: Cache, relay: FaultyRelay) -> None:
            key = f"{prefix}{relay.step}"
            await _fill(cache, {key: old})
            outcome = await relay.cut_during(read_and_refresh(relayed, key))
            allowed = {"applied": [SIX], "not-applied": [old], "unknown": [old, SIX]}[outcome]
            assert (await cache.read([key]))[0] in (*allowed, None), f"the outcome was {outcome!r}"

        old = Entry(version(5), b"old " * 250)
        await self.at_each_step(open_relayed, check)

    @needs(Capability.SHARED)
    @pytest.mark.parametrize("method", ["install", "refresh"])
    @pytest.mark.parametrize("before", [FIVE, Lease("seed")], ids=["entry", "lease"])
    async def test_a_frozen_call_neither_blocks_nor_undoes_a_refresh(
        self, open_relayed: OpenRelayed, cache: Cache, prefix: str, method: str, before: Slot
    ) -> None:
        """While one node hangs in the middle of writing version 6, another learns of version 7."""

        async def check(relayed: Cache, relay: FaultyRelay) -> None:
            key = f"{prefix}{relay.step}"
            await _set_slot(cache, key, before)
            refresh = partial(cache.refresh, [RefreshRequest(key, version(7), None, LONG_MS)])
            meanwhile = partial(
                self.wait_until_applied, refresh, f"a refresh beside a call frozen at step {relay.step}"
            )
            await relay.freeze_during(perform(relayed, [_replacement(method, key, SIX)]), meanwhile)
            assert list(await cache.read([key])) == [None], f"after a pause at step {relay.step}, the entry is stale"

        await self.at_each_step(open_relayed, check)

    # --- helpers ---

    async def _wait_until_absent(self, cache: Cache, key: str) -> None:
        async def absent() -> bool:
            return list(await cache.read([key])) == [None]

        await eventually(absent, timeout_s=self.timeout_s, what="the end of a slot's TTL")

    async def _wait_for_short_ttl(self, cache: Cache, prefix: str) -> None:
        """Wait until a slot made now with a short TTL has ended."""
        marker = f"{prefix}marker"
        await _fill(cache, {marker: FIVE}, ttl_ms=SHORT_MS)
        await self._wait_until_absent(cache, marker)


async def _fill(cache: Cache, entries: Mapping[str, Entry], *, ttl_ms: int = LONG_MS, accepted: bool = False) -> None:
    """Install entries into absent slots, by leases."""
    await cache.reserve([ReserveRequest(key, "seed", False, LONG_MS) for key in entries])
    await cache.install([InstallRequest(key, entry, "seed", ttl_ms, accepted) for key, entry in entries.items()])


async def _list_pinned(cache: Cache, prefix_or_range: str | KeyRange) -> dict[str, Entry]:
    key_range = KeyRange().with_prefix(prefix_or_range) if isinstance(prefix_or_range, str) else prefix_or_range
    return await _read_pages(require(cache, Capability.PINNING).pinned, key_range)


async def _list_inherited(cache: Cache, prefix: str) -> dict[str, Entry]:
    return await _read_pages(require(cache, Capability.INHERITANCE).inherited, KeyRange().with_prefix(prefix))


async def _read_pages(
    list_pins: Callable[[Sequence[KeyRange]], Awaitable[Sequence[CachePage]]], rest: KeyRange
) -> dict[str, Entry]:
    """Return the entries of all pages."""
    entries: dict[str, Entry] = {}
    while True:
        (page,) = await list_pins([rest])
        entries.update(page.entries)
        if not page.more:
            return entries
        rest = rest.after(list(page.entries)[-1])


async def _read_gap(cache: Cache, prefix: str) -> str:
    (page,) = await require(cache, Capability.PINNING).pinned([KeyRange().with_prefix(prefix)])
    return page.gap


async def _close_gap(cache: Cache, prefix: str) -> None:
    await require(cache, Capability.PINNING).close_gap(await _read_gap(cache, prefix))


def _replacement(method: str, key: str, entry: Entry, ttl_ms: int = LONG_MS) -> Request:
    """Return a request for "install" or "refresh" that replaces an older entry, or the lease of `_fill`."""
    if method == "install":
        return InstallRequest(key, entry, "seed", ttl_ms)
    return RefreshRequest(key, entry.version, entry, ttl_ms, "seed")


async def _set_slot(cache: Cache, key: str, slot: Slot, ttl_ms: int = LONG_MS) -> None:
    if isinstance(slot, Lease):
        await cache.reserve([ReserveRequest(key, slot.id, False, ttl_ms)])
    elif slot is not None:
        await _fill(cache, {key: slot}, ttl_ms=ttl_ms)


async def _inspect_slot(cache: Cache, key: str) -> Slot:
    """Identify a slot by its behaviour. This turns an absent slot into a lease."""
    (entry,) = await cache.read([key])
    if entry is not None:
        return entry
    for lease_id, slot in (("nobody's", None), ("mine", Lease("mine")), ("theirs", Lease("theirs"))):
        (result,) = await cache.reserve([ReserveRequest(key, lease_id, True, LONG_MS)])
        if result.granted:
            return slot
    raise AssertionError("the slot is neither absent, nor an entry, nor a lease of this test")


async def _exercise(cache: Cache, key: str, number: int) -> None:
    """Run each operation on an unused key, and check the results."""
    lease_id, entry = f"lease {number}", Entry(version(number + 1), b"%d" % number)
    assert list(await cache.reserve([ReserveRequest(key, lease_id, True, LONG_MS)])) == [Reservation(granted=True)]
    await cache.install([InstallRequest(key, entry, lease_id, LONG_MS)])
    assert list(await cache.read([key])) == [entry]
    assert await perform(cache, [ReserveRequest(key, "another", False, LONG_MS)]) == [Reservation(False, entry.version)]
    await cache.refresh([RefreshRequest(key, version(number + 2), None, LONG_MS)])
    assert list(await cache.read([key])) == [None]
