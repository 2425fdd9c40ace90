"""The simulation finds no violation, replays exactly, and notices when a rule of the write path is missing."""

import asyncio
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvcore.backends.identity import IdentityTracker
from kvcore.errors import ConditionFailedError
from kvcore.node.cache.invalidator import Invalidator
from kvcore.node.cache.leases import Leases
from kvcore.node.service import KeyValueService
from kvcore.node.transactions import evaluation, pending
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.gaps import InheritedPins
from kvcore_cache_memory.cache import MemoryCache
from kvcore_queue_rabbitmq.counts import QueueCounter
from kvcore_queue_rabbitmq.silence import SilentWorkers
from tests.consistency.simulation.failover import CacheServer
from tests.consistency.simulation.replicas import ReplicatedCache
from tests.consistency.simulation.simulation import simulate


@pytest.mark.parametrize("seed", [*range(30), 418])  # 418: the cache shows an accepted write from a slow clock
def test_seed(seed: int) -> None:
    """The promises hold; `python -m tests.consistency.simulation --seed N` shows why not."""
    assert simulate(seed).violations == []


@pytest.mark.slow
def test_more_seeds() -> None:
    """The promises hold for more seeds. `python -m tests.consistency.simulation` runs any number."""
    assert [seed for seed in range(30, 200) if simulate(seed).violations] == []


def test_a_seed_replays_exactly() -> None:
    """Two runs of a seed make the same calls at the same times, and another seed does not."""
    assert repr(simulate(0)) == repr(simulate(0)) != repr(simulate(1))


@pytest.mark.slow
def test_a_seed_replays_in_another_process() -> None:
    """A run depends neither on the hash seed nor on the runs before it."""
    code = "from tests.consistency.simulation.simulation import simulate\nfor seed in range(12)[::{}]: print(simulate(seed))"
    forward, backward = (
        subprocess.check_output(
            [sys.executable, "-c", code.format(step)],
            cwd=Path(__file__).parents[3],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
        ).splitlines()
        for step, hash_seed in ((1, "1"), (-1, "2"))
    )
    assert [seed for seed in range(12) if forward[seed] != backward[-1 - seed]] == []


def assert_checker_fails(
    monkeypatch: pytest.MonkeyPatch,
    faults: list[str],
    operations: list[str],
    messages: tuple[str, ...] = ("no order", "was refused"),
) -> None:
    """Find a seed that the checker rejects with the patch, and accepts without it."""
    for seed in range(300):
        run = partial(simulate, seed, faults=faults, operations=operations)
        if any(message in text for text in run().violations for message in messages):
            monkeypatch.undo()
            assert run().violations == []
            return
    pytest.fail("no seed noticed the bug")


@pytest.mark.slow
def test_without_successor_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a conditional write gets a fresh timestamp."""
    monkeypatch.setattr(evaluation, "successor", lambda replaced, stamp: stamp)
    assert_checker_fails(monkeypatch, ["backlog", "eviction"], ["accepted", "present", "absent"])


@pytest.mark.slow
def test_with_conditions_in_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a conditional write is delivered again, as from a queue, and succeeds after its refusal."""
    write, deliveries = KeyValueService.write, []

    async def write_and_queue(self: KeyValueService, writes: Any, **options: Any) -> Any:
        async def deliver() -> None:
            await asyncio.sleep(0.05)
            await write(self, writes, **options)

        results = await write(self, writes, **options)
        if isinstance(results[0], ConditionFailedError):
            deliveries.append(asyncio.create_task(deliver()))
        return results

    monkeypatch.setattr(KeyValueService, "write", write_and_queue)
    assert_checker_fails(monkeypatch, ["skew"], ["present", "absent"])


@pytest.mark.slow
def test_without_the_invalidator(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if the cache does not follow the change log."""
    monkeypatch.setattr(Invalidator, "_refresh_keys", do_nothing)
    assert_checker_fails(monkeypatch, ["partition"], ["stored"])


@pytest.mark.slow
def test_without_confirmed_installs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a node does not notice that the cache has not taken an accepted write."""
    install = MemoryCache.install

    async def always_confirm(self: MemoryCache, installs: Any) -> list[bool]:
        return [True for _ in await install(self, installs)]

    monkeypatch.setattr(MemoryCache, "install", always_confirm)
    assert_checker_fails(monkeypatch, ["full cache", "backlog"], ["accepted", "cached"])


@pytest.mark.slow
def test_without_the_wait_for_the_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a read from the store goes on although the cache has lost a pinned entry."""
    monkeypatch.setattr(Backlog, "wait_for_workers", do_nothing)
    assert_checker_fails(monkeypatch, ["backlog", "eviction"], ["accepted", "no-cache"])


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["stored", "present"])
def test_without_releases(monkeypatch: pytest.MonkeyPatch, operation: str) -> None:
    """The run fails if a write that has failed keeps its lease."""
    monkeypatch.setattr(Leases, "release", lambda self: None)
    assert_checker_fails(monkeypatch, ["partition", "eviction"], [operation], ("was not released",))


@pytest.mark.slow
def test_without_fingerprints(monkeypatch: pytest.MonkeyPatch) -> None:
    """The run fails if a request gets the saved result of another one."""
    monkeypatch.setattr(pending, "request_fingerprint", lambda request, is_batch: b"")
    assert_checker_fails(monkeypatch, ["reset"], ["reuse"], ("exactly one request",))


@pytest.mark.slow
def test_without_callers_in_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    """The run fails if callers share their idempotency keys."""
    monkeypatch.setattr(pending, "key_digest", lambda request: request.idempotency_key)
    assert_checker_fails(monkeypatch, ["reset"], ["reuse"], ("no other request of the caller",))


@pytest.mark.slow
def test_with_a_gap_that_is_closed_too_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """The run fails if the drain ignores the writes that workers hold."""
    monkeypatch.setattr("kvcore.node.writes.drain._holds_writes_until", lambda stats, until_ms: False)
    assert_checker_fails(monkeypatch, ["backlog", "cache loss"], ["accepted", "present", "no-cache"])


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["listing", "present"])
def test_with_zeros_as_an_answer(monkeypatch: pytest.MonkeyPatch, operation: str) -> None:
    """The checker fails if the RabbitMQ plugin takes the zeros of a queue without a leader for its counts."""
    monkeypatch.setattr(QueueCounter, "_prove_no_writes", do_nothing)
    assert_checker_fails(monkeypatch, ["backlog", "no leader"], ["accepted", operation])


@pytest.mark.slow
@pytest.mark.parametrize(("is_lost", "message"), [(True, "no order"), (False, "did not recover")])
def test_without_a_timeout_for_silent_workers(monkeypatch: pytest.MonkeyPatch, is_lost: bool, message: str) -> None:
    """The run fails if the RabbitMQ plugin gives up a silent worker at once, or never."""
    monkeypatch.setattr(SilentWorkers, "are_lost", lambda self, silent, *arguments: is_lost or not silent)
    assert_checker_fails(monkeypatch, ["lost worker"], ["accepted", *["no-cache"] * 4], (message,))


@pytest.mark.slow
def test_without_the_wait_for_a_replica(monkeypatch):
    """The checker fails if a write is acknowledged before the replica has its pin."""
    monkeypatch.setattr(ReplicatedCache, "wait_for_replica", lambda self: True)
    assert_checker_fails(monkeypatch, ["lost worker", "promotion"], ["accepted", *["no-cache"] * 4])


@pytest.mark.slow
def test_with_a_node_that_relies_on_an_unreplicated_pin(monkeypatch):
    """The checker fails if a node does not store a write for which the wait has failed."""
    install = ReplicatedCache.install

    async def ignore_the_wait(self, installs):
        return [is_visible is not False for is_visible in await install(self, installs)]

    monkeypatch.setattr(ReplicatedCache, "install", ignore_the_wait)
    assert_checker_fails(monkeypatch, ["lost worker", "promotion", "cut replica"], ["accepted", *["no-cache"] * 4])


@pytest.fixture
def _evicting_replica():
    """Let each replica lose its pins before it is promoted. Random evictions hit that moment in few seeds."""
    promote = ReplicatedCache.promote_replica

    def evict_and_promote(cache):
        cache._replica._pinned.clear()
        cache._replica._gap = "evicted"
        promote(cache)

    with pytest.MonkeyPatch.context() as patch:  # it stays when the planted bug is undone
        patch.setattr(ReplicatedCache, "promote_replica", evict_and_promote)
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("_evicting_replica")
@pytest.mark.parametrize("faults", [["old snapshot"], ["promotion"]])
def test_with_an_incomplete_inheritance_taken_for_complete(monkeypatch, faults):
    """The checker fails if a node ignores a silent worker although the cache has lost pins."""
    store_all = InheritedPins.store_all

    async def always_complete(self):
        await store_all(self)
        return True

    monkeypatch.setattr(InheritedPins, "store_all", always_complete)
    assert_checker_fails(monkeypatch, ["lost worker", *faults], ["accepted", *["no-cache"] * 4])


@pytest.mark.slow
def test_without_storing_the_inherited_pins(monkeypatch):
    """The checker fails if a node only asks whether the inheritance is complete."""
    monkeypatch.setattr("kvcore.node.writes.gaps._to_writes", lambda page: [])
    assert_checker_fails(monkeypatch, ["lost worker", "promotion"], ["accepted", *["no-cache"] * 4])


@pytest.mark.slow
def test_with_listings_that_skip_the_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a listing does not store the accepted writes first."""
    monkeypatch.setattr(Backlog, "store_page", do_nothing)
    assert_checker_fails(monkeypatch, ["backlog"], ["accepted", "listing"])


@pytest.mark.slow
def test_with_a_tracker_that_goes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a process uses whichever primary it has reached last."""
    observe = IdentityTracker.observe

    def forget_and_observe(self: IdentityTracker, identity: Any) -> None:
        self.newest = None
        observe(self, identity)

    monkeypatch.setattr(IdentityTracker, "observe", forget_and_observe)
    assert_checker_fails(monkeypatch, ["former primary"], ["stored", "present", "no-cache"])


@pytest.mark.slow
def test_without_the_newest_timeline_in_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if nothing tells a node that starts beside a former primary of the promotion."""
    monkeypatch.setattr(CacheServer, "admit", lambda self, identity: setattr(self, "newest", identity))
    assert_checker_fails(monkeypatch, ["former primary"], ["stored", "present", "no-cache"])


async def do_nothing(*arguments: object) -> None:
    """Replace a step that is left out."""
