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

__all__ = ("PID_FILE", "WorkdirError", "claim_workdir", "default_folder", "is_in_use", "open_workdir")

PID_FILE: Final = Path("control", "pid")
"""Marks a working folder. Contains the process id of its current or last supervisor."""
_VALID_PATH: Final = re.compile(r"[A-Za-z0-9_./@+-]+")
_CLEANUP_TIMEOUT_S: Final = 30.0


class WorkdirError(Exception):
    """The folder cannot be used; the message says why, and what to do."""


def default_folder() -> Path:
    """Return the user's default folder. Servers that run as another user can access it."""
    return Path(tempfile.gettempdir()).resolve() / f"kvcore-local-{os.geteuid()}"


@contextmanager
def claim_workdir(folder: Path) -> Iterator[int]:
    """Lock and empty the folder. First stop any processes left by a crash.

    Yields a descriptor that locks the folder for as long as any process keeps it open. Removes the folder on exit.

    Raises:
        WorkdirError: the folder is in use, contains other files, or belongs to another user.
    """
    _check_usable(folder)
    deadline_at = time.monotonic() + _CLEANUP_TIMEOUT_S
    while (lock := _try_claim(folder)) is None:
        if time.monotonic() > deadline_at:
            raise WorkdirError(f"{folder} is still locked by the previous run after {_CLEANUP_TIMEOUT_S:g} s")
        time.sleep(0.05)  # a file lock has no timeout, so poll
    try:
        yield lock
    finally:
        if _is_same_folder(lock, folder):
            shutil.rmtree(folder)
        os.close(lock)


def is_in_use(folder: Path) -> bool:
    """Return True if the folder is in use or is being removed."""
    with suppress(FileNotFoundError), open_workdir(folder) as lock:
        return not _try_lock(lock)
    return False


@contextmanager
def open_workdir(folder: Path) -> Iterator[int]:
    """Yield a descriptor for a folder that the current user owns. Does not follow symbolic links.

    Raises:
        FileNotFoundError: the folder does not exist.
        WorkdirError: the path is not a folder, or belongs to another user.
    """
    try:
        lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except NotADirectoryError:
        raise WorkdirError(f"{folder} must be a folder, not a file or a symbolic link") from None
    except PermissionError:
        raise WorkdirError(f"{folder} belongs to another user: choose a different --folder") from None
    try:
        if os.fstat(lock).st_uid != os.geteuid():
            raise WorkdirError(f"{folder} belongs to another user: choose a different --folder")
        yield lock
    finally:
        os.close(lock)


def _try_claim(folder: Path) -> int | None:
    """Return the lock, or None if the caller should retry.

    Raises:
        WorkdirError: as for `claim_workdir`.
    """
    with suppress(FileExistsError):
        folder.mkdir(mode=0o711)
    with suppress(FileNotFoundError), open_workdir(folder) as lock:
        if not _try_lock(lock):
            _check_not_running(folder)
        elif _is_same_folder(lock, folder) and not any(folder.iterdir()):
            return os.dup(lock)
        elif _is_same_folder(lock, folder):
            if not (folder / PID_FILE).exists():
                raise WorkdirError(f"{folder} contains other files: choose a new or empty folder")
            Reaper(folder, keep_fds=(lock,)).close()
    return None


def _try_lock(lock: int) -> bool:
    """Try to take the lock. Return True on success."""
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _is_same_folder(lock: int, folder: Path) -> bool:
    """Return True if the locked folder is still at that path. Another process may have recreated it."""
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(lock), folder.stat())
    return False


def _check_not_running(folder: Path) -> None:
    """Reject a folder whose supervisor is running. A lock without a supervisor means that cleanup is in progress."""
    try:
        pid = int((folder / PID_FILE).read_text())
        os.kill(pid, 0)
    except (FileNotFoundError, ValueError, ProcessLookupError):
        return
    raise WorkdirError(f"already running in {folder}, process {pid}: run `down`, or choose another --folder")


def _check_usable(folder: Path) -> None:
    """Reject a folder that one of the servers cannot use.

    Raises:
        WorkdirError: the path has unsupported characters, or a parent folder is missing or (when run as root)
            inaccessible to the PostgreSQL user.
    """
    if not _VALID_PATH.fullmatch(str(folder)):
        raise WorkdirError(f"{folder} has characters other than A-Z a-z 0-9 _ . / @ + -: choose another --folder")
    for parent in folder.parents:
        if not parent.is_dir():
            raise WorkdirError(f"{parent} does not exist: create it, or choose another --folder")
        if os.geteuid() == 0 and not parent.stat().st_mode & stat.S_IXOTH:
            raise WorkdirError(
                f"{parent} is inaccessible to other users, and PostgreSQL cannot run as root: choose another --folder"
            )
