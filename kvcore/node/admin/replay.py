"""Decides what a replay does with each dead letter.

A replayed write has an old version, so it must pass the prefix fences and the purge horizon: see `Mutation.restored`.
The node therefore checks these bounds itself, and skips a put whose key was deleted since, or may have been.

The node also stores the other puts itself. If they waited in the queue, a deletion by prefix could miss them.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec.structs import replace

from kvcore.backends.queue import DeadLetter
from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.errors import BackendError, KvcoreError, UnavailableError, outcome_not_applied
from kvcore.model import ZERO, Entry, Mutation, evaluate_mutation, version_stamp
from kvcore.node.clock import now_ms
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import HEAVY_TRANSACTION_DEADLINE_S, PAGE_DEADLINE_S
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.requests import RestoreStatus
from kvcore.wire.admin import SkippedLetter, SkipReason

Restore = Callable[[Mapping[str, Entry]], Awaitable[Sequence[RestoreStatus | KvcoreError]]]
"""`KeyValueService.restore`, for one caller."""


def filter_puts(letters: Sequence[DeadLetter]) -> list[DeadLetter]:
    """Return the dead letters that could create a key."""
    now = now_ms()
    return [letter for letter in letters if letter.mutation.entry.is_live(now) and not letter.mutation.is_probe]


async def find_deleted(store: Tier[Store], backlog: Backlog, puts: Sequence[DeadLetter]) -> list[SkippedLetter]:
    """Return the puts that a replay must skip. May raise `UnavailableError`."""
    keys = sorted({letter.mutation.key for letter in puts})
    if not keys:
        return []

    await backlog.store_keys(keys)
    snapshots: list[Snapshot] = []

    def decide(snapshot: Snapshot) -> Commit:
        snapshots.append(snapshot)
        return Commit()

    # The snapshot of a read-only transaction would lack the fences.
    transaction = Transaction(keys=keys, value_keys=frozenset(), max_bytes=0, deadline_s=HEAVY_TRANSACTION_DEADLINE_S)
    with outcome_not_applied():
        await store.guarded("transact", store.backend.transact, deadline_s=PAGE_DEADLINE_S)(transaction, decide)

    reasons = [(letter, _find_reason(letter.mutation, snapshots[-1])) for letter in puts]
    return [SkippedLetter(letter.id, letter.mutation.key, reason) for letter, reason in reasons if reason]


def _find_reason(put: Mutation, snapshot: Snapshot) -> SkipReason | None:
    now = now_ms()
    current = snapshot.entries.get(put.key)
    if current and not current.is_live(now) and version_stamp(current.version) > version_stamp(put.version):
        return "deleted"

    fences = [snapshot.prefix_fences.get(put.key, ZERO)]
    result = evaluate_mutation(replace(put, restored=False), current, now, fences, snapshot.purge_horizon)
    if result.stopped_by is None:
        return None
    return "deleted" if result.stopped_by == "prefix_fence" else "too-old"


async def store_puts(restore: Restore, letters: Sequence[DeadLetter]) -> list[str]:
    """Store the newest letter of each key if it is a put. Return the ids of those that the store has not refused.

    Raises:
        UnavailableError: the store does not respond. Some puts may have been stored.
    """
    newest = {letter.mutation.key: letter for letter in sorted(letters, key=lambda letter: letter.mutation.version)}
    puts = filter_puts(list(newest.values()))
    results = await restore({letter.mutation.key: letter.mutation.entry for letter in puts})

    stored = []
    for letter, result in zip(puts, results, strict=True):
        if isinstance(result, UnavailableError) and not isinstance(result, BackendError):
            raise result.after(may_have_applied=True)
        if not isinstance(result, KvcoreError):
            stored.append(letter.id)
    return stored
