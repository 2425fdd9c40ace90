"""The rows of the change log. SQLite allows one writer at a time, so the log needs only one partition."""

import time
from collections.abc import Awaitable
from typing import Final
from zlib import crc32

import apsw
import msgspec

from kvcore.plugin import ChangeRecord, ChangeRecordHeader, json_decoder
from kvcore_store_sqlite.damage import KnownDamage
from kvcore_store_sqlite.errors import REPAIR
from kvcore_store_sqlite.sql import statement

_RECORD_DECODER: Final = json_decoder(ChangeRecord)
_SHORTEN_BYTES: Final = 64 << 10
_KEPT_BYTES: Final = 256 << 10


def append(connection: apsw.Connection, record: ChangeRecord) -> None:
    """Add a record to the log in the open transaction. An empty record is not added."""
    if record:
        encoded = msgspec.json.encode(record)
        now_us = time.time_ns() // 1000
        connection.execute(statement("log"), (now_us, len(record), crc32(encoded), encoded))


def read_header(connection: apsw.Connection, number: int) -> ChangeRecordHeader | None:
    """Return the header of a record, if it exists."""
    row = connection.execute(statement("log_header"), (number,)).get
    return None if row is None else ChangeRecordHeader(*row)


def read_last_number(connection: apsw.Connection) -> int:
    """Return the number of the newest record. It grows with every commit that changes a key."""
    return connection.execute("SELECT max(number) FROM kvcore_changes").get or 0


def read_record(connection: apsw.Connection, number: int, damage: KnownDamage) -> ChangeRecord | None:
    """Return a record, if it exists. A damaged record counts as missing, so the cursors that need it expire."""
    checksum, encoded = connection.execute(statement("log_record"), (number,)).get or (None, b"")
    if checksum == crc32(encoded or b""):
        record: ChangeRecord = _RECORD_DECODER.decode(encoded)
        return record

    if checksum is not None:
        damage.add(f"a record of the change log is damaged: {REPAIR}")
    return None


def run_in_transaction[T](connection: apsw.Connection, reading: Awaitable[T]) -> T:
    """Run a coroutine in a read transaction, without giving the event loop a turn.

    All reads of the process share the connection. If another task ran meanwhile, it would miss the newest commits.
    """
    steps = reading.__await__()
    connection.execute("BEGIN")
    try:
        next(steps)
    except StopIteration as finished:
        result: T = finished.value
        return result
    finally:
        steps.close()
        if connection.in_transaction:  # some errors end the transaction
            connection.execute("ROLLBACK")  # a commit would fail after a read of a damaged page
    raise RuntimeError("a reader of a snapshot must wait for nothing but the snapshot")


def shorten(connection: apsw.Connection) -> bool:
    """Remove about 64 KiB of the oldest records, in the open transaction.

    The newest 256 KiB of records always stay. Return False if there was nothing else to remove.
    """
    connection.execute(statement("shorten_log"), {"bytes": _SHORTEN_BYTES, "kept_bytes": _KEPT_BYTES})
    return connection.changes() > 0
