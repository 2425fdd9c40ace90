"""Transactions in two round trips: the first locks the keys and reads them, and the second writes and commits."""

import time
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Any, Final

import psycopg
from psycopg.rows import TupleRow
from psycopg.types.numeric import Int8

from kvcore.plugin import ZERO, Commit, Entry, RejectedByStoreError, Snapshot, Transaction, UnavailableError
from kvcore_store_cockroach.apply import NO_FENCES, build_entry_parameters, split
from kvcore_store_cockroach.connection import COMMIT, Connection
from kvcore_store_cockroach.errors import IDLE_REMEDY, SlowTransactionError, WrongServerError, format_error
from kvcore_store_cockroach.pipeline import Statement
from kvcore_store_cockroach.pool import Database
from kvcore_store_cockroach.sql import ByteaArray, Int8Array, TextArray

_IDLE_SHARE: Final = 0.625
"""The idle timeout of a transaction, as a fraction of the deadline of store calls.

The server rolls back the transaction of a node that is silent for this long, so that other calls that wait for its
locks can still meet their deadlines. The timeout is not fixed, because the time for sending a large value counts as
silence too, and the deadline grows with the size limit for values.
"""
_MIN_IDLE_TIMEOUT_MS: Final = 500
_MAX_IDLE_TIMEOUT_MS: Final = (1 << 31) - 1
"""The highest value that PostgreSQL takes."""
_MAX_DOUBLED_TIMEOUT_MS: Final = 8_000
"""Each further attempt doubles the idle timeout, up to this value."""
_MESSAGE_BYTES: Final = 1 << 20
"""Larger commits are split, so that the node builds and sends each message within the idle timeout."""
_MAX_COCKROACH_MESSAGE_BYTES: Final = (16 << 20) - 1024
"""CockroachDB closes the connection after a larger message."""


class TransactionRunner:
    """One call of `Store.transact`."""

    def __init__(self, database: Database, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        self._database = database
        self._transaction = transaction
        self._decide = decide

        timeout_ms = int(1000 * _IDLE_SHARE * transaction.deadline_s)
        self._idle_timeout_ms = max(min(timeout_ms, _MAX_IDLE_TIMEOUT_MS), _MIN_IDLE_TIMEOUT_MS)
        self._has_sent_commit = False
        self._may_have_idled = False
        self._accepted_at_ms = 0

        self._snapshot_parameters = {
            "value_keys": TextArray(transaction.value_keys),
            "other_keys": TextArray(key for key in transaction.keys if key not in transaction.value_keys),
            "max_bytes": Int8(transaction.max_bytes),
            "digests": ByteaArray(transaction.digests),
            "fences_after": NO_FENCES if transaction.read_only else ZERO,
        }

    async def run(self) -> None:
        """Run the transaction. See `kvcore.plugin.Store.transact` for its errors."""
        if self._transaction.read_only:
            snapshot = self._parse_snapshot(await self._database.run("snapshot", self._snapshot_parameters))
            self._decide(snapshot)
        else:
            await self._database.call(self._attempt, on_in_doubt=self._check_not_committed, writes=True)

    def _check_not_committed(self) -> None:
        if not self._has_sent_commit:
            return

        message = "the database did not confirm the commit"
        if self._may_have_idled:
            message += f" of a transaction that may have been idle for too long: {IDLE_REMEDY}"
        raise UnavailableError(message, outcome="unknown")

    async def _attempt(self, connection: Connection) -> None:
        """Run the transaction once: lock and read its keys, let `decide` choose the writes, and commit them."""
        self._has_sent_commit = self._may_have_idled = False
        started_at = time.monotonic()
        timeout_ms = self._idle_timeout_ms
        # The node may be merely slow, so its next attempt gets more time.
        self._idle_timeout_ms = max(timeout_ms, min(2 * timeout_ms, _MAX_DOUBLED_TIMEOUT_MS))

        try:
            snapshot = await self._lock_and_read(connection, timeout_ms)
            self._check_acceptance(connection)

            commit = self._decide(snapshot)
            # Commit even without writes if the snapshot has a saved result. After a restart, a primary can show a
            # result that has not reached the standby, and that a failover could still lose. Our commit waits for the
            # standby, so the result is safe before the client gets it.
            if commit.writes or commit.results or snapshot.results:
                await self._commit(connection, snapshot, commit)
        except psycopg.OperationalError as error:
            is_lost_connection = error.sqlstate is None
            self._may_have_idled = is_lost_connection and 1000 * (time.monotonic() - started_at) > timeout_ms
            if self._may_have_idled:
                raise SlowTransactionError(format_error(error)) from error
            raise
        finally:
            await connection.release_locks()

    async def _lock_and_read(self, connection: Connection, timeout_ms: int) -> Snapshot:
        begin = _build_begin(connection, timeout_ms)
        lock = connection.bind("lock_keys", {"keys": TextArray(self._transaction.keys)})
        read = connection.bind("snapshot", self._snapshot_parameters)

        # `read` is sent while the keys are locked. If it is large, it needs a Sync, or this node could look frozen.
        if read.is_large:
            await _send(connection, begin)
            begin = []
        return self._parse_snapshot(await _send(connection, [*begin, lock, read]))

    def _check_acceptance(self, connection: Connection) -> None:
        """Start again on a new connection if the snapshot is the first sign of a `kvctl store accept`.

        A new key must get a version above that time, so that fencing tokens keep growing. The next ping would report
        the time too, but only seconds after the command has returned.
        """
        if self._accepted_at_ms > connection.identity.accepted_at_ms:
            if self._database.servers.is_current(connection):
                self._database.servers.observe_acceptance(self._accepted_at_ms)
            raise WrongServerError("the database was accepted after this connection was opened")

    def _parse_snapshot(self, rows: Sequence[TupleRow]) -> Snapshot:
        """Build a snapshot from three kinds of rows: an entry with its fence, a saved result, or the purge horizon."""
        entries, results, fences = {}, {}, {}
        purge_horizon = ZERO

        for key, version, value, media_type, expires_at_ms, fence, total_bytes, digest, result in rows:
            self._transaction.check_size(total_bytes)
            # A missing key is locked through a placeholder row, whose version is empty.
            if version:
                entries[key] = Entry(version, value, media_type, expires_at_ms)
            if fence and key:
                fences[key] = fence
            elif fence:  # the row without a key uses two columns for the state of the store
                purge_horizon, self._accepted_at_ms = fence, expires_at_ms
            if digest:
                results[digest] = result

        return Snapshot(entries, results, fences, purge_horizon)

    async def _commit(self, connection: Connection, snapshot: Snapshot, commit: Commit) -> None:
        for mutation in commit.writes:
            reason = connection.server.limits.size_error(mutation)
            if reason:
                raise RejectedByStoreError(reason)

        statements = []
        for name, parameters in self._build_statements(snapshot, commit):
            statements.append(connection.bind(name, parameters))
            # If the connection has been dropped, send now, so that the error comes before COMMIT. The transaction can
            # then start again, instead of ending with an unknown outcome.
            if sum(statement.size_bytes for statement in statements) > _MESSAGE_BYTES or connection.was_dropped:
                await _send(connection, statements)
                statements = []

        self._has_sent_commit = True
        await _send(connection, [*statements, COMMIT])

    def _build_statements(self, snapshot: Snapshot, commit: Commit) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the names and parameters of the statements of a commit.

        Every transaction takes its locks in the same order: its keys, then its digests in sorted order, and last a
        partition of the change log. So two transactions cannot deadlock.
        """
        # Missing keys were locked by inserting placeholder rows. Remove those that no write replaces.
        written_keys = (write.key for write in commit.writes)
        unused_placeholders = set(self._transaction.keys).difference(snapshot.entries, written_keys)
        if unused_placeholders:
            yield "delete_placeholders", {"keys": TextArray(unused_placeholders)}

        for results in split(sorted(commit.results.items()), lambda item: len(item[1].data), _MESSAGE_BYTES):
            parameters = {
                "digests": ByteaArray([digest for digest, _ in results]),
                "results": ByteaArray([result.data for _, result in results]),
                "ttls_ms": Int8Array([1000 * result.ttl_s for _, result in results]),
            }
            yield "insert_results", parameters

        # Use one partition for all statements. Two commits that each lock several partitions could deadlock.
        partition = next(self._database.partitions)
        for writes in split(commit.writes, attrgetter("size_bytes"), _MESSAGE_BYTES):
            yield "write_locked", build_entry_parameters(writes, partition)


def _build_begin(connection: Connection, idle_timeout_ms: int) -> list[Statement]:
    """Return the statements that begin a transaction, which the server ends if this process is silent for too long."""
    if connection.server.kind == "CockroachDB":
        timeout = b"SET LOCAL idle_in_transaction_session_timeout = '%dms'" % idle_timeout_ms
        return [Statement(b"BEGIN"), Statement(timeout)]
    return [*connection.build_begin(), connection.bind("transaction_setup", {"timeout_ms": str(idle_timeout_ms)})]


async def _send(connection: Connection, statements: Sequence[Statement]) -> Sequence[TupleRow]:
    is_cockroachdb = connection.server.kind == "CockroachDB"
    if is_cockroachdb and any(statement.size_bytes > _MAX_COCKROACH_MESSAGE_BYTES for statement in statements):
        raise RejectedByStoreError("the keys of the transaction are too large for CockroachDB")
    return await connection.send(statements)
