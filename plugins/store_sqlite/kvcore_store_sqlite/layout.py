"""Reads from the header of a database file how its pages are laid out. This module does no I/O.

kvcore creates files with SQLite's defaults. Another program can change them with `VACUUM`, and SQLite then works as
before, but code that reads or writes raw pages does not: https://www.sqlite.org/fileformat2.html#the_database_header.
"""

import struct
from typing import Final, NamedTuple, Self

from kvcore_store_sqlite.cells import PAGE_BYTES

_HEADER: Final = struct.Struct(">16xH2xB31xI")
_MAX_PAGE_BYTES: Final = 65_536


class Layout(NamedTuple):
    """The layout of a file. The defaults are the layout that kvcore creates.

    Attributes:
        reserved_bytes: The end of each page that belongs to an extension, such as one for checksums.
        has_pointer_maps: `auto_vacuum` is on. A pointer map is a page whose first byte can be that of a b-tree page.
    """

    page_bytes: int = PAGE_BYTES
    reserved_bytes: int = 0
    has_pointer_maps: bool = False

    @classmethod
    def parse(cls, first_page: bytes) -> Self:
        """Return the layout that the header of a file states."""
        page_bytes, reserved_bytes, largest_root = _HEADER.unpack_from(first_page.ljust(_HEADER.size, b"\0"))
        return cls(_MAX_PAGE_BYTES if page_bytes == 1 else page_bytes, reserved_bytes, largest_root != 0)

    def describe_changes(self) -> str:
        """Return what differs from the layout that kvcore creates, or an empty string."""
        changes = {
            f"pages of {self.page_bytes} bytes": self.page_bytes != PAGE_BYTES,
            f"{self.reserved_bytes} reserved bytes in each page": self.reserved_bytes != 0,
            "auto_vacuum": self.has_pointer_maps,
        }
        return " and ".join(text for text, differs in changes.items() if differs)
