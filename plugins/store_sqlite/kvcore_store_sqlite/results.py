"""Reads, saves and edits the saved results of idempotency keys. The functions need an open transaction."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import Final
from zlib import crc32

import apsw

from kvcore.plugin import SavedResult, unreadable_result
from kvcore_store_sqlite.damage import KnownDamage
from kvcore_store_sqlite.errors import REPAIR
from kvcore_store_sqlite.sql import statement

_DAMAGED: Final = unreadable_result("it is damaged in the database")
_STEP_ROWS: Final = 500
_STEP_BYTES: Final = 128 << 10
_POSITION_BYTES: Final = 8


def read(connection: apsw.Connection, digests: Sequence[bytes], damage: KnownDamage) -> dict[bytes, bytes]:
    """Return the data of the results that exist, by digest."""
    results = {}
    for digest, checksum, data in connection.execute(statement("get_results"), (apsw.carray(tuple(digests)),)):
        results[digest] = data
        if checksum != crc32(data or b""):
            results[digest] = _DAMAGED
            damage.add(f"the saved result of a request is damaged: {REPAIR}")
    return results


def save(connection: apsw.Connection, results: Mapping[bytes, SavedResult], now_ms: int) -> None:
    """Insert results, given by digest."""
    connection.executemany(
        statement("insert_results"),
        [(digest, now_ms + 1000 * result.ttl_s, crc32(result.data), result.data) for digest, result in results.items()],
    )


def edit_page(
    connection: apsw.Connection, position: bytes, edit: Callable[[bytes, bytes], bytes | None]
) -> tuple[bytes | None, bool]:
    """Take a step of `Store.edit_results`. Return the next position, and whether a result has changed.

    The position is a row id, so that the steps read the table in the order of its pages.
    """
    bindings = {"after": int.from_bytes(position[:_POSITION_BYTES], signed=True), "limit": _STEP_ROWS}
    next_position = None
    updates = []
    size_bytes = 0

    with closing(connection.execute(statement("list_results"), bindings)) as rows:
        for row_id, digest, checksum, data in rows:
            edited = edit(digest, data if checksum == crc32(data or b"") else _DAMAGED)
            if edited is not None:
                updates.append({"id": row_id, "checksum": crc32(edited), "result": edited})

            next_position = row_id.to_bytes(_POSITION_BYTES, signed=True)
            size_bytes += len(data or b"")
            if size_bytes >= _STEP_BYTES:
                break

    connection.executemany(statement("update_result"), updates)
    return next_position, bool(updates)
