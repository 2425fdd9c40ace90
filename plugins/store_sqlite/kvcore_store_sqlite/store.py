"""The store "sqlite".

The event loop writes the rows of a transaction, which takes some microseconds each. Only COMMIT, which waits for the disk,
runs in a thread. Running everything in the thread would be slower: the driver releases the interpreter's lock for each row, and
getting it back from a busy event loop takes milliseconds (see `disk_thread`).

There is one transaction at a time. Nothing is awaited between its first row and the start of its commit, and a commit always
finishes, even if its caller is cancelled. Reads use another connection, and run in the event loop too.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

import apsw
import msgspec

from kvcore.backends import (
    MAX_KEY_BYTES,
    Ability,
    Limits,
    Listed,
    LogEnds,
    Purged,
    Record,
    RecordHead,
    RecordId,
    Scanned,
    StoreStats,
    record_of,
)
from kvcore.errors import DiskFullError, UnavailableError
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, Version, is_final, judge, version_ms
from kvcore_store_sqlite import changelog, purging, rows
from kvcore_store_sqlite.database import Database
from kvcore_store_sqlite.keyrange import key_range
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.sql import migrations, statement
from kvcore_store_sqlite.transactions import Transactions
from kvcore_store_sqlite.translating import disk_full, translating, unavailable

__all__ = ("SqliteStore", "open_sqlite")

_LIMITS: Final = Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=64 << 20)
_PROOF_S: Final = 1.0
"""How long a successful commit counts as a sign that the store can write."""
_MOST_LOOKED_AT: Final = 4_000
_MOST_CHARACTERS: Final = 1 << 20
"""A call of `scan` stops after this many keys or characters, which take a few milliseconds."""
_MIN_ROOM_BYTES: Final = 64 << 10
"""With less room than this, the disk counts as full."""
_OUTCOMES: Final = msgspec.json.Decoder(Outcome)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


@asynccontextmanager
async def open_sqlite(settings: SqliteSettings) -> AsyncIterator[SqliteStore]:
    """Open the database and yield the store.

    Raises:
        SettingsError: the path cannot be used.
    """
    store = SqliteStore(Database(Path(settings.path)))
    try:
        yield store
    finally:
        await store.aclose()


class SqliteStore:
    """The store: see `kvcore.backends.Store`."""

    abilities: ClassVar[frozenset[Ability]] = frozenset(
        {Ability.DURABLE, Ability.LISTING, Ability.FENCES, Ability.IDEMPOTENCY, Ability.CHANGES}
    )

    def __init__(self, database: Database, *, now_ms: Callable[[], int] = _now_ms) -> None:
        self._database = database
        self._writer = database.writer
        self._reader = database.reader
        self._now_ms = now_ms
        self._transactions = Transactions(database)
        self._refused_bytes = 0
        """The size of the last puts if they did not fit. The disk counts as full until they would."""

    @property
    def limits(self) -> Limits:
        """The largest key and value."""
        return _LIMITS

    async def aclose(self) -> None:
        """Close the store after a running commit. May be called again."""
        with translating(unavailable("unknown")):
            await self._transactions.aclose()

    # --- reading ------------------------------------------------------------------------------------------------------

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        """Return the entries of the keys, or of the first ones."""
        with translating(unavailable("not-applied")):
            return rows.read(self._reader, keys)

    async def versions(self, keys: Sequence[str]) -> Sequence[Version | None]:
        """Return the versions of the keys."""
        with translating(unavailable("not-applied")):
            found = rows.held(self._reader, keys)
        return [found[key].version if key in found else None for key in keys]

    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        """Return up to `limit` existing keys. A call ends early after many deleted or long keys."""
        start, stop = key_range(prefix, after)
        now, most = self._now_ms(), max(limit, _MOST_LOOKED_AT) + 1
        bindings = {"start": start, "stop": stop, "most": most}
        listed: list[Listed] = []
        characters = 0
        with translating(unavailable("not-applied")):
            for number, row in enumerate(self._reader.execute(statement("scan"), bindings), start=1):
                if len(listed) == limit or number == most or characters > _MOST_CHARACTERS:
                    return Scanned(listed, after)
                after, _, size_bytes, _, expires_at_ms = row
                characters += len(after)
                if size_bytes is not None and (expires_at_ms is None or expires_at_ms > now):
                    listed.append(Listed(*row))
        return Scanned(listed, None)

    async def stats(self) -> StoreStats:
        """Return the size of the database file. Finding the newest version would be too slow."""
        with translating(unavailable("not-applied")):
            return StoreStats(size_bytes=self._reader.pragma("page_count") * self._reader.pragma("page_size"))

    async def log_ends(self) -> LogEnds:
        """Return where the change log ends."""
        with translating(unavailable("not-applied")):
            epoch, number = self._reader.execute(statement("log_ends")).get
        return LogEnds(epoch=epoch, numbers=(number,))

    async def log_heads(self, ids: Sequence[RecordId]) -> Sequence[RecordHead | None]:
        """Return the times and sizes of records."""
        with translating(unavailable("not-applied")):
            return [changelog.head(self._reader, number) for _, number in ids]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[Record | None]:
        """Return records of the change log."""
        with translating(unavailable("not-applied")):
            return [changelog.record(self._reader, number) for _, number in ids]

    # --- writing ------------------------------------------------------------------------------------------------------

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        """Apply mutations in one transaction. Return when it is on the disk. On a full disk, deletes may take several."""
        if all(mutation.entry.value is None for mutation in mutations):
            return await self._delete(mutations)
        try:
            outcomes = await self._transactions.run(partial(self._write, mutations), frees=False)
        except DiskFullError:
            self._refused_bytes = sum(mutation.size_bytes for mutation in mutations)
            raise
        self._refused_bytes = 0
        return outcomes

    async def fence(self, prefix: str, version: Version) -> None:
        """Add a fence."""
        await self._transactions.run(partial(self._execute, "fence", (version, prefix)), frees=True)

    async def purge(self, before: Version, limit: int) -> Purged:
        """Free up to `limit` expired values and old rows. If there are none, nothing is written."""
        try:
            return await self._transactions.run(partial(self._purge, before, limit), frees=True, in_thread=True)
        except DiskFullError:
            if limit <= 1:
                raise
        return await self.purge(before, limit // 2)

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records from the change log."""
        if ids:
            numbers = apsw.carray(array("q", (id_.number for id_ in ids)))
            await self._transactions.run(partial(self._execute, "trim_log", (numbers,)), frees=True, in_thread=True)

    async def ping(self) -> str:
        """Read, and write if there was no commit in the last second.

        Raises:
            DiskFullError: there is no room for new values.
        """
        await self.stats()
        is_proven = time.monotonic() - self._transactions.committed_at <= _PROOF_S and self._database.is_in_place()
        if (self._refused_bytes or not is_proven) and not await self._transactions.run(self._prove, frees=True):
            raise disk_full()
        return f"SQLite {apsw.sqlite_lib_version()}"

    async def _delete(self, mutations: Sequence[Mutation]) -> list[Outcome]:
        try:
            return await self._transactions.run(partial(self._write, mutations), frees=True)
        except DiskFullError:
            if len(mutations) <= 1:
                raise
        middle = len(mutations) // 2
        first = await self._delete(mutations[:middle])
        try:
            return first + await self._delete(mutations[middle:])
        except UnavailableError as error:
            raise error.after(may_have_applied=True) from None

    # --- in a transaction: see `transactions.Work` --------------------------------------------------------------------

    def _write(self, mutations: Sequence[Mutation]) -> tuple[list[Outcome], bool]:
        now = self._now_ms()
        answers = self._answers([mutation.request_id for mutation in mutations if mutation.request_id])
        allowed = [one for one in mutations if one.request_id not in answers and not _too_large(one)]
        if superseded := self._superseded(allowed, now):
            allowed = [mutation for mutation in allowed if mutation.key not in superseded]
        written = rows.write(self._writer, allowed, now)
        changelog.append(self._writer, record_of(one for one in allowed if one.key in written))
        held = rows.held(self._writer, [mutation.key for mutation in mutations if mutation.key not in written])
        outcomes = [
            answers.get(mutation.request_id)
            or superseded.get(mutation.key)
            or (_written(mutation, now) if mutation.key in written else _unwritten(mutation, held, now))
            for mutation in mutations
        ]
        remembered = self._remember(mutations, outcomes, answers)
        changed = bool(written) or remembered
        return outcomes, changed

    def _superseded(self, mutations: Sequence[Mutation], now: int) -> dict[str, Outcome]:
        """Return the outcomes of the writes that a fence or a later write stops, by key. The statements check neither."""
        oldest = min(filter(None, [mutation.fenced_above for mutation in mutations]), default=None)
        fences: list[tuple[Version, str]] = list(self._writer.execute(statement("fences"), (oldest,)))
        checked = [mutation for mutation in mutations if fences or mutation.restored]
        held = rows.held(self._writer, [mutation.key for mutation in checked])
        stopped: dict[str, Outcome] = {}
        for mutation in checked:
            versions = [version for version, prefix in fences if mutation.key.startswith(prefix)]
            outcome = judge(mutation, held.get(mutation.key), now, versions)
            if outcome.verdict is Verdict.SUPERSEDED:
                stopped[mutation.key] = outcome
        return stopped

    def _answers(self, request_ids: Sequence[bytes]) -> dict[bytes, Outcome]:
        """Return the remembered outcomes of requests."""
        if not request_ids:
            return {}
        known = self._writer.execute(statement("answers"), (apsw.carray(tuple(request_ids)),))
        return {request_id: _OUTCOMES.decode(outcome) for request_id, outcome in known}

    def _remember(self, mutations: Sequence[Mutation], outcomes: Sequence[Outcome], known: Collection[bytes]) -> bool:
        """Store the final outcomes of new requests. Return True if there were any."""
        final = [
            (mutation.request_id, version_ms(mutation.version), msgspec.json.encode(outcome).decode())
            for mutation, outcome in zip(mutations, outcomes, strict=True)
            if mutation.request_id and mutation.request_id not in known and is_final(mutation, outcome)
        ]
        if final:
            self._writer.executemany(statement("answer"), final)
        return bool(final)

    def _execute(self, name: str, bindings: apsw.Bindings) -> tuple[None, bool]:
        self._writer.execute(statement(name), bindings)
        return None, self._writer.changes() > 0

    def _purge(self, before: Version, limit: int) -> tuple[Purged, bool]:
        purged = purging.purge(self._writer, now_ms=self._now_ms(), before_ms=version_ms(before), limit=limit)
        return purged, purged.removed > 0

    def _prove(self) -> tuple[bool, bool]:
        # A value is written twice: to the write-ahead log, then to the database file.
        has_room = self._database.space.has_room(_MIN_ROOM_BYTES + 2 * self._refused_bytes)
        if has_room:
            self._refused_bytes = 0
            self._writer.pragma("user_version", max(migrations()))
        return has_room, has_room


def _too_large(mutation: Mutation) -> str:
    """Return why a mutation is too large, or an empty text."""
    if len(mutation.entry.value or b"") > _LIMITS.max_value_bytes:
        return f"the value is larger than {_LIMITS.max_value_bytes} bytes"
    key = mutation.key
    if len(key) * 4 > _LIMITS.max_key_bytes and len(key.encode()) > _LIMITS.max_key_bytes:
        return f"the key is longer than {_LIMITS.max_key_bytes} bytes"
    return ""


def _written(mutation: Mutation, now: int) -> Outcome:
    return Outcome(Verdict.APPLIED, mutation.version, mutation.entry.is_live(now))


def _unwritten(mutation: Mutation, entries: Mapping[str, Entry], now: int) -> Outcome:
    """Return the outcome of a mutation that was not written."""
    held = entries.get(mutation.key)
    if why := _too_large(mutation):
        exists = held is not None and held.is_live(now)
        return Outcome(Verdict.REJECTED, ZERO if held is None else held.version, exists, why)
    return judge(mutation, held, now)
