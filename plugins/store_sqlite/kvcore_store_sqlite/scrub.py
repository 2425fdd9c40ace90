"""Overwrites the unused bytes of the database file with zeros, because they can contain deleted values.

SQLite's `secure_delete` would make deleting or purging large values about five times slower, and would not reach what
earlier releases have left. `VACUUM` would stop all writes until it ends, and needs free disk space. So an erasure walks
through the file in short steps, between other writes. It clears free pages, the free space in b-tree pages, and the end
of each last overflow page: https://www.sqlite.org/fileformat2.html.

No byte that SQLite uses is written, so a crash during a step does no harm. A page that looks damaged is left as it is.
That holds only if every page is of a known kind, so a file with another layout than kvcore creates is refused.
"""

import os
import struct
from collections.abc import Iterator, Set
from pathlib import Path
from typing import Final

import apsw

from kvcore.plugin import UnsupportedError
from kvcore_store_sqlite.cells import (
    FILE_HEADER_BYTES,
    FRAME_BYTES,
    FREELIST_OFFSET,
    PAGE_BYTES,
    POINTER_BYTES,
    WAL_HEADER_BYTES,
    TreePage,
    read_pointer,
)
from kvcore_store_sqlite.layout import Layout

STEP_PAGES: Final = 1024
_OVERFLOW_BYTES: Final = PAGE_BYTES - POINTER_BYTES
_MAX_PAGES: Final = 1 << 25
"""An overflow page begins with a page number. Up to 128 GiB, its first byte is below every type of b-tree page."""
_REWRITE: Final = (
    "Stop the node, run `kvctl sqlite backup copy.db && kvctl sqlite restore copy.db`, and delete the copy and the"
    " .replaced- file"
)

_Range = tuple[int, int, int]
"""The number of a page, and the offsets in it at which unused bytes start and end."""


def read_layout(connection: apsw.Connection) -> Layout:
    """Return the layout as SQLite sees it. After a `VACUUM`, only the write-ahead log may have the new header."""
    with connection:
        connection.execute("SELECT count(*) FROM sqlite_schema").fetchall()  # only a read makes SQLite load the header
        layout = Layout(
            connection.pragma("page_size"), connection.reserve_bytes("main"), connection.pragma("auto_vacuum") != 0
        )
    return layout  # noqa: RET504 - mypy assumes that the connection may swallow an error


def check_layout(layout: Layout) -> None:
    """Raise `UnsupportedError` unless a database has the layout that kvcore creates."""
    changes = layout.describe_changes()
    if changes:
        raise UnsupportedError(
            f"an erasure cannot clear the database file, because another program has given it {changes}. {_REWRITE}."
            " Then start the node, and erase again"
        )


def list_written_pages(wal: Path) -> set[int]:
    """Return the numbers of the pages in a write-ahead log."""
    with wal.open("rb") as file:
        offsets = range(WAL_HEADER_BYTES, wal.stat().st_size, FRAME_BYTES)
        return {read_pointer(os.pread(file.fileno(), POINTER_BYTES, offset)) for offset in offsets}


def scrub_pages(file: int, first: int, written: Set[int]) -> int | None:
    """Clear `STEP_PAGES` pages from the number `first` on. Return the next number, or None at the end of the file.

    Also clear the pages that were `written` since the previous step, because SQLite moves whole pages when it balances
    a b-tree, and so can put old bytes into a part of the file that is done.

    The caller must hold the write lock, and the write-ahead log must be empty, so that the file is the whole database.

    Raises:
        apsw.CorruptError: the list of free pages is damaged.
        OSError: the disk has failed.
        UnsupportedError: the file has another layout, or is too large.
    """
    check_layout(Layout.parse(_read(file, 1)))
    page_count = os.fstat(file).st_size // PAGE_BYTES
    if page_count >= _MAX_PAGES:
        raise UnsupportedError(
            f"the history is erased, but a database file above 128 GiB cannot be cleared. {_REWRITE}"
        )

    stop = min(first + STEP_PAGES, page_count + 1)
    numbers = {*range(first, stop), *(number for number in written if 0 < number < first)}
    free = _find_free_pages(file, numbers, written, page_count)

    has_written = False
    for number in sorted(numbers | free.keys()):
        page = _read(file, number)
        for target, start, end in [free[number]] if number in free else _find_unused(file, number, page):
            content = page if target == number else _read(file, target)
            zeros = bytes(end - start)
            if content[start:end] != zeros:
                os.pwrite(file, zeros, (target - 1) * PAGE_BYTES + start)
                has_written = True

    if has_written:
        os.fsync(file)
    return stop if stop <= page_count else None


def _read(file: int, number: int) -> bytes:
    return os.pread(file, PAGE_BYTES, (number - 1) * PAGE_BYTES)


def _find_free_pages(file: int, numbers: Set[int], written: Set[int], page_count: int) -> dict[int, _Range]:
    """Return the unused part of those pages that are free, and are in `numbers` or may have been freed meanwhile.

    A *trunk* page begins with a list of other free pages. Freeing a page writes only its trunk.
    """
    trunk, remaining = struct.unpack_from(">II", _read(file, 1), FREELIST_OFFSET)
    free: dict[int, _Range] = {}
    while 1 < trunk <= page_count and remaining > 0:
        page = _read(file, trunk)
        next_trunk, count = struct.unpack_from(">II", page)
        list_end = (2 + count) * POINTER_BYTES
        if list_end > PAGE_BYTES:
            break

        leaves = struct.unpack_from(f">{count}I", page, 2 * POINTER_BYTES)
        if leaves and not 1 < min(leaves) <= max(leaves) <= page_count:
            break

        free |= {leaf: (leaf, 0, PAGE_BYTES) for leaf in leaves if leaf in numbers or trunk in written}
        if trunk in numbers:
            free[trunk] = (trunk, list_end, PAGE_BYTES)
        remaining -= 1 + count
        trunk = next_trunk

    if trunk or remaining:
        raise apsw.CorruptError("the list of free pages is not valid")
    return free


def _find_unused(file: int, number: int, page: bytes) -> Iterator[_Range]:
    """Yield the unused parts of a b-tree page and of its overflow pages. Any other page has none."""
    tree = TreePage(page, FILE_HEADER_BYTES if number == 1 else 0)
    for start, end in tree.find_free_space():
        yield number, start, end

    for cell in tree.find_overflowing_cells():
        full_pages, last_bytes = divmod(cell.payload_bytes - len(cell.local_payload), _OVERFLOW_BYTES)
        if last_bytes:
            last = cell.overflow_page
            for _ in range(full_pages):
                last = last and read_pointer(_read(file, last))
            if last and _read(file, last).startswith(bytes(POINTER_BYTES)):  # the chain ends where it should
                yield last, POINTER_BYTES + last_bytes, PAGE_BYTES
