"""Lists keys, and notices if the index for listings is damaged.

SQLite trusts the order of an index. Suppose that a flipped bit turns the name "shop/5" into "whop/5". A query for the
prefix "shop/" would stop at that name as if it were complete. If the name becomes "chop/5", the search for the first
key can jump over "shop/1" to "shop/5". In both cases the damaged name is the direct neighbour of what the query
returns. So a listing checks its own names and the neighbour on each side: every name must have a row with a value, and
must be in order with the next name.
"""

import heapq
from collections.abc import Generator
from contextlib import closing, suppress
from operator import gt, lt
from typing import Any, Final

import apsw

from kvcore.plugin import MAX_EXPIRING_KEYS, MAX_READ_BYTES, KeyMetadata, KeyRange, ScanPage, Version, strip_labels
from kvcore_store_sqlite.checksums import damaged_entry, decode_metadata
from kvcore_store_sqlite.damage import KnownDamage
from kvcore_store_sqlite.rows import ENTRIES, LONG_ENTRIES, TABLES
from kvcore_store_sqlite.sql import statement

_MAX_KEYS: Final = 4_000
_MAX_CHARACTERS: Final = 1 << 20
"""A call of `scan` stops after this many keys or characters, which take a few milliseconds."""
_MISMATCH: Final = "the index for listings does not match the keys"

_Rows = Generator[tuple[Any, ...]]


def scan(connection: apsw.Connection, key_range: KeyRange, limit: int, now_ms: int, damage: KnownDamage) -> ScanPage:
    """Do the work of `Listing.scan` in an open transaction. Raise `apsw.CorruptError` if keys may be missing."""
    items: list[KeyMetadata] = []
    last_key = ""
    characters = 0
    max_rows = max(limit, _MAX_KEYS)

    with (
        closing(_scan_table(connection, ENTRIES, key_range)) as short_keys,
        closing(_scan_table(connection, LONG_ENTRIES, key_range)) as long_keys,
    ):
        for count, row in enumerate(heapq.merge(short_keys, long_keys, reverse=key_range.reverse)):
            if len(items) == limit or count == max_rows or characters > _MAX_CHARACTERS:
                return ScanPage(items, last_key)

            key, size_bytes, checksum, joined_metadata = row
            item = decode_metadata(joined_metadata, checksum, size_bytes) or _list_damaged(
                key.decode(), size_bytes, damage
            )
            last_key = item.key
            characters += len(last_key)

            if item.expires_at_ms is None or now_ms < item.expires_at_ms:
                items.append(item)
    return ScanPage(items, None)


def _list_damaged(key: str, size_bytes: int, damage: KnownDamage) -> KeyMetadata:
    """A damaged entry is listed too, so that a deletion by prefix finds it and an export names it."""
    entry = damaged_entry()
    damage.observe([key], [entry])
    _, media_type = strip_labels(entry)
    return KeyMetadata(key, entry.version, size_bytes, media_type, None)


def _scan_table(connection: apsw.Connection, table: str, key_range: KeyRange) -> _Rows:
    # Walking an empty range in the other direction yields nothing, but checks the neighbour before the first key.
    bound = key_range.end if key_range.reverse else key_range.start
    if bound:
        next(_walk(connection, table, bound, bound, reverse=not key_range.reverse), None)
    return _walk(connection, table, key_range.start, key_range.end, reverse=key_range.reverse)


def _walk(connection: apsw.Connection, table: str, start: str, end: str | None, *, reverse: bool) -> _Rows:
    """Yield the rows from `start` to `end`. Raise `apsw.CorruptError` if the index for listings is damaged.

    The query goes on beyond the range, because a damaged name could end the range too early. So the first row outside
    of the range is checked too.
    """
    query = statement("scan_reverse" if reverse else "scan", table)
    is_before = gt if reverse else lt
    bindings = {"start": start, "stop": b"" if end is None else end}  # no upper bound: blobs sort after all text
    low = start.encode()
    high = b"\xff" if end is None else end.encode()  # UTF-8 never has the byte ff

    # A cursor that stayed open would keep its snapshot, and later reads would miss new writes.
    with closing(connection.execute(query, bindings)) as cursor:
        row = next(cursor, None)
        while row is not None:
            key = row[0]
            following = next(cursor, None)
            # A damaged name shows as empty, or as out of order with the next name.
            if not key or (following and not is_before(key, following[0] or b"")):
                raise apsw.CorruptError(_MISMATCH)

            if not low <= key < high:
                # This is a proper end only if the name lies beyond the range, not before it, and is a real key.
                is_past_the_end = key < low if reverse else key >= high
                if not is_past_the_end or _lacks_value(connection, table, key):
                    raise apsw.CorruptError(_MISMATCH)
                return

            if row[1] is None:  # no size, so the name has no row with a value
                raise apsw.CorruptError(_MISMATCH)
            yield row
            row = following


def _lacks_value(connection: apsw.Connection, table: str, key: bytes) -> bool:
    with suppress(apsw.CorruptError):  # a damaged page outside the range hides no key of the range
        return not connection.execute(statement("has_value", table), (key,)).get
    return False


def find_expiring(connection: apsw.Connection, after_ms: int, until_ms: int) -> dict[str, Version] | None:
    """Do the same as `StoreView.expiring`."""
    versions: dict[str, Version] = {}
    size_bytes = 0
    for table in TABLES:
        with closing(connection.execute(statement("expiring", table), {"after": after_ms, "until": until_ms})) as rows:
            for key, version in rows:
                versions[key] = version
                size_bytes += len(key)
                if len(versions) > MAX_EXPIRING_KEYS or size_bytes > MAX_READ_BYTES:
                    return None
    return versions
