"""Locks a database, so that only one process uses it.

The lock is a POSIX record lock (`fcntl`) on a byte of the database file that SQLite does not use. Because the lock is
on the file itself, it works through links, bind mounts and shared volumes. (`flock` would block SQLite's own locks on
macOS and NFS.)

Record locks belong to the process, not to a descriptor. So other code in this process can release our lock:

* Closing any descriptor of the file releases all locks on it. So this module never opens a file twice.
* When SQLite gives up its own last lock, it unlocks the whole file. That cannot happen in write-ahead-log mode, in
  which SQLite always keeps a lock. So callers call `lock` again once the connection is in that mode.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from kvcore.plugin import SettingsError

_LOCK_BYTE: Final = 0x4000_0000 + 512
"""The first byte after those that SQLite locks; https://www.sqlite.org/fileformat2.html#the_lock_byte_page."""
_locked_files: Final[set[tuple[int, int]]] = set()
"""Device and inode of each file that this process has locked."""


class InUseError(SettingsError):
    """Another process, or another store in this process, has the database open."""


def path_error(path: Path, reason: str) -> SettingsError:
    """Return the error for a path that cannot be used."""
    return SettingsError(f"store.sqlite.path: {path}: {reason}")


def check_access(path: Path, *, must_write: bool = False) -> None:
    """Raise SettingsError unless this user may enter a file's folder and, with `must_write`, write to it."""
    folder = next(filter(os.path.isdir, Path(os.path.realpath(path)).parents), "/")
    may_enter = os.path.isdir(f"{folder}/.")  # noqa: PTH112 - `Path` drops the dot, and `access` ignores capabilities
    if not may_enter or (must_write and not os.access(folder, os.W_OK, effective_ids=True)):
        raise path_error(path, f"this user lacks permissions on {folder}, and must own the data folder and its files")


@contextmanager
def open_locked(path: Path) -> Iterator[int]:
    """Lock a database and yield a descriptor of its file, which is created if it does not exist.

    This also removes the permissions of other users from the database file and its -wal and -shm files.

    Raises:
        InUseError: another process uses the database.
        SettingsError: the file cannot be written, or its file system has no locks.
    """
    # Check for this process's own lock before opening: closing a second descriptor would release that lock.
    with suppress(OSError):
        if _identity(path.stat()) in _locked_files:
            raise _in_use_error(path)

    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        reason = f"cannot open it for writing ({error.strerror}); correct the permissions of the folder and its files"
        raise path_error(path, reason) from error

    identity = _identity(os.fstat(file))
    try:
        lock(path, file)
        _locked_files.add(identity)
        try:
            _make_private(path)
            yield file
        finally:
            _locked_files.remove(identity)
    finally:
        os.close(file)


@contextmanager
def lock_for_reading(path: Path) -> Iterator[bool]:
    """Keep nodes from opening a database, without changing its file. Yield False if a node already uses it.

    Raises:
        OSError: the file cannot be read.
    """
    # If this process holds the lock, do not open the file: closing it again would release the lock.
    if _identity(path.stat()) in _locked_files:
        yield False
        return

    with path.open("rb") as file:
        is_unused = True
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, _LOCK_BYTE)
        except BlockingIOError, PermissionError:
            is_unused = False
        except OSError:
            pass  # the file system has no locks, so no node can use the database
        yield is_unused


def lock(path: Path, file: int) -> None:
    """Lock a database, given its path and a descriptor. May be called again.

    Raises:
        InUseError: another process uses the database.
        SettingsError: the file system has no locks.
    """
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, _LOCK_BYTE)
        if not os.path.samestat(os.fstat(file), path.stat()):
            raise _in_use_error(path)  # `kvctl sqlite restore` has replaced the file since we opened it
    except BlockingIOError, PermissionError, FileNotFoundError:
        raise _in_use_error(path) from None
    except OSError as error:
        raise path_error(path, f"its file system has no locks ({error.strerror}); use a local disk") from error


def _make_private(path: Path) -> None:
    """Remove the permissions of other users. SQLite gives new files beside the database the same mode."""
    for file in (path, Path(f"{path}-wal"), Path(f"{path}-shm")):
        with suppress(OSError):  # the file does not exist or belongs to another user
            file.chmod(file.stat().st_mode & 0o700)


def _in_use_error(path: Path) -> InUseError:
    return InUseError(f"store.sqlite.path: {path}: another process uses this database; stop it, or choose another path")


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino
