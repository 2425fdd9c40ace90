"""The working folder: ownership, locking and cleanup after a crash."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import stat
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from deploy.servers.reaper import Reaper

__all__ = ("PID_FILE", "PlaceError", "claimed", "default_folder", "is_in_use", "opened")

PID_FILE: Final = Path("control", "pid")
"""Marks a working folder. Contains the process id of its current or last supervisor."""
_TAKEN: Final = re.compile(r"[A-Za-z0-9_./@+-]+")
_CLEARED_WITHIN_S: Final = 30.0


class PlaceError(Exception):
    """The folder cannot be used; the message says why, and what to do."""


def default_folder() -> Path:
    """Return the user's default folder. Servers that run as another user can access it."""
    return Path(tempfile.gettempdir()).resolve() / f"kvcore-local-{os.geteuid()}"


@contextmanager
def claimed(folder: Path) -> Iterator[int]:
    """Lock and empty the folder. First stop any processes left by a crash.

    Yields a descriptor that locks the folder for as long as any process keeps it open. Removes the folder on exit.

    Raises:
        PlaceError: the folder is in use, contains other files, or belongs to another user.
    """
    _refuse_unusable(folder)
    ends_s = time.monotonic() + _CLEARED_WITHIN_S
    while (lock := _claim(folder)) is None:
        if time.monotonic() > ends_s:
            raise PlaceError(f"{folder} is still locked by the previous run after {_CLEARED_WITHIN_S:g} s")
        time.sleep(0.05)
    try:
        yield lock
    finally:
        if _is_at(lock, folder):
            shutil.rmtree(folder)
        os.close(lock)


def is_in_use(folder: Path) -> bool:
    """Return True if the folder is in use or is being removed."""
    with suppress(FileNotFoundError), opened(folder) as lock:
        return not _is_locked(lock)
    return False


@contextmanager
def opened(folder: Path) -> Iterator[int]:
    """Yield a descriptor for a folder that the current user owns. Does not follow symbolic links.

    Raises:
        FileNotFoundError: the folder does not exist.
        PlaceError: the path is not a folder, or belongs to another user.
    """
    try:
        lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except NotADirectoryError:
        raise PlaceError(f"{folder} must be a folder, not a file or a symbolic link") from None
    except PermissionError:
        raise PlaceError(f"{folder} belongs to another user: choose a different --folder") from None
    try:
        if os.fstat(lock).st_uid != os.geteuid():
            raise PlaceError(f"{folder} belongs to another user: choose a different --folder")
        yield lock
    finally:
        os.close(lock)


def _claim(folder: Path) -> int | None:
    """Return the lock, or None if the caller should retry.

    Raises:
        PlaceError: as for `claimed`.
    """
    with suppress(FileExistsError):
        folder.mkdir(mode=0o711)
    with suppress(FileNotFoundError), opened(folder) as lock:
        if not _is_locked(lock):
            _refuse_used(folder)
        elif _is_at(lock, folder) and not any(folder.iterdir()):
            return os.dup(lock)
        elif _is_at(lock, folder):
            if not (folder / PID_FILE).exists():
                raise PlaceError(f"{folder} contains other files: choose a new or empty folder")
            Reaper(folder, held=(lock,)).close()
    return None


def _is_locked(lock: int) -> bool:
    """Try to take the lock. Return True on success."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_at(lock: int, folder: Path) -> bool:
    """Return True if the locked folder is still at that path. Another process may have recreated it."""
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(lock), folder.stat())
    return False


def _refuse_used(folder: Path) -> None:
    """Reject a folder whose supervisor is running. A lock without a supervisor means that cleanup is in progress."""
    try:
        pid = int((folder / PID_FILE).read_text())
        os.kill(pid, 0)
    except (FileNotFoundError, ValueError, ProcessLookupError):
        return
    raise PlaceError(f"already running in {folder}, process {pid}: run `down`, or choose another --folder")


def _refuse_unusable(folder: Path) -> None:
    """Reject a folder that one of the servers cannot use.

    Raises:
        PlaceError: the path has unsupported characters, or a parent folder is missing or (when run as root) inaccessible to the
            PostgreSQL user.
    """
    if not _TAKEN.fullmatch(str(folder)):
        raise PlaceError(f"{folder} has characters other than A-Z a-z 0-9 _ . / @ + -: choose another --folder")
    for above in folder.parents:
        if not above.is_dir():
            raise PlaceError(f"{above} does not exist: create it, or choose another --folder")
        if os.geteuid() == 0 and not above.stat().st_mode & stat.S_IXOTH:
            raise PlaceError(
                f"{above} is inaccessible to other users, and PostgreSQL cannot run as root: choose another --folder"
            )
