"""Replaces a database that no node uses."""

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import apsw

from kvcore_store_sqlite.copies import sync_folder
from kvcore_store_sqlite.database import make_folder
from kvcore_store_sqlite.errors import translate_errors
from kvcore_store_sqlite.locking import open_locked, path_error
from kvcore_store_sqlite.revocations import CurrentTokens


def replace_database(
    path: Path, write: Callable[[Path], object], archive_path: Path, tokens: CurrentTokens | None
) -> bool:
    """Replace the database at `path` with the file that `write` creates, and keep the old database as `archive_path`.

    Return False if the old database was empty, and so was not kept. A restore passes the `tokens` of the old database.
    A repair passes None, because only a backup that the operator has chosen ends the warning about other backups.

    A crash leaves either the old database, or the new database, or the new database beside the old write-ahead log. In
    the last case a node refuses to start, and asks for another restore: see `open_files.is_backup`.

    Raises:
        SettingsError: a node uses the database, or a file cannot be written.
    """
    new_path = Path(f"{path}.restoring")
    wal = Path(f"{path}-wal")
    try:
        with _lock_for_owner(path) as old_file:  # the lock keeps a node from starting during the restore
            new_path.unlink(missing_ok=True)  # left by an interrupted restore
            try:
                with translate_errors(lambda reason: path_error(path, f"cannot replace it: {reason}")):
                    write(new_path)
                    if tokens is not None:
                        tokens.copy_to(new_path)
                        _mark_as_restored(new_path)
            except BaseException:  # remove the partial file after Ctrl-C too
                new_path.unlink(missing_ok=True)
                raise

            has_wal = wal.exists() and wal.stat().st_size > 0
            is_archived = path.stat().st_size > 0 or has_wal
            # A lock belongs to a file and not to its name, so lock the new file before it takes the name.
            with open_locked(new_path) as new_file:
                _copy_owner(os.fstat(old_file), new_file)
                # Link instead of renaming, so that there is a database at `path` at every moment.
                if is_archived:
                    archive_path.hardlink_to(path)
                    if has_wal:
                        Path(f"{archive_path}-wal").hardlink_to(wal)
                    sync_folder(path.parent)

                new_path.replace(path)
                sync_folder(path.parent)

                wal.unlink(missing_ok=True)
                Path(f"{path}-shm").unlink(missing_ok=True)
                sync_folder(path.parent)
    except OSError as error:
        raise path_error(path, f"cannot replace it ({error.strerror})") from error
    return is_archived


def _mark_as_restored(path: Path) -> None:
    with closing(apsw.Connection(str(path))) as connection:
        # Watchers may have seen changes that the new database lacks. A new epoch makes their cursors expire.
        connection.execute("UPDATE kvcore_store SET epoch = random(), restored_at = unixepoch()")


@contextmanager
def _lock_for_owner(path: Path) -> Iterator[int]:
    """Lock a database as `open_locked` does, and make sure that its owner can use the files that a restore creates.

    If the database is missing, its owner is taken from its -wal or -reserve file, or else from the nearest folder.
    """
    candidates = (path, Path(f"{path}-wal"), Path(f"{path}-reserve"), *path.parents)
    existing = next(candidate for candidate in candidates if candidate.exists())
    owner = existing.stat()
    if existing.is_file() and os.geteuid() not in (0, owner.st_uid):
        raise path_error(path, f"it belongs to the user {owner.st_uid}; restore it as that user, or as root")

    new_folders = [folder for folder in path.parents if not folder.exists()]
    make_folder(path)
    for folder in new_folders:
        _copy_owner(owner, folder)

    with open_locked(path) as file:
        _copy_owner(owner, file)
        yield file


def _copy_owner(source: os.stat_result, target: Path | int) -> None:
    """Give a path or a descriptor the owner and the group of `source`, if this process runs as root."""
    if os.geteuid() == 0:
        os.chown(target, source.st_uid, source.st_gid)
