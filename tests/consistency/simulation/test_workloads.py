"""Each check of transactions fails when its mechanism is broken."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.node.commits.committer import Committer
from kvcore.node.transactions import evaluation, groups
from kvcore.node.transactions.evaluation import Evaluation
from kvcore_store_memory.store import MemoryStore
from tests.consistency.simulation.network import StoreLink
from tests.consistency.simulation.simulation import simulate

pytestmark = pytest.mark.slow


def assert_noticed(
    monkeypatch: pytest.MonkeyPatch,
    message: str,
    workload: str | None = None,
    *,
    faults: Sequence[str] = ("duplicate",),
    operations: Sequence[str] = ("cached",),
) -> None:
    """Find a seed that has a violation with `message`, and has none without the patch."""
    for seed in range(100):
        run = partial(simulate, seed, faults=faults, operations=operations, workload=workload)
        if any(message in violation for violation in run().violations):
            monkeypatch.undo()
            assert run().violations == []
            return
    pytest.fail("no seed noticed the bug")


def read_early(monkeypatch: pytest.MonkeyPatch, choose_keys: Callable[[Transaction, Snapshot], Sequence[str]]) -> None:
    """Make the store read some keys before a transaction begins, without locking them."""
    transact = StoreLink.transact

    async def with_bug(self: StoreLink, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        early = self.backend._read_snapshot(transaction)
        keys = choose_keys(transaction, early)

        def decide_on_mix(snapshot: Snapshot) -> Commit:
            sources = {key: (early if key in keys else snapshot).entries for key in transaction.keys}
            return decide(
                replace(snapshot, entries={key: source[key] for key, source in sources.items() if key in source})
            )

        await asyncio.sleep(0.02)
        await transact(self, transaction, decide_on_mix)

    monkeypatch.setattr(StoreLink, "transact", with_bug)


def test_with_a_partial_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The total changes if the store commits only the first write."""
    commit = MemoryStore._commit
    monkeypatch.setattr(MemoryStore, "_commit", lambda self, full: commit(self, replace(full, writes=full.writes[:1])))
    assert_noticed(monkeypatch, "the total has changed", "transfers")


def test_without_one_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """The total seems to change if a read-only transaction reads its keys at different times."""
    read_early(monkeypatch, lambda transaction, _: transaction.keys[:1] if transaction.read_only else ())
    assert_noticed(monkeypatch, "the total has changed", "transfers")


@pytest.mark.parametrize(("exists", "message"), [(False, "skew on missing keys"), (True, "skew after a write")])
def test_without_locked_keys(monkeypatch: pytest.MonkeyPatch, exists: bool, message: str) -> None:
    """Write skew appears if the store does not lock missing keys, or existing ones."""
    read_early(
        monkeypatch, lambda transaction, early: [key for key in transaction.keys if (key in early.entries) == exists]
    )
    assert_noticed(monkeypatch, message, "write-skew")


def test_with_a_lost_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """An increment is lost if the store does not lock the counter."""
    read_early(monkeypatch, lambda transaction, _: transaction.keys)
    assert_noticed(monkeypatch, "(ok) counts 0 times", "counters")


@pytest.mark.parametrize("message", ["(ok) counts 2 times", "a retry got"])
def test_without_saved_results(monkeypatch: pytest.MonkeyPatch, message: str) -> None:
    """A retry counts again, and gets another response, if the node ignores the saved result."""
    monkeypatch.setattr(Evaluation, "_saved_result", lambda self, digest: None)
    assert_noticed(monkeypatch, message, "counters", faults=["reset"])


def test_without_a_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    """An increment counts despite its 412 if a transaction keeps the writes before a failed condition."""
    run_operation = Evaluation._run_operation

    def run_and_keep(self: Evaluation, pending: Any, operation: Any, current: Any, written: Any) -> Any:
        entry = run_operation(self, pending, operation, current, written)
        self._keep_writes(pending, written)
        return entry

    monkeypatch.setattr(Evaluation, "_run_operation", run_and_keep)
    assert_noticed(monkeypatch, "(condition-failed) counts 1 times", "counters")


@pytest.mark.parametrize("fault", ["reset", "delay", "partition"])
def test_without_unknown_outcomes(monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    """A refused increment counts if the node takes a missing response of the store for a refusal."""
    monkeypatch.setattr(groups, "_with_advice", lambda pending, error: error.with_outcome("not-applied"))
    assert_noticed(monkeypatch, "(not-applied) counts 1 times", "counters", faults=[fault])


def test_without_a_check_of_the_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    """A paused holder commits if a check accepts the lock of any holder."""
    monkeypatch.setattr(Evaluation, "_has_value", lambda self, entry, value: True)
    assert_noticed(monkeypatch, "succeeded after holder", "locks")


def test_without_successor_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction undoes a queued write that it has not seen if it gets a fresh timestamp."""
    monkeypatch.setattr(evaluation, "successor", lambda replaced, stamp: stamp)
    assert_noticed(monkeypatch, "no order", faults=["backlog", "eviction"], operations=["accepted", "transaction"])


def test_without_storing_accepted_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction misses an accepted write if it looks only at the store."""
    monkeypatch.setattr("kvcore.node.writes.backlog.Backlog.store_keys", lambda *_, **__: asyncio.sleep(0))
    assert_noticed(monkeypatch, "no order", faults=["backlog"], operations=["accepted", "transaction"])


def test_without_refreshing_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cached read misses a transaction that leaves the cache as it is."""
    monkeypatch.setattr(Committer, "_finish", lambda *arguments: asyncio.sleep(0))
    assert_noticed(monkeypatch, "no order", operations=["cached", "transaction"])
