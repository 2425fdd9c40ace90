"""Checks a freelist that was found without the header of the file, by comparing the rows with the index for listings.

If the freelist is right, the other pages have one row and one name for each key. A lost interior page takes single keys
from here and there, whereas a leaf holds a run of neighbours. So a run of keys that lack their row or their name shows
that a leaf is missing, or that a free page was taken for a leaf.
"""

from collections.abc import Collection
from contextlib import closing
from itertools import groupby
from typing import Final, NamedTuple

import apsw

from kvcore.plugin import UnreadableEntry
from kvcore_store_sqlite.checksums import verify_metadata
from kvcore_store_sqlite.pages import Pages, Record
from kvcore_store_sqlite.rows import SHORT_KEY_BYTES, TABLES
from kvcore_store_sqlite.sql import statement

_MAX_RUN: Final = 2
"""The table and its index may each lose one of two neighbours with an interior page."""
_MIN_KEYS: Final = 100
"""More rows than fit into a page. If a table has shrunk into its lost root, its old leaves can match the index."""
_ONE_OVERFLOW_PAGE: Final = range(4058, 8150)
"""The sizes in bytes at which an external value has exactly one overflow page."""


class Census(NamedTuple):
    """What the pages outside of a freelist contain.

    Attributes:
        has_old_rows: A key has two rows, or an intact index lacks a key. So the freelist is incomplete.
        would_show_old_rows: Enough is left of the tables and their indexes to rely on `has_old_rows`.
        complete_tables: In how many of the two tables of entries the leaves match the leaves of the index.
    """

    has_old_rows: bool
    would_show_old_rows: bool
    complete_tables: int


def take_census(pages: Pages, free: Collection[int]) -> Census:
    """Count the rows and the names of each key in the pages that are not `free`."""
    # Below an intact root, the names are certainly current. Names in other pages are then old, and must not count.
    index_roots = _find_intact_indexes(pages, free)
    start_pages = pages.roots | pages.find_tree_pages(free)

    # An empty name opens a temporary database, because the keys may be too large for memory.
    with closing(apsw.Connection("")) as counts:
        counts.execute("BEGIN; CREATE TABLE census (key PRIMARY KEY, row_count, value_count, name_count) WITHOUT ROWID")
        for record in pages.read_trees(start_pages, free):
            _count_row(counts, record)

        for record in pages.read_trees(index_roots or start_pages, free):
            match record.columns:
                case [bytes(name)]:
                    counts.execute(statement("census"), (name, 0, 0, 1))
        return _evaluate(counts, are_indexes_intact=bool(index_roots))


def count_stray_values(pages: Pages, free: Collection[int]) -> int:
    """Return how many entries have a value with a single overflow page, and have lost the cell that points to it."""
    wanted_ids = set()
    found_ids = set()
    for record in pages.read_trees(pages.roots | pages.find_tree_pages(free), free):
        match record.columns:
            case [_, _, _, _, int(size), int(external_id), _, _, _, _] if size in _ONE_OVERFLOW_PAGE:
                wanted_ids.add(external_id)
            case [None, bytes(value)] if len(value) in _ONE_OVERFLOW_PAGE:
                found_ids.add(record.row_id)
    return len(wanted_ids - found_ids)


def _evaluate(counts: apsw.Connection, are_indexes_intact: bool) -> Census:
    has_second_row = counts.execute("SELECT max(row_count > 1) FROM census").get
    has_unlisted_key = counts.execute("SELECT max(value_count > name_count) FROM census").get
    has_old_rows = bool(has_second_row or (are_indexes_intact and has_unlisted_key))

    query = "SELECT length(key) > ?, count(*) FROM census WHERE value_count > 0 GROUP BY 1"
    key_counts = dict(counts.execute(query, (SHORT_KEY_BYTES,)))  # by whether the table has the long keys
    large_tables = [has_long_keys for has_long_keys, count in key_counts.items() if count >= _MIN_KEYS]
    complete_tables = sum(_do_leaves_match(counts, has_long_keys) for has_long_keys in large_tables)

    checked_tables = len(large_tables) if are_indexes_intact else complete_tables
    return Census(has_old_rows, would_show_old_rows=checked_tables == len(key_counts), complete_tables=complete_tables)


def _count_row(counts: apsw.Connection, record: Record) -> None:
    match record.columns:
        case [bytes(key), bytes(version), bytes(media_type), int() | None as expiry, size, _, _, int(checksum), _, _]:
            if not isinstance(verify_metadata(key, version, media_type, expiry, checksum, None), UnreadableEntry):
                counts.execute(statement("census"), (key, 1, size is not None, 0))


def _find_intact_indexes(pages: Pages, free: Collection[int]) -> list[int]:
    """Return the roots of both indexes for listings, or no roots if any of their pages is unreadable."""
    roots = [root for table in TABLES if (root := pages.roots_by_name.get(f"{table}_live".encode()))]
    for _ in pages.read_trees(roots, free):
        pass
    return roots if len(roots) == len(TABLES) and not pages.unreadable else []


def _do_leaves_match(counts: apsw.Connection, has_long_keys: bool) -> bool:
    """Return True if no run of keys in one of the two tables lacks its rows or its names."""
    query = """SELECT value_count = name_count FROM census
        WHERE value_count + name_count > 0 AND (length(key) > ?) = ? ORDER BY key"""
    runs = groupby(counts.execute(query, (SHORT_KEY_BYTES, has_long_keys)))
    return all(is_match or sum(1 for _ in run) <= _MAX_RUN for (is_match,), run in runs)
