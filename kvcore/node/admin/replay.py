"""Writes dead letters to the store again, and finds out what became of each.

The node stores the writes itself, as it does for an import. If they went through the queue, it would not learn their
results, and a deletion by prefix could miss them.

A replayed write has an old version, so it must pass the prefix fences and the purge horizon: see `Mutation.restored`.
The node therefore checks these bounds first, and skips a put whose key was deleted since, or may have been.
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Final, Protocol

from msgspec.structs import replace

from kvcore.backends.queue import DeadLetter
from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.errors import (
    BackendError,
    ClockSkewError,
    DamagedStoreError,
    KvcoreError,
    RejectedByStoreError,
    UnavailableError,
    outcome_not_applied,
    outcome_unknown_if,
)
from kvcore.model import ZERO, Entry, Mutation, evaluate_mutation, version_stamp
from kvcore.node.clock import now_ms
from kvcore.node.tiers.bisection import FailedCall, Resend, bisect
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import HEAVY_TRANSACTION_DEADLINE_S, PAGE_DEADLINE_S
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.requests import RestoreStatus
from kvcore.system.page_size import count_fitting
from kvcore.wire.admin import ReplayResult, SkipReason
from kvcore.wire.validation.entries import EntryValidator

_PAGE_LETTERS: Final = 50
"""A page has one deadline, and a store may need several calls for each write that it refuses."""
_PAGE_BYTES: Final = 1 << 20
_NO_WRITE: Final = "this is no write that kvcore can read, so it can only be discarded"

_Obstacle = SkipReason | KvcoreError | None
"""Why a put must not be stored, or cannot be. None: nothing is in its way."""


class Restorer(Protocol):
    """The part of `KeyValueService` that a replay uses."""

    validator: EntryValidator
    backlog: Backlog

    async def restore(self, entries: Mapping[str, Entry], *, caller: str = "") -> list[RestoreStatus | KvcoreError]:
        """Write entries with the versions that they had."""
        ...


class Replay:
    """One request to replay dead letters. `caller` names the token. With `force`, no letter is skipped.

    Attributes:
        results: What became of each letter so far, by its id.
    """

    def __init__(self, store: Tier[Store], service: Restorer, *, caller: str, force: bool) -> None:
        self.results: dict[str, ReplayResult] = {}
        self._service = service
        self._caller = caller
        self._force = force
        self._transact = store.guarded(
            "transact", store.backend.transact, deadline_s=PAGE_DEADLINE_S, refusals=(RejectedByStoreError,)
        )

    async def write(self, letters: Sequence[DeadLetter]) -> None:
        """Write letters to the store, and add their results. The letters stay in the queue.

        The newest letter of a key goes first, so that no reader sees a value which another letter replaces. The next
        older letter is written only if the newest is refused or skipped.

        Raises:
            UnavailableError: the store does not respond. Some letters may have been stored.
        """
        invalid = self._service.validator.invalid_keys([letter.mutation.key for letter in letters])
        waiting: dict[str, list[DeadLetter]] = {}  # by key, with the newest letter last
        for letter in sorted(letters, key=lambda letter: letter.mutation.version):
            key = letter.mutation.key
            if letter.mutation.is_probe or key in invalid:
                self.results[letter.id] = ReplayResult(letter.id, key, "refused", str(invalid.get(key, _NO_WRITE)))
            else:
                waiting.setdefault(key, []).append(letter)

        while waiting:
            page = [older[-1] for older in islice(waiting.values(), _PAGE_LETTERS)]
            del page[count_fitting((letter.mutation.size_bytes for letter in page), _PAGE_BYTES) :]
            with outcome_unknown_if(any(not result.stays for result in self.results.values())):
                await self._write_page(page)

            for letter in page:
                key = letter.mutation.key
                older = waiting.pop(key)[:-1]
                if not self.results[letter.id].stays:
                    self.results |= {other.id: ReplayResult(other.id, key, "superseded") for other in older}
                elif older:
                    waiting[key] = older

    async def _write_page(self, letters: Sequence[DeadLetter]) -> None:
        """Write letters that have different keys."""
        now = now_ms()
        puts = [letter.mutation for letter in letters if letter.mutation.entry.is_live(now)]
        obstacles = {} if self._force else await self._find_obstacles(puts)

        # A put that has expired becomes a delete, because the value that it has replaced must not stay.
        entries = {
            write.key: write.entry if write.entry.is_live(now) else Entry(write.version)
            for write in (letter.mutation for letter in letters)
            if not obstacles.get(write.key)
        }
        statuses = dict(zip(entries, await self._service.restore(entries, caller=self._caller), strict=True))

        for letter in letters:
            key = letter.mutation.key
            self.results[letter.id] = _build_result(letter, obstacles.get(key) or statuses[key], now)

    async def _find_obstacles(self, puts: Sequence[Mutation]) -> dict[str, _Obstacle]:
        """Compare puts with the deletes that the store remembers. Return what is in the way of each, by key."""
        if not puts:
            return {}

        keys = [put.key for put in puts]
        with outcome_not_applied():
            await self._service.backlog.store_keys(keys)
            try:
                obstacles = await self._check(puts)
            except KvcoreError as error:
                obstacles = await bisect(self._check, FailedCall(puts, error), _split_on_refusal)
        return dict(zip(keys, obstacles, strict=True))

    async def _check(self, puts: Sequence[Mutation]) -> Sequence[_Obstacle]:
        snapshots: list[Snapshot] = []

        def decide(snapshot: Snapshot) -> Commit:
            snapshots.append(snapshot)
            return Commit()

        # The snapshot of a read-only transaction would lack the fences.
        keys = sorted(put.key for put in puts)
        await self._transact(
            Transaction(keys=keys, value_keys=frozenset(), max_bytes=0, deadline_s=HEAVY_TRANSACTION_DEADLINE_S), decide
        )
        return [_find_skip_reason(put, snapshots[-1]) for put in puts]


async def _split_on_refusal(failure: FailedCall[Mutation]) -> Sequence[_Obstacle] | Resend:
    """Find the keys that the store cannot lock. In PostgreSQL, a constraint may refuse the row that locks a new key."""
    if _is_outage(failure.error):
        raise failure.error
    return Resend.IN_HALVES if len(failure.items) > 1 else [failure.error]


def _is_outage(error: KvcoreError) -> bool:
    """Return True unless an error may be due to a single letter."""
    return isinstance(error, UnavailableError) and not isinstance(
        error, BackendError | ClockSkewError | DamagedStoreError
    )


def _find_skip_reason(put: Mutation, snapshot: Snapshot) -> SkipReason | None:
    now = now_ms()
    current = snapshot.entries.get(put.key)
    if current and not current.is_live(now) and version_stamp(current.version) > version_stamp(put.version):
        return "deleted"

    fences = [snapshot.prefix_fences.get(put.key, ZERO)]
    result = evaluate_mutation(replace(put, restored=False), current, now, fences, snapshot.purge_horizon)
    if result.stopped_by is None:
        return None
    return "deleted" if result.stopped_by == "prefix_fence" else "too-old"


def _build_result(letter: DeadLetter, outcome: RestoreStatus | SkipReason | KvcoreError, now: int) -> ReplayResult:
    """Return what became of a letter that was written at `now`, or raise the error of an outage."""
    key, entry = letter.mutation.key, letter.mutation.entry
    if isinstance(outcome, KvcoreError):
        if _is_outage(outcome):
            raise outcome.after(may_have_applied=True)  # the other letters of the page may be stored
        return ReplayResult(letter.id, key, "refused", str(outcome))
    if isinstance(outcome, str):
        return ReplayResult(letter.id, key, "skipped", outcome)
    if outcome.status == "newer":
        return ReplayResult(letter.id, key, "superseded")

    has_expired = outcome.status == "expired" or (entry.value is not None and not entry.is_live(now))
    return ReplayResult(letter.id, key, "expired" if has_expired else "stored")
