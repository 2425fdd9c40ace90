"""Replaces a database that no node uses."""

from __future__ import annotations

import os
from pathlib import Path

from kvcore_store_sqlite.locking import open_locked, path_error

__all__ = ("replace_database",)


def replace_database(path: Path, new_path: Path, archive_path: Path) -> bool:
    """Replace the database at `path` by the file `new_path`, and keep the old database as `archive_path`.

    Return False if the old database was empty, and so was not kept.

    The caller must have locked `path`. A crash leaves either the old database, or the new database, or the new database
    beside the old write-ahead log. A node detects the last case and refuses to open the file: see `wal_markers`.

    Raises:
        SettingsError: a file cannot be renamed.
    """
    wal = Path(f"{path}-wal")
    is_archived = path.stat().st_size > 0 or wal.exists()
    try:
        with open_locked(new_path):
            if is_archived:
                archive_path.hardlink_to(path)
                if wal.exists():
                    Path(f"{archive_path}-wal").hardlink_to(wal)
            new_path.replace(path)
            _sync(path.parent)
            wal.unlink(missing_ok=True)
            Path(f"{path}-shm").unlink(missing_ok=True)
            _sync(path.parent)
    except OSError as error:
        raise path_error(path, f"cannot replace it ({error.strerror})") from error
    return is_archived


def _sync(folder: Path) -> None:
    """Write changed file names to the disk."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
