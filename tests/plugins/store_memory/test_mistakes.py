"""The conformance suite finds mistakes in the erasure of saved results, and in snapshots of the log."""

import asyncio
from functools import cached_property

from kvcore_store_memory.store import MemoryStore
from tests.plugins.store_memory import test_store as ours
from tests.support.mistakes import must_fail, plant

FACTORY = ours.TestMemoryStore.factory


class _StopsAfterOnePage(MemoryStore):
    async def edit_results(self, position, edit):
        await super().edit_results(position, edit)


@must_fail("test_an_erasure_misses_no_result_between_its_pages", "has missed 1000 results")
class TestStopsAfterOnePage(ours.TestMemoryStore):
    """The position of the next page is not returned."""

    factory = plant(_StopsAfterOnePage, FACTORY)


class _SkipsARow(MemoryStore):
    async def edit_results(self, position, edit):
        last = await super().edit_results(position, edit)
        return last and min(filter(last.__lt__, self._results), default=None)


@must_fail("test_an_erasure_misses_no_result_between_its_pages", "has missed 1 results")
class TestSkipsARow(ours.TestMemoryStore):
    """The position is the first row of the next page, which then begins after that row."""

    factory = plant(_SkipsARow, FACTORY)


class _LosesTheExpiry(MemoryStore):
    async def edit_results(self, position, edit):
        def edit_for_ever(digest, data):
            edited = edit(digest, data)
            if edited is not None:
                self._result_times.set(digest, 1 << 60)
            return edited

        return await super().edit_results(position, edit_for_ever)


@must_fail("test_an_edited_result_still_expires", "the expiry of an edited result")
class TestLosesTheExpiry(ours.TestMemoryStore):
    """An edited result stays for ever."""

    factory = plant(_LosesTheExpiry, FACTORY)
    timeout_s = 0.2


class _LocksDuringSnapshots(MemoryStore):
    @cached_property
    def _snapshot_lock(self):
        return asyncio.Lock()

    async def log_snapshot(self, read):
        async with self._snapshot_lock:
            return await read(self)

    async def apply(self, mutations):
        async with self._snapshot_lock:
            return await super().apply(mutations)

    async def transact(self, transaction, decide):
        async with self._snapshot_lock:
            await super().transact(transaction, decide)


@must_fail("test_a_snapshot_does_not_hold_up_writes", "must take no lock")
class TestLocksDuringSnapshots(ours.TestMemoryStore):
    """A snapshot and the writes share a lock."""

    factory = plant(_LocksDuringSnapshots, FACTORY)
    timeout_s = 0.4
