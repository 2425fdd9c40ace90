"""Reads the records of a damaged database file without SQLite, for `salvage`.

SQLite reaches a row only through the pages above it in its b-tree. If the root of a table or the header of the file is
lost, no query finds any row, although nearly all rows are intact. So this module reads the pages itself. It does not
know which table a record belongs to, and may return garbage: the caller verifies checksums.

The terms and offsets are those of https://www.sqlite.org/fileformat2.html.
"""

import os
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import BinaryIO, Final, NamedTuple

from kvcore_store_sqlite.cells import (
    FILE_HEADER_BYTES,
    FRAME_BYTES,
    FRAME_HEADER_BYTES,
    PAGE_BYTES,
    POINTER_BYTES,
    WAL_HEADER_BYTES,
    Cell,
    TreePage,
    parse_columns,
    read_pointer,
)
from kvcore_store_sqlite.layout import Layout
from kvcore_store_sqlite.schema import APPLICATION_ID

INITIAL_PAGES: Final = range(2, 22)
"""The first migration fills these pages with 18 roots and 2 pages of the schema, so they are never free."""
_PAGE_COUNT_OFFSET: Final = 28
_APPLICATION_ID_OFFSET: Final = 68
_FIRST_POINTER_MAP: Final = 2
_POINTER_MAP_STEP: Final = PAGE_BYTES // 5 + 1
"""With `auto_vacuum`, a pointer map has 5 bytes for each page up to the next pointer map."""
_EMPTY_LEAF: Final = struct.pack(">BHHHB", 13, 0, 0, PAGE_BYTES, 0).ljust(PAGE_BYTES, b"\0")


class Record(NamedTuple):
    """A row or an entry of an index. Text is returned as bytes.

    Attributes:
        position: Where the record is, for `Pages.read_record`.
        row_id: None in an index, and in a table `WITHOUT ROWID`.
    """

    position: int
    row_id: int | None
    columns: list[int | bytes | None]


class Pages:
    """The pages of a database, given a descriptor of its file and its write-ahead log (WAL).

    Attributes:
        count: How many pages there are.
        has_header: The header of the file looks intact.
        layout: The layout that the header states, as far as the pages confirm it. The header may be damaged. If the
            size of the pages or their reserved bytes are not the default, no record of this class can be trusted.
        expected_count: More than `count` if the header shows that the file was truncated. Otherwise the same.
        roots_by_name: The root page of each table and index whose row in the schema is readable.
        roots: All known root pages.
        unreadable: The pages that the last call of `read_trees` could not read completely.
    """

    def __init__(self, file: int, wal: BinaryIO | None) -> None:
        self.unreadable: set[int] = set()
        self.layout = Layout()
        self._file = file
        self._in_wal = {} if wal is None else _find_committed_pages(wal)
        self.count = max([os.fstat(file).st_size // PAGE_BYTES, *self._in_wal])

        # The fields that a repair uses lie between the word "SQLite" and the application id.
        header = self.read(1)
        (application_id,) = struct.unpack_from(">I", header, _APPLICATION_ID_OFFSET)
        self.has_header: bool = header.startswith(b"SQLite") and application_id == APPLICATION_ID
        stated_count = read_pointer(header, _PAGE_COUNT_OFFSET) if self.has_header else 0
        self.expected_count = max(self.count, stated_count)

        # The cells of the first page end where its usable bytes end.
        stated = Layout.parse(header) if self.has_header else Layout()
        has_default_size = TreePage(header, FILE_HEADER_BYTES).find_intact_cells() is not None
        self.layout = Layout() if has_default_size else Layout(stated.page_bytes, stated.reserved_bytes)

        self.roots_by_name = self._read_schema()
        if stated.has_pointer_maps and self.roots_by_name and _FIRST_POINTER_MAP not in self.roots_by_name.values():
            self.layout = self.layout._replace(has_pointer_maps=True)
        self.roots = {*INITIAL_PAGES, *self.roots_by_name.values()}

    def read(self, number: int) -> bytes:
        """Return a page. A page that is missing, or that the disk cannot read, consists of zeros."""
        if self.layout.has_pointer_maps and number % _POINTER_MAP_STEP == _FIRST_POINTER_MAP:
            return _EMPTY_LEAF  # a pointer map has no records, but can look like a damaged b-tree page

        file, offset = self._in_wal.get(number, (self._file, (number - 1) * PAGE_BYTES))
        with suppress(OSError):
            return os.pread(file, PAGE_BYTES, offset).ljust(PAGE_BYTES, b"\0")
        return bytes(PAGE_BYTES)

    def read_trees(self, start_pages: Iterable[int], free: Collection[int] = ()) -> Iterator[Record]:
        """Yield the records in `start_pages` and below them, each once. Follow no pointer into a `free` page."""
        self.unreadable = set()
        visited = set()
        waiting = sorted(start_pages, reverse=True)

        while waiting:
            number = waiting.pop()
            if number in free:
                self.unreadable.add(number)
            elif number not in visited:
                visited.add(number)
                page = self._read_tree_page(number)
                cells, is_complete = page.find_cells()
                if not is_complete:
                    self.unreadable.add(number)

                waiting += page.find_children(cells)
                yield from self._read_records(number, cells)

    def read_record(self, position: int) -> Record | None:
        """Return a record that was yielded before, or None if the disk can no longer read it."""
        number, offset = divmod(position, PAGE_BYTES)
        cell = self._read_tree_page(number).parse_cell(offset)
        return next(self._read_records(number, [cell]), None) if cell else None

    def read_pointers(self, number: int) -> tuple[list[int], list[int]]:
        """Return the children of a page, and the overflow or trunk pages that continue it. No value affects them."""
        page = self._read_tree_page(number)
        cells, _ = page.find_cells()
        continuations = [read_pointer(self.read(number)), *(cell.overflow_page for cell in cells)]
        return page.find_children(cells), [target for target in continuations if 1 < target <= self.count]

    def find_tree_pages(self, free: Collection[int] = ()) -> set[int]:
        """Return the b-tree pages that are not `free`, including those that damage has cut off from their roots.

        A flipped bit can give an overflow page the type of a b-tree page, and a value would then be read as rows. So
        a page that continues another page is left out.
        """
        tree_pages = set()
        overflow_pages = set()
        for number in range(2, self.count + 1):
            if number not in free:
                _, continuations = self.read_pointers(number)
                overflow_pages.update(continuations)
                if self._read_tree_page(number).has_valid_type:
                    tree_pages.add(number)
        return tree_pages - overflow_pages

    def _read_tree_page(self, number: int) -> TreePage:
        return TreePage(self.read(number), FILE_HEADER_BYTES if number == 1 else 0)

    def _read_schema(self) -> dict[bytes, int]:
        """Return the root page of each table and index."""
        records: Iterable[Record] = list(self.read_trees([1]))
        if self.unreadable:  # the other pages of the schema can be anywhere
            records = self.read_trees(self.find_tree_pages())

        roots = {}
        for record in records:
            match record.columns:
                case [b"table" | b"index", bytes(name), bytes(), int(root), _] if 1 < root <= self.expected_count:
                    roots[name] = root
        return roots

    def _read_records(self, number: int, cells: list[Cell]) -> Iterator[Record]:
        for cell in cells:
            payload, is_chain_broken = self._read_payload(cell)
            if is_chain_broken and cell.row_id is None:  # a long key, whose name would be garbled
                self.unreadable.add(number)
            elif payload:
                yield Record(number * PAGE_BYTES + cell.start, cell.row_id, parse_columns(payload))

    def _read_payload(self, cell: Cell) -> tuple[bytes, bool]:
        """Return the payload of a cell, and whether its chain of overflow pages is broken.

        An undo can use the intact parts of a damaged value. So after a break, go on with the next page of the file,
        which is the next page of the chain unless SQLite has reused free pages. The checksums reject a wrong part.
        """
        parts = [cell.local_payload]
        is_broken = False
        previous = 0
        number = cell.overflow_page

        for _ in range(len(cell.local_payload), cell.payload_bytes, PAGE_BYTES - POINTER_BYTES):
            if not 1 < number <= self.count:
                is_broken = True
                number = previous + 1

            page = self.read(number)
            parts.append(page[POINTER_BYTES:])
            previous = number
            number = read_pointer(page)
        return b"".join(parts), is_broken


def _find_committed_pages(wal: BinaryIO) -> dict[int, tuple[int, int]]:
    """Return the descriptor and the offset of the newest committed copy of each page in a WAL.

    As in SQLite, the WAL ends at the first frame with a wrong checksum, which a crash may have left half written.
    """
    header = wal.read(WAL_HEADER_BYTES).ljust(WAL_HEADER_BYTES, b"\0")
    is_big_endian = header[3] & 1  # the last bit of the magic number
    word_format = ">II" if is_big_endian else "<II"
    salt = header[16:24]
    first, second = struct.unpack_from(">II", header, 24)  # the two halves of a checksum, which each frame continues

    committed, pending = {}, {}
    while len(frame := wal.read(FRAME_BYTES)) == FRAME_BYTES:
        number_and_size = frame[:8]
        salt_and_checksum = frame[8:FRAME_HEADER_BYTES]
        page = frame[FRAME_HEADER_BYTES:]

        for even, odd in struct.iter_unpack(word_format, number_and_size + page):
            first = (first + even + second) & 0xFFFFFFFF
            second = (second + odd + first) & 0xFFFFFFFF
        if salt_and_checksum != salt + struct.pack(">II", first, second):
            break

        page_number, is_commit = struct.unpack(">II", number_and_size)  # only a commit states the size of the database
        pending[page_number] = wal.fileno(), wal.tell() - PAGE_BYTES
        if is_commit:
            committed.update(pending)
            pending.clear()
    return committed
