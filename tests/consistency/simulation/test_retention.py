"""The simulation of the purge finds no violation, and notices when a rule is missing."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from kvcore.backends.queue import QueueStats
from kvcore.backends.transactions import Snapshot
from kvcore.model import ZERO, evaluate_mutation
from kvcore.node import retention, worker
from kvcore.node.cache import invalidator, refresher
from kvcore.node.history.deletions import Deletions
from kvcore.node.prefixes.operations import PrefixOperations
from kvcore.node.writes.unconditional import WritePath
from kvcore_store_memory import store
from kvcore_store_memory.store import MemoryStore
from tests.consistency.simulation.retention import simulate_retention
from tests.consistency.simulation.simulation import EPOCH_MS


@pytest.mark.parametrize("seed", range(8))
def test_seed(seed: int) -> None:
    """The promises hold; `python -m tests.consistency.simulation --retention --seed N` shows why not."""
    assert simulate_retention(seed).violations == []


@pytest.mark.slow
def test_more_seeds() -> None:
    """The promises hold for more seeds, which reach the rare paths."""
    runs = {seed: simulate_retention(seed) for seed in range(8, 150)}
    assert [seed for seed, run in runs.items() if run.violations] == []
    assert all(
        any(run.counts[name] for run in runs.values()) for name in ("dead letters", "purged tombstones", "locks")
    )


def assert_run_fails(monkeypatch: pytest.MonkeyPatch, faults: list[str], operations: list[str], message: str) -> None:
    """Find a seed that fails with the patch, and passes without it."""
    for seed in range(300):
        run = partial(simulate_retention, seed, faults=faults, operations=operations)
        if any(message in text for text in run().violations):
            monkeypatch.undo()
            assert run().violations == []
            return
    pytest.fail("no seed noticed the bug")


def change_result(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, change: Callable[[Any], Any]) -> None:
    """Change what an asynchronous method returns."""
    method = getattr(owner, name)

    async def changed(*arguments: Any) -> Any:
        return change(await method(*arguments))

    changed.__name__ = name
    monkeypatch.setattr(owner, name, changed)


@pytest.mark.slow
class TestWithoutARule:
    """Each test takes one rule away."""

    def test_the_store_takes_writes_below_the_horizon(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A late write brings a deleted key back."""
        monkeypatch.setattr(store, "evaluate_mutation", lambda *arguments: evaluate_mutation(*arguments[:4]))
        assert_run_fails(monkeypatch, ["stopped workers"], ["accepted", "stored"], "has returned in the store")

    def test_the_horizon_does_not_cover_fences(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A late write outlives the deletion of its prefix."""
        purge = MemoryStore.purge

        async def purge_fences_first(self: MemoryStore, before: Any, limit: int) -> Any:
            self._prefix_fences = [fence for fence in self._prefix_fences if fence[0] >= before]
            return await purge(self, before, limit)

        monkeypatch.setattr(MemoryStore, "purge", purge_fences_first)
        # Any later tombstone would raise the horizon too. So in both runs a deletion has no row in the history, and
        # the cache loses the accepted writes just before it.
        store_accepted = PrefixOperations._store_accepted

        async def lose_accepted(self: PrefixOperations, *arguments: Any) -> None:
            link: Any = self._cache_writer._cache.backend
            await link.backend.clear()
            await store_accepted(self, *arguments)

        with pytest.MonkeyPatch.context() as both:
            both.setattr(Deletions, "are_kept", False)
            both.setattr(PrefixOperations, "_store_accepted", lose_accepted)
            assert_run_fails(monkeypatch, ["stopped workers", "cache loss"], ["accepted", "prefix"], "has returned")

    def test_a_worker_drops_a_write_below_the_horizon(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """It vanishes."""
        monkeypatch.setattr(worker, "_reject_if_below_horizon", lambda result: result)
        assert_run_fails(monkeypatch, ["stopped workers"], ["new key", "stored"], "has vanished")

    def test_a_direct_write_keeps_its_version(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """It counts as overwritten, and vanishes."""
        has_lost = WritePath._has_lost_to_concurrent_write

        def take_as_lost(self: WritePath, item: Any, result: Any) -> bool:
            return result.stopped_by == "purge_horizon" or has_lost(self, item, result)

        monkeypatch.setattr(WritePath, "_has_lost_to_concurrent_write", take_as_lost)
        assert_run_fails(monkeypatch, ["slow node"], ["new key"], "has vanished")

    def test_a_transaction_ignores_the_horizon(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A lock from a slow clock gets a lower fencing token."""
        monkeypatch.setattr(store, "Snapshot", lambda *fields: Snapshot(*fields[:3]))
        assert_run_fails(monkeypatch, ["slow node"], ["lock"], "a fencing token went back")

    def test_the_horizon_stops_restored_entries(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """An import fails."""
        monkeypatch.setattr(
            store,
            "evaluate_mutation",
            lambda write, *others: evaluate_mutation(replace(write, restored=False), *others),
        )
        assert_run_fails(monkeypatch, ["reset"], ["stored"], "has stopped a restored entry")

    def test_the_cache_keeps_purged_tombstones(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """They hide an import."""
        for module in (invalidator, refresher):
            monkeypatch.setattr(module, "refresh_version", lambda stored, purge_horizon: stored)
        assert_run_fails(monkeypatch, ["reset"], ["stored"], "an import has no effect")

    def test_a_key_without_a_row_has_no_version(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A node that does not trust the cache takes a deleted value there for an accepted write."""

        async def versions(self: MemoryStore, keys: Sequence[str]) -> list[str]:
            return [entry.version if entry else ZERO for entry in await self.get(keys)]

        monkeypatch.setattr(MemoryStore, "versions", versions)
        assert_run_fails(monkeypatch, ["read-only cache"], ["stored", "read"], "has returned from the cache")

    @pytest.mark.parametrize("fault", ["fast node", "fast store"])
    def test_one_clock_decides(self, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
        """Fresh tombstones are purged."""
        if fault == "fast node":
            change_result(monkeypatch, MemoryStore, "now_ms", lambda _: 2 * EPOCH_MS)
        else:
            build = retention.Retention.__init__
            monkeypatch.setattr(
                retention.Retention,
                "__init__",
                lambda *arguments, **options: build(*arguments, **options | {"now_ms": lambda: 2 * EPOCH_MS}),
            )
        assert_run_fails(monkeypatch, [fault], ["stored"], "does not keep the minimum")

    def test_the_count_alone_decides(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A burst of changes purges fresh tombstones."""
        build = retention.Retention.__init__

        def build_without_minimum(*arguments: Any, tuning: Any, **options: Any) -> None:
            build(*arguments, tuning=replace(tuning, min_retention_s=0, redelivery_s=0), **options)

        monkeypatch.setattr(retention.Retention, "__init__", build_without_minimum)
        assert_run_fails(monkeypatch, ["reset"], ["stored"], "does not keep the minimum")

    @pytest.mark.parametrize(
        ("fault", "hidden"),
        [("stopped workers", {"waiting": {"writes": 0}}), ("stuck workers", {"oldest_unacked_ms": None})],
    )
    def test_the_purge_does_not_wait(self, monkeypatch: pytest.MonkeyPatch, fault: str, hidden: dict[str, Any]) -> None:
        """The horizon passes writes that wait in the queue, or in a worker."""

        def hide(stats: QueueStats) -> QueueStats:
            return replace(stats, **hidden)

        update = retention._QueueProgress.update

        async def update_blindly(self: Any, now_ms: int) -> None:
            stats = self._stats

            async def read() -> QueueStats:
                return hide(await stats())

            self._stats = read
            try:
                await update(self, now_ms)
            finally:
                self._stats = stats

        monkeypatch.setattr(retention._QueueProgress, "update", update_blindly)
        assert_run_fails(monkeypatch, [fault], ["new key", "stored"], "has passed a queued write")
