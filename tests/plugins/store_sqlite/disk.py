"""A virtual file system (VFS) under SQLite, which simulates power losses and errors of the disk."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw

SECTOR_BYTES = 512


class Disk(apsw.VFS):
    """Knows which bytes of a database and its log have been flushed.

    `before` is called with "write" or "flush" and the name of the file. It may raise `apsw.IOError`.
    """

    def __init__(self, path: Path) -> None:
        super().__init__("simulated", "unix", makedefault=True)
        self.flushed = {str(path): bytearray(), f"{path}-wal": bytearray()}
        self.pending: dict[str, list[tuple[int, bytes | None]]] = {name: [] for name in self.flushed}  # None truncates
        self.before: Callable[[str, str], None] = lambda *_: None
        self.offsets_read: set[int] = set()

    @property
    def reads(self) -> int:
        """How many different pages were read from the database file."""
        return len(self.offsets_read)

    def xOpen(self, name: Any, flags: list[int]) -> apsw.VFSFile:  # noqa: N802 - SQLite's name
        """Open a file. Only the database and its log are simulated."""
        filename = name.filename() if isinstance(name, apsw.URIFilename) else name
        return File(self, filename, name, flags) if filename in self.flushed else apsw.VFSFile("unix", name, flags)

    def flush(self, name: str) -> None:
        """Flush. As in Linux, the writes before a failed flush never reach the disk, though they can still be read."""
        count = len(self.pending[name])  # another thread may write meanwhile
        try:
            self.before("flush", name)
            self.flushed[name] = self.read(name, lambda: True)
        finally:
            del self.pending[name][:count]

    def read(self, name: str, survives: Callable[[], bool]) -> bytearray:
        """Return a file after a power loss. `survives` decides for each sector that has not been flushed."""
        content = self.flushed[name].copy()
        for offset, data in self.pending[name]:
            if survives():
                content.extend(bytes(max(0, offset - len(content))))
                if data is None:
                    del content[offset:]
                else:
                    content[offset : offset + len(data)] = data
        return content


class File(apsw.VFSFile):
    """A real file that also reports its changes to a `Disk`."""

    def __init__(self, disk: Disk, filename: str, name: Any, flags: list[int]) -> None:
        super().__init__("unix", name, flags)
        self._disk, self._name = disk, filename

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802 - SQLite's name
        """Read, and note the page."""
        if not self._name.endswith("-wal"):
            self._disk.offsets_read.add(offset)
        return super().xRead(amount, offset)

    def xWrite(self, data: Any, offset: int) -> None:  # noqa: N802 - SQLite's name
        """Write, and note each sector."""
        self._disk.before("write", self._name)
        super().xWrite(data, offset)
        rest = bytes(data)
        while rest:
            size = SECTOR_BYTES - offset % SECTOR_BYTES
            self._disk.pending[self._name].append((offset, rest[:size]))
            offset, rest = offset + size, rest[size:]

    def xTruncate(self, newsize: int) -> None:  # noqa: N802 - SQLite's name
        """Truncate, and note the new size."""
        super().xTruncate(newsize)
        self._disk.pending[self._name].append((newsize, None))

    def xSync(self, flags: int) -> None:  # noqa: N802 - SQLite's name
        """Flush the file."""
        self._disk.flush(self._name)
