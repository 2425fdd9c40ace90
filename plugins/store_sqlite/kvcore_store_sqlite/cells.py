"""Finds and decodes the cells of one b-tree page, which may be damaged. This module does no I/O.

A value can contain bytes that look like a cell, with valid checksums: a stored kvcore database has thousands of them.
A flipped bit in the offset of a cell could point at such bytes, and turn them into a key. But a page describes its
cells twice: it has a list of their offsets, and the cells lie end to end in its *content area*. `find_cells` compares
the two descriptions.

The terms and offsets are those of https://www.sqlite.org/fileformat2.html.
"""

import struct
from bisect import bisect_left
from collections.abc import Container
from functools import lru_cache
from typing import Final, NamedTuple

PAGE_BYTES: Final = 4096
"""SQLite's default, which kvcore never changes. For files with another size, see `layout`."""
POINTER_BYTES: Final = 4
"""The size of a page number."""
FILE_HEADER_BYTES: Final = 100
FREELIST_OFFSET: Final = 32
"""Where the header of the file has the first page of the list of free pages, and their count."""
WAL_HEADER_BYTES: Final = 32
FRAME_HEADER_BYTES: Final = 24
FRAME_BYTES: Final = FRAME_HEADER_BYTES + PAGE_BYTES
_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = _PAGE_TYPES = (2, 5, 10, 13)
_MAX_TABLE_PAYLOAD: Final = PAGE_BYTES - 35
_MAX_INDEX_PAYLOAD: Final = (PAGE_BYTES - 12) * 64 // 255 - 23
_MIN_PAYLOAD: Final = (PAGE_BYTES - 12) * 32 // 255 - 23
_MAX_PAYLOAD: Final = 1_000_000_000
"""SQLite writes no larger row: https://www.sqlite.org/limits.html."""
_NUMBER_BYTES: Final = (0, 1, 2, 3, 4, 6, 8, 8, 0, 0)
"""The size of a column for each serial type that is neither text nor a blob."""
_CONSTANTS: Final = {0: None, 8: 0, 9: 1}
"""The serial types that stand for a value by themselves."""
_FIRST_STRING_TYPE: Final = 12
"""From this serial type on, a column is text or a blob, and the type encodes its size."""
_RIGHTMOST_CHILD_OFFSET: Final = 8


class Cell(NamedTuple):
    """A cell, which lies between the offsets `start` and `end` of its page.

    Attributes:
        row_id: None in an index, and in a table `WITHOUT ROWID`.
        payload_bytes: The size of the cell's record. The interior pages of a table have no records.
        local_payload: The part of the record that is in this page.
        overflow_page: The number of the page with the next part, or 0.
    """

    start: int
    end: int
    row_id: int | None = None
    payload_bytes: int = 0
    local_payload: bytes = b""
    overflow_page: int = 0


class TreePage:
    """A page, read as a part of a b-tree. The page's header begins at the offset `header_start`.

    Attributes:
        has_valid_type: The header begins with a type of b-tree page. No byte of a value is ever in that place.
    """

    def __init__(self, content: bytes, header_start: int = 0) -> None:
        self._content = content
        self._header_start = header_start
        header = struct.unpack_from(">BHHHB", content, header_start)
        self._type, self._first_freeblock, self._cell_count, self._area_start, self._fragment_bytes = header
        self._is_interior = self._type in (_INDEX_INTERIOR, _TABLE_INTERIOR)
        self.has_valid_type = self._type in _PAGE_TYPES

    def find_cells(self) -> tuple[list[Cell], bool]:
        """Return the cells that can be trusted, and whether these are all cells of the page."""
        if not self.has_valid_type:
            return [], False

        cells = self.find_intact_cells()
        if cells is not None:
            return cells, True

        # The content area agrees with the offsets, so only the number of cells is damaged.
        cells = self._scan_area(self._area_start)
        if cells is not None and [cell.start for cell in cells] == sorted(self._read_offsets(len(cells))):
            return cells, True

        # The content area agrees with the number of cells, so either its start or some offsets are damaged. Try the
        # lower start first, because the higher start may lie within a value.
        offsets = self._read_offsets(self._cell_count)
        for start in sorted((self._area_start, min(offsets, default=self._area_start))):
            cells = self._scan_area(start)
            if cells and len(cells) == self._cell_count:
                return cells, True

        # The content area is damaged, so only the offsets are left.
        cells = self._follow_offsets(offsets)
        return cells, 0 < len(cells) == self._cell_count

    def find_intact_cells(self) -> list[Cell] | None:
        """Return the cells at the offsets if they fill the content area exactly, and otherwise None."""
        # Look nowhere else for a cell, because the old bytes in a fragment can look like the start of a cell.
        cells = self._scan_area(self._area_start, cell_starts=set(self._read_offsets(self._cell_count)))
        return cells if cells is not None and len(cells) == self._cell_count else None

    def find_free_space(self) -> list[tuple[int, int]]:
        """Return the start and the end of each unused part of the page, or nothing if the page looks damaged."""
        if not self.has_valid_type:
            return []

        offsets = self._read_offsets(self._cell_count)
        offsets_end = self._header_start + (12 if self._is_interior else 8) + 2 * self._cell_count
        if not offsets_end <= self._area_start <= min(offsets, default=PAGE_BYTES) <= PAGE_BYTES:
            return []

        spans = [(offsets_end, self._area_start)]
        freeblock = self._first_freeblock
        starts = sorted([*offsets, PAGE_BYTES]) if freeblock else []
        while freeblock:
            if not spans[-1][1] <= freeblock <= PAGE_BYTES - 4:
                return []
            next_freeblock, size = struct.unpack_from(">HH", self._content, freeblock)
            # Only fragments can lie between a freeblock and the next cell or freeblock.
            following = min(starts[bisect_left(starts, freeblock)], next_freeblock or PAGE_BYTES)
            if size < 4 or not 0 <= following - (freeblock + size) <= self._fragment_bytes:
                return []
            spans.append((freeblock + 4, freeblock + size))
            freeblock = next_freeblock
        return spans

    def find_overflowing_cells(self) -> list[Cell]:
        """Return the cells that continue in overflow pages. This is much faster than `find_cells`."""
        if not self.has_valid_type or self._type == _TABLE_INTERIOR:
            return []

        # A cell begins with the size of its record, and 896 is 0x87 0x00. Smaller records never overflow.
        sizes = self._content[POINTER_BYTES:] if self._is_interior else self._content
        last = len(sizes) - 2
        cells = [
            self.parse_cell(start)
            for start in self._read_offsets(self._cell_count)
            if start <= last and sizes[start] >= 0x80 and (sizes[start] >= 0x87 or sizes[start + 1] >= 0x80)
        ]
        return [cell for cell in cells if cell and cell.overflow_page]

    def find_children(self, cells: list[Cell]) -> list[int]:
        """Return the numbers of the pages directly below this page, given its cells."""
        if not self._is_interior:
            return []

        offsets = [self._header_start + _RIGHTMOST_CHILD_OFFSET, *(cell.start for cell in cells)]
        return [read_pointer(self._content, offset) for offset in offsets]

    def parse_cell(self, start: int) -> Cell | None:
        """Return the cell at an offset, or None if the bytes there are not a cell."""
        try:
            cell = self._decode_cell(start)
        except IndexError, ValueError:
            return None
        return cell if cell.end <= PAGE_BYTES else None

    def _read_offsets(self, count: int) -> tuple[int, ...]:
        start = self._header_start + (12 if self._is_interior else 8)
        count = min(count, (PAGE_BYTES - start) // 2)
        return struct.unpack_from(f">{count}H", self._content, start)

    def _scan_area(self, offset: int, cell_starts: Container[int] = range(PAGE_BYTES)) -> list[Cell] | None:
        """Return the cells from `offset` on, or None unless cells, freeblocks and fragments fill the page exactly."""
        cells = []
        freeblock = self._first_freeblock
        fragment_bytes = 0

        while 0 < offset < PAGE_BYTES and fragment_bytes <= self._fragment_bytes:
            if offset == freeblock and offset + 4 <= PAGE_BYTES:
                freeblock, free_bytes = struct.unpack_from(">HH", self._content, offset)
                offset += max(free_bytes, 1)
            elif offset in cell_starts and (cell := self.parse_cell(offset)):
                cells.append(cell)
                offset = cell.end
            else:
                fragment_bytes += 1
                offset += 1

        is_exact = offset == PAGE_BYTES and fragment_bytes == self._fragment_bytes and not freeblock
        return cells if is_exact else None

    def _follow_offsets(self, offsets: tuple[int, ...]) -> list[Cell]:
        """Return the cells at the offsets, up to the place where the list of offsets is visibly damaged."""
        trusted: list[int] = []
        for offset in offsets:
            if not 2 * len(offsets) < offset < PAGE_BYTES:
                del trusted[-1:]  # the damage may begin in the middle of the previous offset
                break
            trusted.append(offset)

        cells: list[Cell] = []
        for offset in sorted(trusted):
            is_within_cell = bool(cells) and offset < cells[-1].end
            if not is_within_cell and (cell := self.parse_cell(offset)):
                cells.append(cell)
        return cells

    def _decode_cell(self, start: int) -> Cell:
        content = self._content
        offset = start + POINTER_BYTES if self._is_interior else start  # skip the number of the child page
        if self._type == _TABLE_INTERIOR:
            _, end = _parse_varint(content, offset)
            return Cell(start, end)

        payload_bytes, offset = _parse_varint(content, offset)
        row_id = None
        max_local_bytes = _MAX_INDEX_PAYLOAD
        if self._type == _TABLE_LEAF:
            row_id, offset = _parse_varint(content, offset)
            max_local_bytes = _MAX_TABLE_PAYLOAD

        end = offset + _count_local_bytes(payload_bytes, max_local_bytes)
        local_payload = content[offset:end]
        _, _, columns_end = _locate_columns(local_payload)[-1]
        if columns_end != payload_bytes or payload_bytes > _MAX_PAYLOAD:
            raise ValueError("the columns do not add up to the size of the record")

        if payload_bytes <= max_local_bytes:
            return Cell(start, end, row_id, payload_bytes, local_payload)
        return Cell(start, end + POINTER_BYTES, row_id, payload_bytes, local_payload, read_pointer(content, end))


def read_pointer(page: bytes, offset: int = 0) -> int:
    """Return the page number at an offset. An overflow page and a trunk page begin with the number of the next."""
    return int.from_bytes(page[offset : offset + POINTER_BYTES])


def parse_columns(payload: bytes) -> list[int | bytes | None]:
    """Decode the record of a cell. Text is returned as bytes."""
    columns: list[int | bytes | None] = []
    for serial_type, start, end in _locate_columns(payload):
        if serial_type >= _FIRST_STRING_TYPE:
            columns.append(payload[start:end])
        elif serial_type in _CONSTANTS:
            columns.append(_CONSTANTS[serial_type])
        else:
            columns.append(int.from_bytes(payload[start:end], signed=True))
    return columns


def _count_local_bytes(payload_bytes: int, max_local_bytes: int) -> int:
    if payload_bytes <= max_local_bytes:
        return payload_bytes

    # SQLite keeps so much in this page that the last overflow page is full. If that is too much, it keeps the minimum.
    local_bytes = _MIN_PAYLOAD + (payload_bytes - _MIN_PAYLOAD) % (PAGE_BYTES - POINTER_BYTES)
    return local_bytes if local_bytes <= max_local_bytes else _MIN_PAYLOAD


def _locate_columns(payload: bytes) -> tuple[tuple[int, int, int], ...]:
    """Return the serial type, the start and the end of each column of a record.

    A record has a header with a *serial type* for each column, and then the data of all columns. The serial type gives
    the kind and the length of the data.
    """
    header_bytes, _ = _parse_varint(payload, 0)
    return _parse_record_header(payload[:header_bytes])


@lru_cache(maxsize=1024)  # many rows of a table have the same header
def _parse_record_header(header: bytes) -> tuple[tuple[int, int, int], ...]:
    header_bytes, offset = _parse_varint(header, 0)
    start = header_bytes
    columns = []
    while offset < header_bytes:
        serial_type, offset = _parse_varint(header, offset)
        is_string = serial_type >= _FIRST_STRING_TYPE
        size = (serial_type - _FIRST_STRING_TYPE) // 2 if is_string else _NUMBER_BYTES[serial_type]
        columns.append((serial_type, start, start + size))
        start += size
    return tuple(columns)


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
