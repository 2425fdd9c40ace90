"""The conformance suite finds mistakes that show only in a shared cache on a real server."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property

from msgspec.structs import replace

from kvcore.backends.cache import InstallRequest, RefreshRequest, ReserveRequest
from kvcore.errors import UnavailableError
from kvcore.model import ZERO, Entry, Version
from kvcore.testing.waiting import read_all
from kvcore_cache_redis.cache import RedisCache
from tests.plugins.cache_redis import test_conformance as ours
from tests.support.mistakes import must_fail, plant

FACTORY = ours.TestOneServer.factory


class _ReadsEverything(RedisCache):
    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await read_all(super().read, keys)


@must_fail("test_a_read_of_large_values_keeps_max_read_bytes", "MAX_READ_BYTES")
class TestUnlimitedRead(ours.TestOneServer):
    """`read` returns all values, however large."""

    factory = plant(_ReadsEverything, FACTORY)


class _HidesFailures(RedisCache):
    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        with suppress(UnavailableError):
            return await super().refresh(refreshes)
        return [False] * len(refreshes)


@must_fail("test_a_call_that_is_cut_off_leaves_nothing_stale", "the outcome was 'applied'")
class TestHiddenFailure(ours.TestOneServer):
    """A refresh that was lost looks like success."""

    factory = plant(_HidesFailures, FACTORY)


class _WritesWithoutComparing(RedisCache):
    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        await self.read([request.key for request in installs])
        await self.reserve([ReserveRequest(request.key, request.lease_id, False, 1000) for request in installs])
        return await super().install(installs)

    async def refresh(self, refreshes: Sequence[RefreshRequest]) -> Sequence[bool]:
        installs = [InstallRequest(item.key, item.entry, "seed", item.ttl_ms) for item in refreshes if item.entry]
        return await (self.install(installs) if installs else super().refresh(refreshes))


@must_fail("test_a_frozen_call_neither_blocks_nor_undoes_a_refresh", "is stale")
class TestNoCompareAndSet(ours.TestOneServer):
    """A write reads the slot, and then sets it even if the slot was emptied meanwhile."""

    factory = plant(_WritesWithoutComparing, FACTORY)


class _LocksInTheProcess(RedisCache):
    @cached_property
    def _lock(self) -> asyncio.Lock:
        return asyncio.Lock()

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        async with self._lock:
            if await self.checkpoint() != previous:
                return False
            await asyncio.sleep(0.05)  # the other node reads meanwhile
            return await super().save_checkpoint(await self.checkpoint(), checkpoint) or True


@must_fail("test_replaces_only_the_expected_checkpoint", "assert 2 == 1")
class TestLocalLock(ours.TestOneServer):
    """Only a lock in each process makes an operation atomic."""

    factory = plant(_LocksInTheProcess, FACTORY)


class _KeepsTheFloorInTheProcess(RedisCache):
    _floor = ZERO

    async def raise_cache_floor(self, version: Version) -> None:
        self._floor = max(self._floor, version)

    async def install(self, installs: Sequence[InstallRequest]) -> Sequence[bool]:
        return await super().install(
            [
                replace(item, lease_id="") if item.accepted and item.entry.version < self._floor else item
                for item in installs
            ]
        )


@must_fail("test_the_floor_stops_older_accepted_entries", "assert")
class TestLocalFloor(ours.TestOneServer):
    """Other nodes do not learn of the cache floor."""

    factory = plant(_KeepsTheFloorInTheProcess, FACTORY)


class _ServesInheritedPins(RedisCache):
    async def pinned(self, ranges):
        pairs = zip(await super().pinned(ranges), await self.inherited(ranges), strict=False)
        return [replace(page, entries=inherited.entries | page.entries) for page, inherited in pairs]


@must_fail("test_only_inherited_returns_the_pins_from_before_failovers", "== {}")
class TestMixedPins(ours.TestOneServer):
    """The inherited pins count as pins of the present generation."""

    factory = plant(_ServesInheritedPins, FACTORY)


class _EndsInheritedPinsEarly(RedisCache):
    async def refresh(self, refreshes):
        return await super().refresh([replace(request, version=Version("f" * 24)) for request in refreshes])


@must_fail("test_an_inherited_pin_ends_when_the_store_has_its_version", "has ended the wrong pins")
class TestEarlyEnd(ours.TestOneServer):
    """Any refresh ends an inherited pin."""

    factory = plant(_EndsInheritedPinsEarly, FACTORY)


class _VouchesAfterEachFailover(RedisCache):
    async def inherited(self, ranges):
        has_failed_over = await (await self._monitor.master()).list_ancestors()
        return [replace(page, gap="") if has_failed_over else page for page in await super().inherited(ranges)]


@must_fail("test_a_failover_does_not_make_up_for_an_open_gap", "taken for complete")
class TestAlwaysComplete(ours.TestOneServer):
    """A failover forgets the gap."""

    factory = plant(_VouchesAfterEachFailover, FACTORY)
