"""The store "sqlite".

The event loop writes the rows of a transaction, which takes some microseconds each. Only COMMIT, which waits for the
disk, runs in a thread. Running everything in the thread would be slower: the driver releases the GIL for each row, and
getting it back from a busy event loop takes milliseconds (see `disk_thread`). Only purges, trims of the change log, and
writes to a full disk run entirely in the thread.

There is one write transaction at a time. No other task can interrupt it, because nothing is awaited between its first
row and the start of its commit. A commit always finishes, even if its caller is cancelled. Reads use another
connection, and run in the event loop too.
"""

import asyncio
import time
from array import array
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

import apsw

from kvcore.plugin import (
    MAX_KEY_BYTES,
    TOKENS_ROW,
    ZERO,
    ApplyResult,
    ApplyStatus,
    Capability,
    ChangeRecord,
    ChangeRecordHeader,
    Commit,
    DiskFullError,
    Entry,
    HighWatermarks,
    IdentityTracker,
    KeyRange,
    Limits,
    Mutation,
    PurgeResult,
    RecordId,
    RejectedByStoreError,
    ScanPage,
    Snapshot,
    Status,
    Store,
    Transaction,
    UnavailableError,
    UnreadableEntry,
    Version,
    build_change_record,
    evaluate_mutation,
    version_ms,
)
from kvcore_store_sqlite import CAPABILITIES, changelog, listing, purge, rows
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.errors import disk_full, translate_errors, unavailable
from kvcore_store_sqlite.fences import find_fences
from kvcore_store_sqlite.results import edit_page
from kvcore_store_sqlite.schema import BackupSeries, read_backup_series, read_identity
from kvcore_store_sqlite.scrub import check_layout, read_layout
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.snapshots import read_snapshot, write_commit
from kvcore_store_sqlite.sql import statement
from kvcore_store_sqlite.writer import DiskWriter, WorkResult

_LIMITS: Final = Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=64 << 20)
_APPLIED: Final = ApplyStatus.APPLIED
_RECENT_COMMIT_S: Final = 1.0
"""How long a successful commit counts as a sign that the store can write."""
_LOCK_SHARE: Final = 0.8
"""The part of its deadline for which a write waits for a lock. The rest is for the write itself."""
_MIN_FREE_BYTES: Final = 64 << 10
"""With fewer free bytes than this, `ping` reports that the disk is full."""


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


@asynccontextmanager
async def open_sqlite(settings: SqliteSettings, tracker: IdentityTracker | None = None) -> AsyncIterator[SqliteStore]:
    """Open the database and yield the store.

    Raises:
        SettingsError: the path cannot be used.
    """
    # Opening may wait for another program's lock, or recover a large write-ahead log, so it runs in a thread.
    opening = asyncio.create_task(asyncio.to_thread(DatabaseFile, Path(settings.path)))
    try:
        database = await asyncio.shield(opening)
    except asyncio.CancelledError:
        database = await opening  # a thread cannot be cancelled, so wait for it and close what it has opened
        database.close()
        raise

    store = SqliteStore(database, settings)
    try:
        if tracker is not None:
            with translate_errors(unavailable("not-applied")):
                tracker.observe(read_identity(database.reader))
        yield store
    finally:
        await store.aclose()


class SqliteStore(Store, Status):
    """The store: see `kvcore.plugin.Store`."""

    capabilities: ClassVar[frozenset[Capability]] = CAPABILITIES

    def __init__(
        self, database: DatabaseFile, settings: SqliteSettings, *, now_ms: Callable[[], int] = _now_ms
    ) -> None:
        self.settings = settings
        self._database = database
        self._connection = database.writer
        self._reader = database.reader
        self._damage = database.damage
        self._now_ms = now_ms
        self._writer = DiskWriter(database, lock_timeout_s=0.5)

        self._refused_bytes = 0
        """The size of the last write that did not fit, or 0. `ping` reports a full disk until this much fits."""
        self.backup_warnings: dict[str, str] = {}
        """What is wrong with the scheduled backups, by topic. `backups.BackupSchedule` keeps this up to date."""
        self.change_number_at_start: int | None = None
        """The number of the newest record in the change log when the store was opened. None: the log is damaged."""

        with suppress(UnavailableError), self._damage.reading():
            self.change_number_at_start = changelog.read_last_number(self._reader)

    @property
    def limits(self) -> Limits:
        """The largest key and value."""
        return _LIMITS

    def set_deadline(self, deadline_s: float) -> None:
        """Tell the store after how many seconds the node cancels its calls.

        A write stops waiting for another program's lock shortly before then. A cancelled call would count as an outage
        of the store, and so would open its circuit breaker.
        """
        self._writer.lock_timeout_s = _LOCK_SHARE * deadline_s

    def read_backup_series(self) -> BackupSeries:
        """Return what ties the database to its scheduled backups."""
        with self._damage.reading():
            return read_backup_series(self._reader)

    async def begin_backup_series(self) -> None:
        """Give the following backups a new id, so that they never displace the earlier backups."""
        await self._writer.run(partial(self._execute, "new_backup_series", ()), frees_space=True)

    def warnings(self) -> Sequence[str]:
        """Return warnings about damage, failing checkpoints and backups."""
        warnings = [self._damage.warning, self._database.checkpoint_problem, *self.backup_warnings.values()]
        return list(dict.fromkeys(filter(None, warnings)))

    async def aclose(self) -> None:
        """Close the store after a running commit. May be called again."""
        with translate_errors(unavailable("unknown")):
            await self._writer.aclose()

    # --- reading ------------------------------------------------------------------------------------------------------

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries of the keys. If the values are large, return only the entries of the first keys."""
        with self._damage.reading():
            entries = rows.read(self._reader, keys)
        self._damage.observe(keys, entries)
        return entries

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        """Return up to `limit` existing keys. The page ends early after many long keys or many expired keys."""
        with self._damage.reading(), self._reader:
            page = listing.scan(self._reader, key_range, limit, self._now_ms(), self._damage)
        return page  # noqa: RET504 - mypy assumes that the connection may swallow an error

    async def log_watermarks(self) -> HighWatermarks:
        """Return the high watermark of the change log."""
        with self._damage.reading():
            epoch, number, purge_horizon = self._reader.execute(statement("log_watermarks")).get
        return HighWatermarks(epoch=epoch, numbers=(number,), purge_horizon=purge_horizon)

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        """Return the headers of records."""
        with self._damage.reading():
            return [changelog.read_header(self._reader, number) for _, number in ids]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        """Return records of the change log."""
        with self._damage.reading():
            return [changelog.read_record(self._reader, number, self._damage) for _, number in ids]

    async def expiring(self, after_ms: int, until_ms: int) -> dict[str, Version] | None:
        """Return the keys that expire within a span of time, or None if they are too many."""
        with self._damage.reading():
            return listing.find_expiring(self._reader, after_ms, until_ms)

    async def log_snapshot[T](self, read: Callable[[SqliteStore], Awaitable[T]]) -> T:
        """Call `read` in one read transaction, so that it does not see a commit that the thread finishes meanwhile."""
        with self._damage.reading():
            return changelog.run_in_transaction(self._reader, read(self))

    # --- writing ------------------------------------------------------------------------------------------------------

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Apply mutations in one transaction, and return when it is durable.

        On a full disk, a call that only deletes may be split into several transactions.
        """
        try:
            results = await self._writer.run(
                partial(self._write, mutations), frees_space=lambda: not _has_puts(mutations)
            )
        except DiskFullError:
            if _has_puts(mutations):
                self._refused_bytes = sum(mutation.size_bytes for mutation in mutations)
            elif len(mutations) > 1:
                return await self._delete_in_halves(mutations)
            raise

        if self._refused_bytes and _has_puts(mutations):
            self._refused_bytes = 0
        return results

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        """Run a transaction, and return when it is on the disk. A read-only transaction does not wait for writes."""
        if transaction.read_only:
            with self._damage.reading(), self._reader:
                snapshot = read_snapshot(self._reader, transaction, self._damage)
            decide(snapshot)
            return

        commit = Commit()

        def work() -> WorkResult[None]:
            nonlocal commit
            commit = decide(read_snapshot(self._connection, transaction, self._damage))
            for mutation in commit.writes:
                if reason := _LIMITS.size_error(mutation):
                    raise RejectedByStoreError(reason)

            write_commit(self._connection, commit, self._now_ms())
            return WorkResult(None, has_changes=bool(commit.writes or commit.results))

        try:
            await self._writer.run(work, frees_space=lambda: transaction.frees_space or self._counts_as_delete(commit))
        except DiskFullError:
            self._refused_bytes = sum(mutation.size_bytes for mutation in commit.writes)
            self._refused_bytes += sum(len(result.data) for result in commit.results.values())
            raise

        if self._refused_bytes and _has_puts(commit.writes):
            self._refused_bytes = 0

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        """Add a prefix fence. It is part of a deletion, so it may use the disk reserve."""
        await self._writer.run(partial(self._execute, "fence", (version, prefix)), frees_space=True)

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        """Free up to `limit` expired values and old rows. If there are none, nothing is written.

        The node calls this every second, so the store's other periodic work is here too.
        """
        await self._writer.checkpoint_if_due()
        self._damage.forget_replaced_keys(self._reader)

        try:
            return await self._writer.run(partial(self._purge, before, limit), frees_space=True, in_thread=True)
        except DiskFullError:
            if limit <= 1:
                raise
        # A purge needs disk space too, and this one did not fit. Try a smaller one.
        return await self.purge(before, limit // 2)

    async def edit_results(self, position: bytes, edit: Callable[[bytes, bytes], bytes | None]) -> bytes | None:
        """Edit the next saved results. That is part of an erasure, so it may use the disk reserve."""
        return await self._writer.run(
            lambda: WorkResult(*edit_page(self._connection, position, edit)), frees_space=True
        )

    async def check_scrub(self) -> None:
        """Refuse a file whose layout another program has changed."""
        with self._damage.reading():
            layout = read_layout(self._reader)
        check_layout(layout)

    async def scrub(self, position: int) -> int | None:
        """Clear the unused bytes in the next part of the file. `position` is the number of the last cleared page."""
        next_page = await self._writer.scrub(position + 1)
        return None if next_page is None else next_page - 1

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records from the change log."""
        if ids:
            numbers = apsw.carray(array("q", (id_.number for id_ in ids)))
            await self._writer.run(partial(self._execute, "trim_log", (numbers,)), frees_space=True, in_thread=True)

    async def ping(self) -> str:
        """Test reading. Also test writing, unless a commit in the last second has shown that writing works.

        Raises:
            DiskFullError: there is no space for new values.
        """
        with self._damage.reading():
            self._reader.pragma("page_count")
        self._damage.forget_replaced_keys(self._reader)

        has_recent_commit = (
            time.monotonic() - self._writer.committed_at <= _RECENT_COMMIT_S and self._database.is_in_place()
        )
        if self._refused_bytes or not has_recent_commit:
            has_space = await self._writer.run(self._test_write, frees_space=True)
            if not has_space:
                raise disk_full()

        return f"SQLite {apsw.sqlite_lib_version()}"

    async def _delete_in_halves(self, mutations: Sequence[Mutation]) -> list[ApplyResult]:
        """Apply deletes that do not fit on the disk together. The first half frees space for the second half."""
        middle = len(mutations) // 2
        first = await self.apply(mutations[:middle])
        try:
            return [*first, *await self.apply(mutations[middle:])]
        except UnavailableError as error:
            raise error.after(may_have_applied=True) from None

    # --- in a transaction: see `writer.Work` --------------------------------------------------------------------------

    def _write(self, mutations: Sequence[Mutation]) -> WorkResult[list[ApplyResult]]:
        """Write the rows of mutations and their record in the change log."""
        allowed, unapplied = self._check_rules(mutations)
        written = rows.write(self._connection, allowed)
        record = build_change_record(written)

        # Mutations that have lost against the stored version still need a result, or may repair a damaged entry.
        if len(record) + len(unapplied) < len(mutations):
            losers = [write for write in mutations if write.key not in record and write.key not in unapplied]
            stored = self._read_intact(losers)
            repairs = [mutation for mutation in losers if self._repairs(mutation, stored.get(mutation.key))]
            rows.put(self._connection, repairs)
            record = {**record, **build_change_record(repairs)}

            for mutation in losers:
                if mutation.key not in record:
                    unapplied[mutation.key] = evaluate_mutation(mutation, stored.get(mutation.key), self._now_ms())

        changelog.append(self._connection, record)

        results = [unapplied.get(write.key) or ApplyResult(_APPLIED, write.entry.version) for write in mutations]
        return WorkResult(results, has_changes=bool(record))

    def _repairs(self, mutation: Mutation, stored: Entry | None) -> bool:
        """Return True if a mutation has lost only against a damaged entry. `stored` is from `_read_intact`."""
        if stored is None:
            return True
        if mutation.restored and stored.version == mutation.version:  # an import may have the value undamaged
            return isinstance(rows.read(self._connection, [mutation.key])[0], UnreadableEntry)
        return stored.version < mutation.version

    def _check_rules(self, mutations: Sequence[Mutation]) -> tuple[list[Mutation], dict[str, ApplyResult]]:
        """Return the mutations that may be written if their versions are newer, and the results of others by key.

        `rows.write` only compares versions, so the other rules are checked here. They stop a probe, and a mutation that
        is too large, that is below a prefix fence or the purge horizon, or that restores an entry which a later write
        has replaced.
        """
        purge_horizon, has_fences = self._connection.execute(statement("horizon")).get
        fences: dict[str, Version] = {}
        if has_fences:
            fences = find_fences(self._connection, ((mutation.key, mutation.version) for mutation in mutations))

        allowed, doubtful = [], []
        unapplied: dict[str, ApplyResult] = {}
        for mutation in mutations:
            version = mutation.entry.version
            if reason := _LIMITS.size_error(mutation):
                unapplied[mutation.key] = ApplyResult(ApplyStatus.REJECTED, ZERO, reason)
            elif mutation.key in fences or mutation.restored or version < purge_horizon or version == ZERO:
                doubtful.append(mutation)
            else:
                allowed.append(mutation)
        if not doubtful:
            return allowed, unapplied

        stored = self._read_intact(doubtful)
        now_ms = self._now_ms()
        for mutation in doubtful:
            fence = fences.get(mutation.key, ZERO)
            result = evaluate_mutation(mutation, stored.get(mutation.key), now_ms, [fence], purge_horizon)
            if result.status is ApplyStatus.SUPERSEDED:
                unapplied[mutation.key] = result
        return [mutation for mutation in mutations if mutation.key not in unapplied], unapplied

    def _read_intact(self, mutations: Sequence[Mutation]) -> dict[str, Entry]:
        """Return the stored metadata of the keys of mutations, except metadata that is damaged."""
        stored = rows.read_metadata(self._connection, [mutation.key for mutation in mutations])
        return {key: entry for key, entry in stored.items() if not isinstance(entry, UnreadableEntry)}

    def _counts_as_delete(self, commit: Commit) -> bool:
        """Return True if a commit may use the space that is kept for deletes.

        A conditional delete that fails writes nothing but the saved result for its idempotency key. That delete
        must get its response on a full disk too. But a failed conditional put looks the same here, and many failed puts
        could use up the space that deletes need. So a commit that only saves results may use half of that space.

        A change of the tokens counts as a delete, so that an operator can revoke the token that has filled the disk.
        """
        if commit.writes:
            return commit.writes[0].key == TOKENS_ROW or not _has_puts(commit.writes)
        return self._database.space.has_half_the_spare_space()

    def _execute(self, name: str, bindings: apsw.Bindings) -> WorkResult[None]:
        self._connection.execute(statement(name), bindings)
        return WorkResult(None, has_changes=self._connection.changes() > 0)

    def _purge(self, before: Version, limit: int) -> WorkResult[PurgeResult]:
        result = purge.purge(self._connection, now_ms=self._now_ms(), before_ms=version_ms(before), limit=limit)
        return WorkResult(result, has_changes=result.removed > 0)

    def _test_write(self) -> WorkResult[bool]:
        # A value is written twice: to the write-ahead log, then to the database file.
        has_space = self._database.space.has_space(_MIN_FREE_BYTES + 2 * self._refused_bytes)
        if has_space:
            self._refused_bytes = 0
            # Write a page of the database without changing its content.
            self._connection.pragma("user_version", self._connection.pragma("user_version"))
        return WorkResult(has_space, has_changes=has_space)


def _has_puts(mutations: Sequence[Mutation]) -> bool:
    return any(mutation.entry.value is not None and mutation.entry.version != ZERO for mutation in mutations)
