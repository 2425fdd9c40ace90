"""The simulation finds no violation, replays exactly, and notices when a rule of the write path is missing."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvcore.node import write_path
from kvcore.node.cache.invalidator import Invalidator
from kvcore.node.writes.queued import QueuedWriter
from kvcore_cache_memory.cache import MemoryCache
from kvcore_store_memory.store import MemoryStore
from tests.consistency.simulation.simulation import simulate


@pytest.mark.parametrize("seed", [*range(30), 9753])  # 9753: a condition after an unfinished deletion by prefix
def test_seed(seed: int) -> None:
    """The promises hold; `python -m tests.consistency.simulation --seed N` shows why not."""
    assert simulate(seed).violations == []


@pytest.mark.slow
def test_more_seeds() -> None:
    """The promises hold for some hundred seeds."""
    assert [seed for seed in range(30, 500) if simulate(seed).violations] == []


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


def assert_checker_fails(monkeypatch: pytest.MonkeyPatch, faults: list[str], operations: list[str]) -> None:
    """Find a seed that the checker rejects with the patch, and accepts without it."""
    for seed in range(300):
        run = partial(simulate, seed, faults=faults, operations=operations)
        if any("no order" in text or "was refused" in text for text in run().violations):
            monkeypatch.undo()
            assert run().violations == []
            return
    pytest.fail("no seed noticed the bug")


@pytest.mark.slow
def test_without_successor_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a conditional write gets a fresh timestamp."""
    monkeypatch.setattr(write_path, "successor", lambda replaced, stamp: stamp)
    assert_checker_fails(monkeypatch, ["backlog", "eviction"], ["accepted", "present", "absent"])


@pytest.mark.slow
def test_with_conditions_in_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if the queue has a copy of a conditional write, which can succeed after a refusal."""
    init = QueuedWriter.__init__

    def init_with_bug(self: Any, *arguments: Any, direct_writer: Any, **options: Any) -> None:
        init(self, *arguments, direct_writer=direct_writer, **options)
        store = direct_writer.store

        async def store_and_queue(writes: Any, deadline_at: float) -> Any:
            results = await store(writes, deadline_at)
            await self._publish.many([write for write in writes if write.expected], deadline_at)
            return results

        direct_writer.store = store_and_queue

    monkeypatch.setattr(QueuedWriter, "__init__", init_with_bug)
    assert_checker_fails(monkeypatch, ["skew"], ["present", "absent"])


@pytest.mark.slow
def test_without_the_invalidator(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if the cache does not follow the change log."""
    monkeypatch.setattr(Invalidator, "_catch_up", do_nothing)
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
def test_without_fences(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checker fails if a queued write can outlive the deletion of its prefix."""
    monkeypatch.setattr(MemoryStore, "fence", do_nothing)
    assert_checker_fails(monkeypatch, ["backlog", "eviction"], ["accepted", "prefix"])


async def do_nothing(*arguments: object) -> None:
    """Replace a step that is left out."""
