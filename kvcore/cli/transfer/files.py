"""Writing files so that a crash does not damage them."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvcore.errors import SettingsError

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

__all__ = ("fsync_path", "replace_file", "translate_write_errors", "zstd")


def replace_file(path: Path, data: bytes) -> None:
    """Replace a file atomically: after a crash it has either its old or its new content.

    Except on Windows, a file that exists keeps its owner and mode, and only the owner can read a new one.

    Raises:
        SettingsError: the file cannot be written.
    """
    with translate_write_errors(path):
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
        temp_path = Path(name)
        try:
            with os.fdopen(descriptor, "wb") as file:
                if sys.platform != "win32" and path.exists():
                    old_stat = path.stat()
                    os.fchown(descriptor, old_stat.st_uid, old_stat.st_gid)
                    os.fchmod(descriptor, old_stat.st_mode & 0o777)
                file.write(data)
            fsync_path(temp_path)
            temp_path.replace(path)
        except BaseException:  # also Ctrl-C; raised again
            temp_path.unlink(missing_ok=True)
            raise
        fsync_path(path.parent)


def fsync_path(path: Path) -> None:
    """Wait until a file, or the list of files in a folder, is on the disk."""
    is_windows = sys.platform == "win32"  # it syncs only files, and only those that are open for writing
    if is_windows and path.is_dir():
        return
    descriptor = os.open(path, os.O_RDWR if is_windows else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def translate_write_errors(path: Path) -> Iterator[None]:
    """Raise SettingsError, with the path, if the code inside cannot write the file."""
    try:
        yield
    except OSError as error:
        raise SettingsError(f"cannot write {path}: {error.strerror}") from None
