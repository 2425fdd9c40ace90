"""Reads and writes the history's rows in the store. They never pass the cache, the queue or the checks of plugins."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, TypeVar

from kvcore.backends import Capability, Commit, KeyRange, ScanPage, Snapshot, Store, Transaction, require
from kvcore.config.settings import Settings
from kvcore.errors import (
    KvcoreError,
    RejectedByStoreError,
    ResponseTooLargeError,
    UnavailableError,
    read_only_call,
    unwrap,
)
from kvcore.model import ApplyResult, ApplyStatus
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.clock import HybridClock
from kvcore.node.history.rows import MAX_NAME_BYTES, CommitBuilder, list_name, record_versions, version_rows
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import check_requester, get_requester
from kvcore.node.tiers.tier import Tier
from kvcore.node.writes.apply import WriteObserver

__all__ = ("HistoryStore",)

T = TypeVar("T")

_MAX_ROWS: Final = 2000
"""About so many rows of versions are locked for one page of keys."""
_ANY_SIZE: Final = 1 << 40


class HistoryStore:
    """The store as the history uses it.

    Attributes:
        page_keys: How many keys with a history one commit should write.
        room_bytes: What this process may still write before it measures the history again.
        needs_sweep: Set when `room_bytes` is used up.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        clock: HybridClock,
        cache: CacheCoordinator,
        store: Tier[Store],
        metrics: Metrics,
        observer: WriteObserver,
    ) -> None:
        self.settings = settings.history
        self.clock = clock
        self.backend = store.backend
        self.metrics = metrics.history
        self.page_keys = _MAX_ROWS // (self.settings.versions + 2)
        self.room_bytes = 0
        self.needs_sweep = asyncio.Event()
        self._cache = cache.refresher
        self._written = metrics.writes.by_destination["store"]
        self._observer = observer
        self._deadline_s = settings.store.deadline_s
        # A page takes longer than a write, so its failure says nothing about other calls.
        store, deadline_s = store.without_breaker(), settings.limits.write_deadline_s
        refusals = (ResponseTooLargeError, RejectedByStoreError)
        self._transact = store.guarded("transact", store.backend.transact, deadline_s=deadline_s, refusals=refusals)
        self._scan = store.guarded(
            "scan", lambda *page: require(self.backend, Capability.LISTING).scan(*page), deadline_s=deadline_s
        )

    @property
    def is_supported(self) -> bool:
        """Whether the store can hold a history."""
        return Capability.LISTING in self.backend.capabilities and self.backend.limits.max_key_bytes >= MAX_NAME_BYTES

    def with_history(self, keys: Iterable[str]) -> list[str]:
        """Return the keys that keep their versions."""
        prefixes = self.settings.prefixes
        return [key for key in keys if key.startswith(prefixes)] if prefixes else []

    def version_rows(self, keys: Collection[str]) -> tuple[list[str], list[str]]:
        """Return all rows that writes of these keys must lock, and those of them whose values they need."""
        return [name for key in keys for name in version_rows(key, self.settings.versions)], list(map(list_name, keys))

    def count(self, builder: CommitBuilder) -> None:
        """Count the rows of a commit."""
        if builder.written_bytes:
            self.metrics.written.inc(builder.written_bytes)
            self.room_bytes -= builder.written_bytes
            if self.room_bytes < 0:
                self.needs_sweep.set()

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        """List keys or rows. Raise `UnsupportedError` or `UnavailableError` if the store cannot."""
        require(self.backend, Capability.LISTING)
        with read_only_call():
            return await self._scan(key_range, limit)

    async def read(self, values: Collection[str], others: Iterable[str] = ()) -> CommitBuilder:
        """Return a snapshot of rows or keys. It has the values of the first ones only. May raise `UnavailableError`."""
        return await self.commit(lambda builder: builder, values=values, rows=others, is_dry_run=True)

    async def commit(
        self,
        decide: Callable[[CommitBuilder], T],
        *,
        values: Collection[str] = (),
        rows: Iterable[str] = (),
        keys: Collection[str] = (),
        author: str | None = None,
        max_bytes: float = math.inf,
        digests: Sequence[bytes] = (),
        is_dry_run: bool = False,
    ) -> T:
        """Run a transaction, and return the result of `decide`. If that raises a `KvcoreError`, nothing is written.

        Args:
            decide: Fills a `CommitBuilder`. It may run in any thread, and more than once.
            values: The rows and keys whose values it needs.
            rows: Other rows that it uses.
            keys: The keys that it may add to `CommitBuilder.writes`. Those with a history get a version by `author`.
            author: The name of the token. None: record no versions.
            max_bytes: The max size of `values`.
            digests: The saved results that it needs.
            is_dry_run: Lock and write nothing.

        Raises:
            ResponseTooLargeError: the values exceed `max_bytes`.
            RejectedByStoreError: the store refuses a write.
            UnavailableError: `outcome` says whether it may have been committed.
        """
        recorded = set() if is_dry_run or author is None else set(self.with_history(keys))
        locked, lists = self.version_rows(recorded)
        transaction = Transaction(
            keys=sorted({*values, *rows, *keys, *locked}),
            value_keys=frozenset((*values, *lists)),
            max_bytes=int(min(max_bytes, _ANY_SIZE)),
            digests=digests,
            read_only=is_dry_run,
            deadline_s=self._deadline_s,
        )
        clock, requester = self.clock.fork(), get_requester()
        outcomes: list[tuple[CommitBuilder, T] | KvcoreError] = []

        def run(snapshot: Snapshot) -> Commit:
            builder = CommitBuilder(snapshot, clock)
            try:
                if keys and not is_dry_run:
                    check_requester(requester)
                result = decide(builder)
                writes = [(write, author or "") for write in builder.writes if write.key in recorded]
                record_versions(builder, writes, self.settings, transaction.value_keys)
            except KvcoreError as error:
                outcomes[:] = [error]
                return Commit()
            outcomes[:] = [(builder, result)]
            return Commit() if is_dry_run else Commit([*builder.writes, *builder.rows.values()], builder.results)

        try:
            await self._transact(transaction, run)
        except UnavailableError as error:
            if is_dry_run:
                raise error.with_outcome("not-applied") from error.__cause__
            if keys:
                self._cache.record_failed_write(error)
            raise
        finally:
            self.clock.absorb(clock)
        builder, result = unwrap(outcomes[0])
        if not is_dry_run:
            await self._finish(builder)
        return result

    async def _finish(self, builder: CommitBuilder) -> None:
        """Refresh the cache. Without leases, this fills no slot, so a large deletion or undo evicts nothing."""
        self.count(builder)
        if builder.writes:
            results = [ApplyResult(ApplyStatus.APPLIED, write.version) for write in builder.writes]
            await self._cache.refresh(builder.writes, results)
            self._written.inc(len(results))
            self._observer.add(builder.writes, results)
