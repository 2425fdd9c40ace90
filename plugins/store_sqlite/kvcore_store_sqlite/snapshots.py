"""Reads the snapshot and writes the commit of `transact`. Both need an open transaction."""

from collections.abc import Iterator

import apsw

from kvcore.plugin import ZERO, Commit, Snapshot, Transaction, Version, build_change_record
from kvcore_store_sqlite import changelog, results, rows
from kvcore_store_sqlite.damage import KnownDamage
from kvcore_store_sqlite.fences import find_fences
from kvcore_store_sqlite.sql import statement


def read_snapshot(connection: apsw.Connection, transaction: Transaction, damage: KnownDamage) -> Snapshot:
    """Read the entries, saved results, prefix fences and purge horizon that a transaction needs.

    Raises:
        ResponseTooLargeError: the values exceed `transaction.max_bytes`.
    """
    keys = transaction.keys
    value_keys = transaction.value_keys
    entries = rows.read_metadata(connection, [key for key in keys if key not in value_keys])
    size_bytes = 0
    for key, entry in rows.iterate(connection, [key for key in keys if key in value_keys]):
        if entry is not None:
            entries[key] = entry
            size_bytes += len(entry.value or b"")
        if size_bytes > transaction.max_bytes:
            break
    damage.observe(entries, entries.values())
    transaction.check_size(size_bytes)

    saved = results.read(connection, transaction.digests, damage) if transaction.digests else {}
    purge_horizon, has_fences = connection.execute(statement("horizon")).get
    if transaction.read_only or not has_fences:
        return Snapshot(entries, saved, purge_horizon=purge_horizon)

    # A fence only stops a write from creating a key, so skip the keys that have a value which never expires.
    def iter_bounds() -> Iterator[tuple[str, Version]]:
        for key in keys:
            stored = entries.get(key)
            if stored is None:
                yield key, ZERO
            elif stored.value is None or stored.expires_at_ms is not None:
                yield key, stored.version

    return Snapshot(entries, saved, find_fences(connection, iter_bounds()), purge_horizon)


def write_commit(connection: apsw.Connection, commit: Commit, now_ms: int) -> None:
    """Write the entries, their record in the change log, and the saved results of idempotency keys."""
    rows.put(connection, commit.writes)
    changelog.append(connection, build_change_record(commit.writes))
    if commit.results:
        results.save(connection, commit.results, now_ms)
