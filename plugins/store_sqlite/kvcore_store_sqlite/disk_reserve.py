"""The *disk reserve*: the file `<path>-reserve`, which has no data and only occupies disk space.

When the disk is full, the store shrinks this file to get space for starting and for deleting keys: see `space`.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_BLOCK_BYTES: Final = 4096


class DiskReserve:
    """The disk reserve of a database. The caller must hold the lock on that database."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self._path = Path(f"{database}-reserve")
        self.size_bytes = 0
        with suppress(OSError):
            self.size_bytes = self._path.stat().st_size

    def resize(self, size_bytes: int) -> None:
        """Set the size of the file. If the disk is too full for that, make the file as large as possible."""
        if size_bytes == self.size_bytes == 0:
            return

        self.size_bytes = 0
        with suppress(OSError):  # a full disk may even refuse an empty file
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            try:
                self.size_bytes = _resize(file, size_bytes)
                if os.geteuid() == 0:  # after a command of root, the service must still be able to resize the file
                    owner = self._database.stat()
                    os.fchown(file, owner.st_uid, owner.st_gid)
            finally:
                os.close(file)

    def grow_to(self, size_bytes: int) -> bool:
        """Grow to at least this size. Return False if the disk is too full."""
        if self.size_bytes < size_bytes:
            self.resize(size_bytes)
        return self.size_bytes >= size_bytes

    @contextmanager
    def released(self, *, keep_bytes: int = 0) -> Iterator[None]:
        """Shrink the file to `keep_bytes` during the block. Then grow it back, as far as the disk allows."""
        previous_size = self.size_bytes
        self.resize(keep_bytes)
        try:
            yield
        finally:
            self.resize(previous_size)


def _resize(file: int, target_size: int) -> int:
    """Resize an open file and return its new size. When the disk is full, go on in smaller and smaller steps."""
    size = min(os.fstat(file).st_size, target_size)
    step = target_size - size
    while step := min(step, target_size - size):
        try:
            _allocate(file, size, step)
            size += step
        except OSError:
            step = step // 2 if step > _BLOCK_BYTES else 0

    os.ftruncate(file, size)
    return size


def _allocate(file: int, offset: int, length: int) -> None:
    if sys.platform == "linux":
        os.posix_fallocate(file, offset, length)
    else:
        end = offset + length
        while offset < end:
            offset += os.pwrite(file, bytes(min(end - offset, 1 << 20)), offset)
