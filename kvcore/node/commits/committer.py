"""The one way to commit a transaction. Groups of requests, deletions by prefix, undos and imports all use it.

The caller only decides what to write. `Committer.commit` does what must happen around that decision:

1. It adds the rows that keep the versions of the keys to the transaction.
2. The store reads a snapshot, and the caller's `fill` puts its writes into a `CommitBuilder`.
3. It adds the new versions to those rows, and the store commits everything at once.
4. It refreshes the cache, and counts the writes.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.config.settings import HistorySettings, Settings
from kvcore.errors import (
    BackendError,
    KvcoreError,
    RejectedByStoreError,
    ResponseTooLargeError,
    UnavailableError,
    unwrap,
)
from kvcore.model import ApplyResult, ApplyStatus
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.cache.leases import Leases
from kvcore.node.clock import HybridClock
from kvcore.node.commits.builder import CommitBuilder
from kvcore.node.commits.history_rows import list_name, record_versions, version_rows
from kvcore.node.commits.history_size import HistorySize
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.node.writes.apply import WriteObserver

_MAX_ROWS: Final = 2000
"""An ordinary commit locks about this many rows of versions at most."""
_LIST_BYTES: Final = 96 << 10
"""Enough for the longest key and its list of versions, which do not count towards what a request may read."""


class _Decision[T](msgspec.Struct):
    """Turns a snapshot into a commit. `Store.transact` returns nothing, so this keeps the outcome for the caller.

    After a timeout, a store may still call `decide` from another thread. If the client was told "not-applied" and has
    repeated an increment, that late call would count it twice. So `decide` first sets `has_writes` and then reads
    `is_withdrawn`, and the caller does the opposite. In any order, at least one of the two sees the other's flag.
    """

    transaction: Transaction
    fill: Callable[[CommitBuilder], T]
    clock: HybridClock
    history: HistorySettings
    history_size: HistorySize
    outcome: tuple[CommitBuilder, T] | KvcoreError | None = None
    has_writes: bool = False
    is_withdrawn: bool = False

    def decide(self, snapshot: Snapshot) -> Commit:
        """Return what to commit. The store calls this while it holds its locks, and again after a conflict."""
        builder = CommitBuilder(snapshot, self.clock)
        try:
            result = self.fill(builder)
            if self.transaction.read_only:
                builder.discard_writes()
            if builder.versions:
                record_versions(builder, self.history, self.transaction.value_keys, self.history_size.free_bytes)
        except KvcoreError as error:  # passed through the store, it would count as a failure of the store
            self.outcome = error
            return Commit()

        self.outcome = builder, result
        commit = Commit([*builder.writes, *builder.rows.values()], builder.results)
        self.has_writes = bool(commit.writes or commit.results)
        return Commit() if self.is_withdrawn else commit


class Committer:
    """Commits transactions. `observer` gets their writes.

    Attributes:
        max_history_keys: How many keys with a history an ordinary commit should write at most.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: CacheCoordinator,
        store: Tier[Store],
        size: HistorySize,
        metrics: Metrics,
        observer: WriteObserver,
    ) -> None:
        self._history = settings.history
        self.max_history_keys = _MAX_ROWS // (self._history.versions + 2)  # each also locks itself and its list
        self._clock = clock
        self._cache_refresher = cache.refresher
        self._store_probe = cache.store_probe
        self._size = size
        self._written = metrics.writes.by_destination["store"]
        self._observer = observer

        refusals = (ResponseTooLargeError, RejectedByStoreError)
        self._transact = store.for_writes().guarded("transact", store.backend.transact, refusals=refusals)
        self._transact_read_only = store.guarded("transact", store.backend.transact, refusals=refusals)
        heavy_deadline_s = max(settings.limits.write_deadline_s, PAGE_DEADLINE_S)
        self._transact_heavy = store.without_breaker().guarded(
            "transact", store.backend.transact, deadline_s=heavy_deadline_s, refusals=refusals
        )

    def filter_history_keys(self, keys: Iterable[str]) -> list[str]:
        """Return the keys that keep their versions."""
        return list(filter(self._history.covers, keys)) if self._history.prefixes else []

    async def commit[T](
        self,
        transaction: Transaction,
        fill: Callable[[CommitBuilder], T],
        *,
        history_keys: Collection[str] = (),
        leases: Leases | None = None,
        is_heavy: bool = False,
    ) -> T:
        """Run a transaction, and return the result of `fill`.

        Args:
            transaction: The keys to read and lock. If it is read-only, the writes of `fill` are discarded.
            fill: Adds the writes. The store may run it in any thread, and more than once. If it raises a
                `KvcoreError`, nothing is written, and this method raises that error.
            history_keys: The keys whose writes `fill` may add to `CommitBuilder.versions`.
            leases: The caller's leases in the cache. Without a lease, a write only updates a key that is cached
                already. So a large deletion or undo does not push other keys out of the cache.
            is_heavy: Unless the store is down, the commit may take as long as a request or a page, and its failure
                opens no circuit breaker.

        Raises:
            ResponseTooLargeError: the values exceed `transaction.max_bytes`.
            RejectedByStoreError: the store refuses a write.
            UnavailableError: `outcome` says whether the transaction may have been committed.
        """
        if history_keys:
            transaction = self._with_version_rows(transaction, history_keys)

        # The node's clock is not safe to use from another thread.
        decision = _Decision(transaction, fill, self._clock.fork(), self._history, self._size)

        transact = self._transact_read_only if transaction.read_only else self._transact
        if is_heavy and not self._store_probe.is_down:
            transact = self._transact_heavy

        try:
            await transact(transaction, decision.decide)
        except UnavailableError as error:
            decision.is_withdrawn = True
            self._store_probe.record_failure()

            # A bug of the store keeps its outcome, so that a request with an idempotency key still runs again.
            if transaction.read_only or not (decision.has_writes or isinstance(error, BackendError)):
                raise error.with_outcome("not-applied") from error.__cause__
            self._cache_refresher.record_failed_write(error)
            raise
        finally:
            self._clock.absorb(decision.clock)

        if decision.outcome is None:
            raise BackendError("the store did not run the transaction")
        builder, result = unwrap(decision.outcome)
        await self._finish(builder, leases)
        return result

    def _with_version_rows(self, transaction: Transaction, keys: Collection[str]) -> Transaction:
        """Return a transaction that also locks the rows with the versions of `keys`, and reads their lists."""
        rows = [name for key in keys for name in version_rows(key, self._history.versions)]
        return replace(
            transaction,
            keys=sorted([*transaction.keys, *rows]),
            value_keys=transaction.value_keys.union(map(list_name, keys)),
            max_bytes=transaction.max_bytes + len(keys) * _LIST_BYTES,
        )

    async def _finish(self, builder: CommitBuilder, leases: Leases | None) -> None:
        """Refresh the cache after a commit, and count what was written."""
        if builder.rows or builder.versions:
            self._size.count(builder)

        writes = builder.writes
        if not (writes or builder.outdated):
            return

        # With the id of its lease, a write can fill a slot of the cache that has no entry yet.
        if leases is not None and leases.granted:
            writes = [replace(write, lease_id=leases.id_of(write.key)) for write in writes]
        applied = ApplyStatus.APPLIED
        results = [ApplyResult(applied, write.entry.version) for write in writes]

        is_refreshed = await self._cache_refresher.refresh(writes, results, builder.outdated)
        # The refresh has ended these leases, so the caller need not release them.
        if is_refreshed and leases is not None and leases.open:
            leases.open.difference_update([write.key for write in writes], builder.outdated)

        if writes:
            self._written.value += len(writes)
            self._observer.add(writes, results)
