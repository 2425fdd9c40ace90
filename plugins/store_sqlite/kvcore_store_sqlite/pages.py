"""Reads the records of a damaged database file without SQLite, for `salvage`.

SQLite reaches a row only through the pages above it in its b-tree. If the root of a table or the header of the file is
lost, no query finds any row, although nearly all rows are intact. So this module reads the pages itself. It does not
know which table a record belongs to, and may return garbage: the caller verifies checksums.

The terms and offsets are those of https://www.sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import BinaryIO, Final, NamedTuple

__all__ = ("Pages", "Record")

_PAGE_BYTES: Final = 4096
"""SQLite's default, which kvcore never changes. The size in the header is not used, because it may be damaged."""
_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = _PAGE_TYPES = (2, 5, 10, 13)
_MAX_TABLE_PAYLOAD: Final = _PAGE_BYTES - 35
_MAX_INDEX_PAYLOAD: Final = (_PAGE_BYTES - 12) * 64 // 255 - 23
_MIN_PAYLOAD: Final = (_PAGE_BYTES - 12) * 32 // 255 - 23
_NUMBER_BYTES: Final = (0, 1, 2, 3, 4, 6, 8, 8, 0, 0)
"""The size of a column for each serial type that is neither text nor a blob."""
_CONSTANTS: Final = {0: None, 8: 0, 9: 1}
"""The serial types that stand for a value by themselves."""
_FIRST_STRING_TYPE: Final = 12
"""From this serial type on, a column is text or a blob, and the type encodes its size."""
_POINTER_BYTES: Final = 4
"""The size of a page number."""
_RIGHTMOST_CHILD_OFFSET: Final = 8
_FREELIST_OFFSET: Final = 32
_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_FRAME_BYTES: Final = _FRAME_HEADER_BYTES + _PAGE_BYTES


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
        unreadable: The numbers of the pages that could not be read completely.
    """

    def __init__(self, file: int, wal: BinaryIO | None) -> None:
        self.unreadable: set[int] = set()
        self._file = file
        self._in_wal = {} if wal is None else _find_committed_pages(wal)
        self._count = max([os.fstat(file).st_size // _PAGE_BYTES, *self._in_wal])
        self._visited: set[int] = set()

    def read_trees(self, roots: range) -> Iterator[Record]:
        """Yield the records below these root pages, trusting every pointer."""
        self._visited = set()
        self.unreadable = set()
        yield from self._walk(list(roots))

    def read_used_pages(self, roots: range) -> Iterator[Record]:
        """Yield the records below these root pages, and then those in the pages that damage has cut off from a root.

        A free page still has its old rows, with valid checksums, and they could bring back deleted keys. So no pointer
        is followed into a free page, and the second step is left out if the free pages are unknown.
        """
        has_header = self._read(1).startswith(b"SQLite")
        free = self._read_free_pages() if has_header else self._search_free_pages(roots.stop)
        self._visited = set(free or ())
        self.unreadable = set()
        yield from self._walk(list(roots))

        if free is not None:
            yield from self._walk([number for number in range(1, self._count + 1) if self._is_orphan(number)])

    def read_record(self, position: int) -> Record:
        """Return a record that was yielded before."""
        return self._parse_cell(self._read(position // _PAGE_BYTES), position)

    def _read(self, number: int) -> bytes:
        """Return a page. A page that is missing, or that the disk cannot read, consists of zeros."""
        file, offset = self._in_wal.get(number, (self._file, (number - 1) * _PAGE_BYTES))
        with suppress(OSError):
            return os.pread(file, _PAGE_BYTES, offset).ljust(_PAGE_BYTES, b"\0")
        return bytes(_PAGE_BYTES)

    def _is_orphan(self, number: int) -> bool:
        return number not in self._visited and self._read(number)[0] in _PAGE_TYPES

    def _walk(self, waiting: list[int]) -> Iterator[Record]:
        """Yield the records in the pages with these numbers and below them. Add damaged pages to `unreadable`."""
        while waiting:
            number = waiting.pop()
            if number in self._visited:
                continue
            self._visited.add(number)

            page = self._read(number)
            page_type = page[0]
            if page_type not in _PAGE_TYPES:
                self.unreadable.add(number)
                continue

            is_interior = page_type in (_INDEX_INTERIOR, _TABLE_INTERIOR)
            offsets = _find_cells(page, header_bytes=12 if is_interior else 8)
            if is_interior:  # each cell begins with the number of a child page
                child_offsets = (_RIGHTMOST_CHILD_OFFSET, *reversed(offsets))
                waiting += [int.from_bytes(page[offset : offset + _POINTER_BYTES]) for offset in child_offsets]
            if page_type == _TABLE_INTERIOR:  # its cells have no records
                continue

            for offset in offsets:
                try:
                    yield self._parse_cell(page, number * _PAGE_BYTES + offset)
                except (IndexError, ValueError):
                    self.unreadable.add(number)

    def _parse_cell(self, page: bytes, position: int) -> Record:
        """Return the record in a cell. `position` is the page's number times the page size, plus the cell's offset."""
        row_id, size, offset, end = _locate_payload(page, position % _PAGE_BYTES)
        payload = bytearray(page[offset:end])

        # The rest of a long payload is in overflow pages. Each of them begins with the number of the next.
        next_page = int.from_bytes(page[end : end + _POINTER_BYTES])
        seen_pages = {0}  # the number 0 ends a chain
        while len(payload) < size:
            if next_page in seen_pages:
                raise ValueError("the chain of overflow pages is broken")
            seen_pages.add(next_page)
            overflow = self._read(next_page)
            payload += overflow[_POINTER_BYTES:]
            next_page = int.from_bytes(overflow[:_POINTER_BYTES])

        return Record(position, row_id, _parse_columns(bytes(payload)))

    def _read_free_pages(self) -> set[int] | None:
        """Return the numbers of the free pages, or None if their list is damaged."""
        header = self._read(1)
        trunk, expected_count = struct.unpack_from(">II", header, _FREELIST_OFFSET)
        free: set[int] = set()
        with suppress(struct.error):
            # The list is a chain of trunk pages, which are free themselves. Each has the number of the next trunk, a
            # count, and from byte 8 on that many numbers of free pages.
            while trunk and trunk not in free:
                free.add(trunk)
                page = self._read(trunk)
                trunk, count = struct.unpack_from(">II", page)
                free.update(struct.unpack_from(f">{count}I", page, 8))

        is_plausible = len(free) == expected_count and all(1 < number <= self._count for number in free)
        return free if is_plausible else None

    def _search_free_pages(self, start: int) -> set[int] | None:
        """Find the free pages without the header, by recognising the trunk pages that list them.

        Return None if a page from `start` on looks destroyed, because it may have been a trunk page.
        """
        free: set[int] = set()
        destroyed = set()
        for number in range(2, self._count + 1):
            page = self._read(number)
            if page[0] in _PAGE_TYPES:
                continue

            # Read the page as if it were a trunk: the next trunk, a count, and that many numbers of free pages. An
            # overflow page also begins with a page number, so an impossible number or a page of zeros means damage.
            next_page, count, *leaves = struct.unpack(f">{_PAGE_BYTES // 4}I", page)
            if next_page > self._count or not any(page):
                destroyed.add(number)
            elif count <= len(leaves) and all(1 < leaf <= self._count for leaf in leaves[:count]):
                free.update(leaves[:count])

        destroyed -= free  # a free page may contain anything
        may_lack_trunk = any(number >= start for number in destroyed)
        return None if may_lack_trunk else free


def _find_cells(page: bytes, header_bytes: int) -> list[int]:
    """Return the offsets of the cells of a b-tree page.

    The number of cells in the header may be damaged. Too few would lose rows, and too many could find deleted rows. So
    that number is only used if no number of cells fills the used space exactly.
    """
    freeblock, count, content_start, fragment_bytes = struct.unpack_from(">HHHB", page, 1)
    # The offsets of the cells follow the header. Their number is in doubt, so read up to the end of the page.
    pointers = struct.unpack_from(f">{(_PAGE_BYTES - header_bytes) // 2}H", page, header_bytes)

    with suppress(IndexError, ValueError, struct.error):
        # The cells take up the content area, except for fragments and a chain of free blocks in ascending order.
        used_bytes = _PAGE_BYTES - content_start - fragment_bytes
        previous = 0
        while freeblock > previous:
            previous = freeblock
            freeblock, free_bytes = struct.unpack_from(">HH", page, freeblock)
            used_bytes -= free_bytes

        # Count how many cells it takes to fill that space.
        found = 0
        while used_bytes > 0:
            offset = pointers[found] % _PAGE_BYTES
            used_bytes -= _find_cell_end(page, offset) - offset
            found += 1
        if used_bytes == 0:
            count = found

    return [pointer % _PAGE_BYTES for pointer in pointers[:count]]


def _find_cell_end(page: bytes, offset: int) -> int:
    if page[0] == _TABLE_INTERIOR:
        _, end = _parse_varint(page, offset + _POINTER_BYTES)
        return end

    _, size, start, end = _locate_payload(page, offset)
    has_overflow = end - start < size
    return end + _POINTER_BYTES if has_overflow else end


def _locate_payload(page: bytes, offset: int) -> tuple[int | None, int, int, int]:
    """Return the row id of a cell, the size of its payload, and the start and the end of the part in this page."""
    if page[0] == _INDEX_INTERIOR:
        offset += _POINTER_BYTES  # skip the number of the child page
    size, start = _parse_varint(page, offset)

    row_id = None
    max_local = _MAX_INDEX_PAYLOAD
    if page[0] == _TABLE_LEAF:
        row_id, start = _parse_varint(page, start)
        max_local = _MAX_TABLE_PAYLOAD

    if size <= max_local:
        return row_id, size, start, start + size

    # SQLite keeps so much in this page that the last overflow page is full. If that is too much, it keeps the minimum.
    local = _MIN_PAYLOAD + (size - _MIN_PAYLOAD) % (_PAGE_BYTES - _POINTER_BYTES)
    if local > max_local:
        local = _MIN_PAYLOAD
    return row_id, size, start, start + local


def _parse_varint(data: bytes, start: int) -> tuple[int, int]:
    """Return a variable-length integer, and the offset after it."""
    if data[start] < 0x80:  # most have one byte
        return data[start], start + 1

    number = 0
    for offset in range(start, start + 8):
        number = number << 7 | data[offset] & 0x7F
        if data[offset] < 0x80:
            return number, offset + 1
    raise ValueError("no size or row id is that large")


def _parse_columns(payload: bytes) -> list[int | bytes | None]:
    """Decode a record of SQLite. Text is returned as bytes.

    A record has a header with a *serial type* for each column, and then the data of all columns. The serial type gives
    the kind and the length of the data. For NULL, 0 and 1, it stands for the value itself.
    """
    header_bytes, header_offset = _parse_varint(payload, 0)
    start = header_bytes
    columns: list[int | bytes | None] = []
    while header_offset < header_bytes:
        serial_type, header_offset = _parse_varint(payload, header_offset)
        if serial_type >= _FIRST_STRING_TYPE:
            end = start + (serial_type - _FIRST_STRING_TYPE) // 2
            columns.append(payload[start:end])
        else:
            end = start + _NUMBER_BYTES[serial_type]
            columns.append(_CONSTANTS.get(serial_type, int.from_bytes(payload[start:end], signed=True)))
        start = end
    return columns


def _find_committed_pages(wal: BinaryIO) -> dict[int, tuple[int, int]]:
    """Return the descriptor and the offset of the newest committed copy of each page in a WAL.

    As in SQLite, the WAL ends at the first frame with a wrong checksum, which a crash may have left half written.
    """
    header = wal.read(_WAL_HEADER_BYTES).ljust(_WAL_HEADER_BYTES, b"\0")
    is_big_endian = header[3] & 1  # the last bit of the magic number
    word_format = ">II" if is_big_endian else "<II"
    salt = header[16:24]
    first, second = struct.unpack_from(">II", header, 24)  # the two halves of a checksum, which each frame continues

    committed, pending = {}, {}
    while len(frame := wal.read(_FRAME_BYTES)) == _FRAME_BYTES:
        number_and_size = frame[:8]
        salt_and_checksum = frame[8:_FRAME_HEADER_BYTES]
        page = frame[_FRAME_HEADER_BYTES:]

        for even, odd in struct.iter_unpack(word_format, number_and_size + page):
            first = (first + even + second) & 0xFFFFFFFF
            second = (second + odd + first) & 0xFFFFFFFF
        if salt_and_checksum != salt + struct.pack(">II", first, second):
            break

        page_number, is_commit = struct.unpack(">II", number_and_size)  # only a commit states the size of the database
        pending[page_number] = wal.fileno(), wal.tell() - _PAGE_BYTES
        if is_commit:
            committed.update(pending)
            pending.clear()
    return committed
