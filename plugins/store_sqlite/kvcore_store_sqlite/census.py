"""Checks a freelist that was found without the header of the file, by comparing the rows with the index for listings.

If the freelist is right, the other pages have one row and one name for each key. A lost interior page takes single keys
from here and there, whereas a leaf holds a run of neighbours. So a run of keys that lack their row or their name shows
that a leaf is missing, or that a free page was taken for a leaf.
"""

from __future__ import annotations

from contextlib import closing
from itertools import groupby
from typing import Final, NamedTuple

import apsw

from kvcore.plugin import UnreadableEntry
from kvcore_store_sqlite.checksums import verify_metadata
from kvcore_store_sqlite.pages import Pages, Record
from kvcore_store_sqlite.rows import SHORT_KEY_BYTES, TABLES
from kvcore_store_sqlite.sql import statement

__all__ = ("Census", "take_census")

_MAX_RUN: Final = 2
"""The table and its index may each lose one of two neighbours with an interior page."""
_MIN_KEYS: Final = 200
"""Fewer keys prove nothing: after two leaves were merged into a root, their old rows can match the index."""


class Census(NamedTuple):
    """What the pages outside of a freelist contain.

    Attributes:
        has_old_rows: A key has two rows, or an intact index lacks several keys. So the freelist is incomplete.
        is_consistent: There are no old rows, and the leaves of the entries match the leaves of the index.
    """

    has_old_rows: bool
    is_consistent: bool


def take_census(pages: Pages, free: set[int]) -> Census:
    """Count the rows and the names of each key in the pages that are not `free`."""
    # An empty name opens a temporary database, because the keys may be too large for memory.
    with closing(apsw.Connection("")) as notes:
        notes.execute("BEGIN; CREATE TABLE census (key PRIMARY KEY, row_count, value_count, name_count) WITHOUT ROWID")
        for record in pages.read_trees(pages.roots | pages.find_tree_pages(free), free):
            _count(notes, record)

        leaves_match = _do_leaves_match(notes)
        has_second_row = bool(notes.execute("SELECT count(*) FROM census WHERE row_count > 1").get)
        has_old_rows = has_second_row or _has_unlisted_keys(notes, pages, free)
    return Census(has_old_rows, is_consistent=leaves_match and not has_old_rows)


def _count(notes: apsw.Connection, record: Record) -> None:
    match record.columns:
        case [bytes(name)]:
            notes.execute(statement("census"), (name, 0, 0, 1))
        case [bytes(key), bytes(version), bytes(media_type), int() | None as expiry, size, _, _, int(checksum), _, _]:
            if not isinstance(verify_metadata(key, version, media_type, expiry, checksum, None), UnreadableEntry):
                notes.execute(statement("census"), (key, 1, size is not None, 0))


def _do_leaves_match(notes: apsw.Connection) -> bool:
    """Return True if no run of keys lacks its rows or its names. Long keys are in other trees, and are left out."""
    query = """SELECT value_count = name_count FROM census
        WHERE value_count + name_count > 0 AND length(key) <= ? ORDER BY key"""
    matching_keys = 0
    for (is_match,), run in groupby(notes.execute(query, (SHORT_KEY_BYTES,))):
        length = sum(1 for _ in run)
        if is_match:
            matching_keys += length
        elif length > _MAX_RUN:
            return False
    return matching_keys >= _MIN_KEYS


def _has_unlisted_keys(notes: apsw.Connection, pages: Pages, free: set[int]) -> bool:
    """Return True if the indexes are intact from their roots down, but lack keys. This removes keys from `notes`."""
    roots = [pages.roots_by_name.get(f"{table}_live".encode()) for table in TABLES]
    for record in pages.read_trees(filter(None, roots), free):
        notes.execute("DELETE FROM census WHERE key = ?", (record.columns[0],))

    are_indexes_intact = all(roots) and not pages.unreadable
    unlisted_keys: int = notes.execute("SELECT count(*) FROM census WHERE value_count > 0").get
    return are_indexes_intact and unlisted_keys > 1  # a single name may be garbled in the index
