"""Edits the saved results of idempotency keys, for an erasure."""

from collections.abc import Callable
from typing import Final

from psycopg.types.numeric import Int8

from kvcore_store_cockroach.pool import Database
from kvcore_store_cockroach.sql import ByteaArray

_STEP_ROWS: Final = 2000
_STEP_BYTES: Final = 256 << 10


async def edit_results(
    database: Database, position: bytes, edit: Callable[[bytes, bytes], bytes | None]
) -> bytes | None:
    """Take a step of `Store.edit_results`. The position is the last digest that is done."""
    limits = {"limit": Int8(_STEP_ROWS), "max_bytes": Int8(_STEP_BYTES)}
    stored: dict[bytes, bytes] = dict(await database.run("list_results", {"after": position, **limits}))
    edited = {digest: new for digest, old in stored.items() if (new := edit(digest, old)) is not None}

    if edited:
        parameters = {
            "digests": ByteaArray(edited),
            "old_results": ByteaArray(stored[digest] for digest in edited),
            "new_results": ByteaArray(edited.values()),
        }
        updated = await database.run("update_results", parameters)
        if len(updated) < len(edited):  # another erasure or a purge came first, so read these results again
            return position

    return max(stored, default=None)
