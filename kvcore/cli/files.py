"""Writing files as Unix tools do, and where possible so that a crash does not damage them.

A regular file is written under a temporary name, and then renamed. But a rename puts another file at the path. That
would destroy a pipe, a device or a link, so these are written through.
"""

import errno
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from kvcore.errors import SettingsError


def is_stdout(path: Path) -> bool:
    """Return True for "-", and for every other name of stdout, such as /dev/stdout."""
    with suppress(OSError):
        return str(path) in ("-", "/dev/stdout") or os.path.samestat(path.stat(), os.fstat(1))
    return False


def is_stream(path: Path) -> bool:
    """Return True for a pipe or a device, and for a name such as /dev/fd/3, even if it leads to a regular file."""
    if str(path.absolute()).startswith(("/dev/fd/", "/dev/std", "/proc/")):
        return True
    with suppress(OSError):
        return path.exists() and not (path.is_file() or path.is_dir())
    return False


def can_replace(path: Path) -> bool:
    """Return True if a path is a new or a writable regular file, in a folder that allows a temporary file."""
    target = Path(os.path.realpath(path))
    if is_stream(path) or not os.access(target.parent, os.W_OK | os.X_OK):
        return False
    return not os.path.lexists(target) or (target.is_file() and os.access(target, os.W_OK))


def open_stdin() -> IO[bytes]:
    """Return stdin. Raises SettingsError if it is closed."""
    if sys.stdin is None:
        raise SettingsError("cannot read stdin: it is closed")
    return sys.stdin.buffer


def open_output(path: Path, mode: str = "wb") -> IO[bytes]:
    """Open a file for writing. Only its owner can read a new file, because values can be secrets."""
    return open(path, mode, opener=lambda name, flags: os.open(name, flags, 0o600))


def open_to_append(path: Path) -> IO[bytes]:
    """Open a file for appending. For stderr or stdout, share the descriptor unless reopening is safe."""
    for descriptor in (2, 1):
        with suppress(OSError):
            # A regular file could be opened, but would get a second position, so messages would overwrite the data.
            must_share = path.is_file() or path.is_socket() or not os.access(path, os.W_OK)
            if must_share and os.path.samestat(path.stat(), os.fstat(descriptor)):
                return open(descriptor, "ab", closefd=False)
    return open_output(path, "ab")


def replace_file(path: Path, data: bytes) -> None:
    """Write a whole file. Where a rename is possible, a crash leaves either the old or the new content.

    Raises:
        SettingsError: the file cannot be written.
    """
    with translate_write_errors(path):
        if not can_replace(path):
            with open_output(path) as file:
                file.write(data)
            return

        target = path.resolve()
        descriptor, name = tempfile.mkstemp(dir=target.parent, prefix=f".{target.name}.")
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
            move_into_place(Path(name), target)
        finally:
            Path(name).unlink(missing_ok=True)


def move_into_place(source: Path, target: Path) -> None:
    """Give `target` the content of `source`, and remove `source`. An existing target keeps its owner and its mode."""
    has_other_names = sys.platform != "win32" and target.exists() and target.stat().st_nlink > 1
    if has_other_names or not try_rename(source, target):
        shutil.copyfile(source, target)
        fsync_path(target)
        source.unlink()
        fsync_path(target.parent)


def try_rename(source: Path, target: Path) -> bool:
    """Replace a file at once, or return False if the target belongs to another user, or is a mount point."""
    fsync_path(source)
    try:
        if sys.platform != "win32" and target.exists():
            # The new file takes over the owner and the permissions of the file that it replaces.
            old = target.stat()
            os.chown(source, old.st_uid, old.st_gid)
            shutil.copystat(target, source)  # the mode, and on Linux the access control list
            # `copystat` has also copied the old modification time, so set it to now.
            os.utime(source)

        source.replace(target)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.EINVAL, errno.EBUSY):
            raise
        return False

    fsync_path(target.parent)
    return True


def fsync_path(path: Path) -> None:
    """Wait until a file, or the list of files in a folder, is on the disk."""
    if sys.platform == "win32":  # Windows cannot sync a folder, or a file that is open only for reading
        if not path.is_dir():
            with path.open("r+b") as file:  # `os.open` defaults to text mode, which removes a final byte 0x1A
                os.fsync(file.fileno())
        return

    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def translate_write_errors(path: Path) -> Iterator[None]:
    """Raise SettingsError, with the path, if the code inside cannot write the file."""
    try:
        yield
    except BrokenPipeError:
        raise  # the reader, such as `head`, wants no more: Typer exits without a message
    except OSError as error:
        raise SettingsError(f"cannot write {path}: {error.strerror}") from None
