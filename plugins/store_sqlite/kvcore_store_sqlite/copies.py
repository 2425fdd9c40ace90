"""Reads, checks and copies a whole database, for `kvctl sqlite` and for scheduled backups."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final
from zlib import crc32

import apsw
import msgspec

from kvcore.plugin import SettingsError, UnreadableEntry
from kvcore_store_sqlite.cells import PAGE_BYTES
from kvcore_store_sqlite.checksums import verify_metadata, verify_value
from kvcore_store_sqlite.damage import describe_key
from kvcore_store_sqlite.errors import DAMAGE_ERRORS, translate_errors
from kvcore_store_sqlite.locking import lock_for_reading
from kvcore_store_sqlite.rows import TABLES
from kvcore_store_sqlite.schema import schema_version
from kvcore_store_sqlite.sql import statement

_BUSY_TIMEOUT_MS: Final = 10_000
_PAGES_PER_STEP: Final = 256


class CheckResult(msgspec.Struct):
    """The number of keys in a database, including recently deleted keys, and a line for each damage."""

    keys: int = 0
    damage: list[str] = []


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
        # Both options turn SQLite's locks off, so they are left out if a node uses the database.
        yield stack.enter_context(connect(path, options if is_unused else ""))


def copy_database(connection: apsw.Connection, target: Path, on_progress: Callable[[], object] = lambda: None) -> None:
    """Write a consistent copy of a database to a new file, and flush it to the disk. Leave no file after an error.

    Damage is copied too, so check the copy. `on_progress` is called during steps that SQLite's progress handler misses.

    The copy gets the `Layout` that kvcore creates, unless the structure of the database is damaged. SQLite also keeps
    the size of the pages if the connection is `immutable`.
    """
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
            try:
                # These pragmas change only the result of the next VACUUM.
                connection.pragma("page_size", PAGE_BYTES)
                connection.pragma("auto_vacuum", "none")
                connection.execute("VACUUM INTO ?", (f"{target.absolute().as_uri()}?reserve=0",))
            except apsw.CorruptError, apsw.ConstraintError:
                # VACUUM stops at damage. Start again and copy the raw pages, which need not be intact.
                os.ftruncate(file, 0)
                _copy_pages(connection, target, on_progress)

        os.fsync(file)
        sync_folder(target.parent)
    except BaseException as error:  # remove the partial file after Ctrl-C too
        target.unlink()
        if isinstance(error, OSError):
            raise SettingsError(f"cannot write {target} ({error.strerror})") from error
        raise
    finally:
        os.close(file)


def _copy_pages(connection: apsw.Connection, target: Path, on_progress: Callable[[], object]) -> None:
    """Copy all pages without interpreting them, so that `restore --allow-damaged` later finds every intact row."""
    with connection, closing(apsw.Connection(str(target))) as copy:
        connection.pragma("schema_version")  # begins the snapshot; otherwise each write would restart the copy
        with copy.backup("main", connection, "main") as backup:
            while not backup.step(_PAGES_PER_STEP):
                on_progress()
        copy.pragma("journal_mode", "delete")  # see `open_files.is_backup`


def check_database(connection: apsw.Connection) -> CheckResult:
    """Check the structure of a database, and all checksums in it."""
    result = CheckResult()
    try:
        for table in TABLES:
            for key, *columns, value_checksum in connection.execute(statement("check", table)):
                result.keys += 1
                entry = verify_value(verify_metadata(key or b"", *columns), value_checksum)
                if isinstance(entry, UnreadableEntry):
                    result.damage.append(f"damaged key: {describe_key(key or b'')!r}")

        for name, checksum, data in connection.execute(statement("check_records")):
            if checksum != crc32(data or b""):
                result.damage.append(f"damaged {name}")

        result.damage += [f"damaged {name}" for (name,) in connection.execute(statement("check_versions"))]
        result.damage += [error for (error,) in connection.execute("PRAGMA integrity_check") if error != "ok"]
    except (*DAMAGE_ERRORS, apsw.TooBigError) as error:
        result.damage.append(f"a damaged page has stopped the check ({error})")
    return result


def sync_folder(folder: Path) -> None:
    """Flush the changed file names of a folder to the disk."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


@contextmanager
def connect(path: Path, options: str = "") -> Iterator[apsw.Connection]:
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
        raise error.with_message(str(error).removeprefix("store.sqlite.path: ")) from error
