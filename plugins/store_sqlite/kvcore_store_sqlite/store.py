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
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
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
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, Version, is_final, judge
from kvcore_store_sqlite import changelog, rows
from kvcore_store_sqlite.database import Database
from kvcore_store_sqlite.disk_thread import DiskThread
from kvcore_store_sqlite.keyrange import key_range
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.sql import migrations, statement
from kvcore_store_sqlite.translating import read_only, translating, unavailable

__all__ = ("SqliteStore", "open_sqlite")

_LIMITS: Final = Limits(max_key_bytes=MAX_KEY_BYTES, max_value_bytes=64 << 20)
_PROOF_S: Final = 1.0
"""How long a successful commit counts as a sign that the store can write."""
_MOST_LOOKED_AT: Final = 4_000
_MOST_CHARACTERS: Final = 1 << 20
"""A call of `scan` stops after this many keys or characters, which take a few milliseconds."""
_PURGE_BYTES: Final = 16 << 20
"""A purge stops after this many bytes of keys and values, since SQLite reads a value to free it."""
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
        {Ability.DURABLE, Ability.LISTING, Ability.IDEMPOTENCY, Ability.CHANGES}
    )

    def __init__(self, database: Database, *, now_ms: Callable[[], int] = _now_ms) -> None:
        self._database = database
        self._writer = database.writer
        self._reader = database.reader
        self._now_ms = now_ms
        self._thread = DiskThread()
        self._committed_at = float("-inf")
        self._closed = False

    @property
    def limits(self) -> Limits:
        """The largest key and value."""
        return _LIMITS

    async def aclose(self) -> None:
        """Close the store after a running commit. May be called again."""
        if self._closed:
            await self._thread.turn()
            return
        self._closed = True
        self._reader.close()
        try:
            await self._thread.run(self._close)
        finally:
            self._thread.shutdown()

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
        """Apply mutations in one transaction. Return when it is on the disk."""
        await self._turn()
        with translating(read_only("not-applied")):
            outcomes, changed = self._write(mutations)
        if changed:
            await self._thread.run(self._commit)
        return outcomes

    async def purge(self, before: Version, limit: int) -> Purged:
        """Remove up to `limit` tombstones, expired entries and outcomes, and at most about 16 MiB, since writes wait."""
        await self._turn()
        removed = await self._thread.run(partial(self._purge, before, limit))
        return Purged(removed, more=removed > 0)

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        """Remove records from the change log."""
        if ids:
            await self._turn()
            await self._thread.run(partial(self._trim_log, ids))

    async def ping(self) -> str:
        """Read, and write if there was no commit in the last second."""
        await self.stats()
        if time.monotonic() - self._committed_at > _PROOF_S or not self._database.is_in_place():
            await self._turn()
            await self._thread.run(self._prove)
        return f"SQLite {apsw.sqlite_lib_version()}"

    async def _turn(self) -> None:
        """Wait for the turn to write: see `DiskThread.turn`."""
        await self._thread.turn()
        if self._closed:
            raise unavailable("not-applied")("it has been closed")

    # --- on the event loop's thread, in the caller's turn -------------------------------------------------------------

    def _write(self, mutations: Sequence[Mutation]) -> tuple[list[Outcome], bool]:
        """Write rows in a new transaction. The second result says whether it changed anything, and is still open."""
        now = self._now_ms()
        changed = False
        try:
            self._database.begin()
            answers = self._answers([mutation.request_id for mutation in mutations if mutation.request_id])
            allowed = [one for one in mutations if one.request_id not in answers and not _too_large(one)]
            written = rows.write(self._writer, allowed, now)
            changelog.append(self._writer, record_of(one for one in allowed if one.key in written))
            held = rows.held(self._writer, [mutation.key for mutation in mutations if mutation.key not in written])
            outcomes = [
                answers.get(mutation.request_id)
                or (_written(mutation, now) if mutation.key in written else _unwritten(mutation, held, now))
                for mutation in mutations
            ]
            remembered = self._remember(mutations, outcomes, answers)
            changed = bool(written) or remembered
        finally:
            if not changed:
                self._roll_back()
        return outcomes, changed

    def _answers(self, request_ids: Sequence[bytes]) -> dict[bytes, Outcome]:
        """Return the remembered outcomes of requests."""
        if not request_ids:
            return {}
        known = self._writer.execute(statement("answers"), (apsw.carray(tuple(request_ids)),))
        return {request_id: _OUTCOMES.decode(outcome) for request_id, outcome in known}

    def _remember(self, mutations: Sequence[Mutation], outcomes: Sequence[Outcome], known: Collection[bytes]) -> bool:
        """Store the final outcomes of new requests. Return True if there were any."""
        final = [
            (mutation.request_id, _written_ms(mutation.version), msgspec.json.encode(outcome).decode())
            for mutation, outcome in zip(mutations, outcomes, strict=True)
            if mutation.request_id and mutation.request_id not in known and is_final(mutation, outcome)
        ]
        if final:
            self._writer.executemany(statement("answer"), final)
        return bool(final)

    # --- on either, but only in turn ----------------------------------------------------------------------------------

    def _roll_back(self) -> None:
        if self._writer.in_transaction:  # SQLite rolls back after some errors
            self._writer.execute("ROLLBACK")

    # --- on the writer's thread ---------------------------------------------------------------------------------------

    def _commit(self) -> None:
        with translating(read_only("unknown")):
            try:
                self._writer.execute("COMMIT")
            except BaseException:
                self._committed_at = float("-inf")
                self._roll_back()
                raise
        self._committed_at = time.monotonic()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        try:
            self._database.begin()
            yield
            self._writer.execute("COMMIT")
        finally:
            self._roll_back()

    def _purge(self, before: Version, limit: int) -> int:
        bindings = {"before": before[:12], "before_ms": _written_ms(before), "bytes": _PURGE_BYTES}
        removed = 0
        with translating(read_only("unknown")), self._transaction():
            for table in rows.TABLES:
                # One row for all keys: each row would have to wait for the interpreter's lock.
                keys, expired = self._writer.execute(
                    statement("ended", table), bindings | {"limit": limit - removed}
                ).get
                self._writer.execute(statement("purge", table), (keys,))
                removed += self._writer.changes()
                changelog.append(self._writer, msgspec.json.decode(expired))
            self._writer.execute(statement("purge_answered"), bindings | {"limit": limit - removed})
            return removed + self._writer.changes()

    def _trim_log(self, ids: Sequence[RecordId]) -> None:
        with translating(read_only("unknown")), self._transaction():
            self._writer.execute(statement("trim_log"), (apsw.carray(array("q", (id_.number for id_ in ids))),))

    def _prove(self) -> None:
        with translating(read_only("not-applied")), self._transaction():
            self._writer.pragma("user_version", len(migrations()))
        self._committed_at = time.monotonic()

    def _close(self) -> None:
        with translating(unavailable("unknown")):
            self._database.close()


def _written_ms(version: Version) -> int:
    return int(version[:12], 16)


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
