"""Reads, checks and copies a whole database, for `kvctl sqlite` and for scheduled backups."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import apsw

from kvcore.plugin import RESERVED_PREFIX, KvcoreError, SettingsError, UnreadableEntry
from kvcore_store_sqlite.checksums import verify_metadata, verify_value
from kvcore_store_sqlite.errors import translate_errors
from kvcore_store_sqlite.locking import lock_for_reading
from kvcore_store_sqlite.rows import TABLES
from kvcore_store_sqlite.schema import schema_version
from kvcore_store_sqlite.sql import statement

__all__ = ("back_up", "check_database", "copy_database", "read_database", "sync_folder")

_BUSY_TIMEOUT_MS: Final = 10_000
_REMEDY: Final = (
    "Overwrite or delete each damaged key, and check again. If damage remains, `kvctl sqlite restore` goes back to a"
    " backup, and keeps this file, which has the writes since that backup"
)


@contextmanager
def read_database(path: Path) -> Iterator[apsw.Connection]:
    """Connect to a database without changing or creating any file, so that this also works on a read-only mount.

    Even a read-only connection creates the -wal and -shm files. If a node uses the database, these files exist already.
    Otherwise our lock keeps nodes out, so SQLite needs neither its own locks nor the -shm file. See "Use of WAL Without
    Shared-Memory" in https://www.sqlite.org/wal.html.

    Raises:
        SettingsError: the file cannot be read, or is not a database that this version can use.
    """
    with ExitStack() as stack:
        try:
            is_unused = stack.enter_context(lock_for_reading(path))
        except OSError as error:
            raise SettingsError(f"cannot read {path} ({error.strerror})") from error
        # `immutable` ignores the write-ahead log, so it is only correct if there is none.
        options = "vfs=unix-none" if Path(f"{path}-wal").exists() else "immutable=1"
        yield stack.enter_context(_connect(path, options if is_unused else ""))


def back_up(path: Path, target: Path) -> None:
    """Copy a database to a new file. A node may use the database, or start, meanwhile.

    Raises:
        SettingsError: the database cannot be read, or `target` exists or cannot be written.
    """
    with _connect(path) as connection:
        copy_database(connection, target)


def copy_database(connection: apsw.Connection, target: Path) -> None:
    """Write a consistent copy of a database to a new file, and flush it to the disk. Leave no file after an error."""
    try:
        file = os.open(target, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise SettingsError(f"{target} already exists; choose another name") from None
    except OSError as error:
        raise SettingsError(
            f"cannot write {target} ({error.strerror}); its folder must exist and be writable"
        ) from error
    try:
        with translate_errors(lambda reason: SettingsError(f"cannot copy {connection.filename} to {target}: {reason}")):
            connection.execute("VACUUM INTO ?", (str(target.absolute()),))
        os.fsync(file)
        sync_folder(target.parent)
    except BaseException as error:  # remove the partial file after Ctrl-C too
        target.unlink()
        if isinstance(error, OSError):
            raise SettingsError(f"cannot write {target} ({error.strerror})") from error
        raise
    finally:
        os.close(file)


def check_database(path: Path, connection: apsw.Connection) -> int:
    """Check the structure and the entries of a database. Return the number of keys, including recently deleted ones.

    Raises:
        KvcoreError: the database is damaged. The message lists all damaged keys.
    """
    keys, damage = 0, []
    try:
        for table in TABLES:
            for key, *columns, value_checksum in connection.execute(statement("check", table)):
                keys += 1
                if isinstance(verify_value(verify_metadata(key or b"", *columns), value_checksum), UnreadableEntry):
                    name = (key or b"").decode(errors="replace").replace(RESERVED_PREFIX, "history:")
                    damage.append(f"damaged key: {name!r}")
        damage += [error for (error,) in connection.execute("PRAGMA integrity_check") if error != "ok"]
    except apsw.CorruptError as error:
        damage.append(f"a damaged page has stopped the check ({error})")
    if damage:
        raise KvcoreError("\n".join([f"{path} is damaged. {_REMEDY}", *damage]))
    return keys


def sync_folder(folder: Path) -> None:
    """Flush the changed file names of a folder to the disk."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


@contextmanager
def _connect(path: Path, options: str = "") -> Iterator[apsw.Connection]:
    """Connect to a database for reading. `options` are the parameters of its URI, and turn off SQLite's locks."""
    if not path.stat().st_size:  # SQLite would delete a write-ahead log that it finds beside an empty file
        raise SettingsError(f"{path}: this database is empty")
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    try:
        with (
            translate_errors(lambda reason: SettingsError(f"{path}: {reason}")),
            closing(apsw.Connection(f"{path.absolute().as_uri()}?{options}", flags=flags)) as connection,
        ):
            connection.set_busy_timeout(_BUSY_TIMEOUT_MS)
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            if options:
                connection.execute("PRAGMA main.locking_mode = EXCLUSIVE").fetchall()  # keeps the WAL's index in memory
            if not schema_version(path, connection):
                raise SettingsError(f"{path}: this database is empty")
            yield connection
    # The path may be an argument of a command, so the message must not name the setting.
    except SettingsError as error:
        raise SettingsError(str(error).removeprefix("store.sqlite.path: ")) from error
