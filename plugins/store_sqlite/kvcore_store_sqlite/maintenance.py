"""Checks, backs up and restores a database file, for `kvctl sqlite`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import apsw
import typer

from kvcore.plugin import KvcoreError, SettingsError, load_settings, show
from kvcore_store_sqlite.database import connect, make_folder, read_schema_version
from kvcore_store_sqlite.disk_reserve import DiskReserve
from kvcore_store_sqlite.errors import translate_errors
from kvcore_store_sqlite.locking import InUseError, open_locked
from kvcore_store_sqlite.restore import replace_database
from kvcore_store_sqlite.rows import TABLES
from kvcore_store_sqlite.schema import DevelopmentDatabaseError
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.sql import statement

__all__ = ("backup", "check", "restore")

_TOMBSTONE_NOTE: Final = ", including recently deleted ones"
_FILE_COPY_WARNING: Final = (
    "a file that was copied while a node was running lacks the latest writes, or all of them: use `kvctl sqlite backup`"
)


def check(path: Path | None, config: Path | None, as_json: bool) -> None:
    """Check a database for damage, and print the result."""
    path = _resolve_path(path, config)
    with open_locked(path) as file, DiskReserve(path).released(), _open_database(path, file) as connection:
        keys = _check_and_count(path, connection)
    text = f"{path} is not damaged. It has {keys} keys{_TOMBSTONE_NOTE if keys else f'; {_FILE_COPY_WARNING}'}"
    show({"path": str(path), "keys": keys}, text, as_json=as_json)


def backup(target: Path, path: Path | None, config: Path | None, as_json: bool) -> None:
    """Copy a database to `target`, and print the result."""
    path = _resolve_path(path, config)
    with (
        path.open("rb") as file,
        _open_database(path, file.fileno(), flags=apsw.SQLITE_OPEN_READONLY) as connection,
        _create_file(target),
    ):
        connection.execute("VACUUM INTO ?", (str(target),))
    size = target.stat().st_size
    document = {"path": str(target), "size_bytes": size, "database": str(path)}
    show(document, f"copied {path} to {target} ({size} bytes)", as_json=as_json)


def restore(file: Path, path: Path | None, config: Path | None, as_json: bool) -> None:
    """Replace a database with the backup `file`, and print the result."""
    path = Path(os.path.realpath(path or _get_configured_path(config)))
    if not file.is_file():
        raise SettingsError(f"the backup {file} does not exist")
    if file.resolve() == path:
        raise SettingsError(f"{file} is the database itself; choose a backup")
    make_folder(path)
    new_path, archive_path = Path(f"{path}.restoring"), Path(f"{path}.{datetime.now(UTC):replaced-%Y%m%dT%H%M%SZ}")
    with open_locked(path) as old_file:  # the lock keeps a node from starting during the restore
        _refuse_development_database(path, old_file)
        new_path.unlink(missing_ok=True)  # left by an interrupted restore
        keys = _check_and_copy(file, new_path)
        is_archived = replace_database(path, new_path, archive_path)
    text = f"restored {keys} keys from {file} to {path}{_TOMBSTONE_NOTE}"
    text += f"; the old database is now {archive_path}" if is_archived else ""
    show(
        {"path": str(path), "keys": keys, "replaced": str(archive_path) if is_archived else None}, text, as_json=as_json
    )


def _refuse_development_database(path: Path, file: int) -> None:
    """Raise `DevelopmentDatabaseError` if a development version of kvcore has made the database.

    Such a database must not be replaced, because no backup that this version can restore contains its data.
    """
    try:
        read_schema_version(path, file)
    except (DevelopmentDatabaseError, InUseError):
        raise
    except SettingsError:
        pass  # the database is damaged, which is what a restore is for


def _check_and_copy(file: Path, new_path: Path) -> int:
    """Check and copy a database. Return the number of its keys."""
    file = file.resolve()
    has_wal = Path(f"{file}-wal").exists()
    with (
        file.open("rb") as source,
        _open_database(file, source.fileno(), flags=apsw.SQLITE_OPEN_READONLY) as connection,
    ):
        keys = _check_and_count(file, connection)
        if not keys:
            raise SettingsError(f"{file} has no keys and was not restored; {_FILE_COPY_WARNING}")
        # `kvctl sqlite backup` never writes a file in WAL mode, so this file is a plain copy that lacks its WAL.
        if connection.pragma("journal_mode") == "wal" and not has_wal:
            typer.echo(f"kvctl: {file} was not made by `kvctl sqlite backup`; {_FILE_COPY_WARNING}", err=True)
        with _create_file(new_path):
            connection.execute("VACUUM INTO ?", (str(new_path),))
            with closing(apsw.Connection(str(new_path))) as copy:
                # Watchers may have seen changes that the backup lacks. A new epoch makes their cursors expire.
                copy.execute("UPDATE kvcore_store SET epoch = random()")
    return keys


def _check_and_count(path: Path, connection: apsw.Connection) -> int:
    """Check a whole database, and return the number of its keys, including recently deleted ones.

    Raises:
        KvcoreError: it is damaged.
    """
    errors = [error for (error,) in connection.execute("PRAGMA integrity_check") if error != "ok"]
    if errors:
        raise KvcoreError("\n".join([f"{path} is damaged; restore a backup", *errors]))
    return sum(connection.execute(statement("count", table)).get for table in TABLES)


def _resolve_path(path: Path | None, config: Path | None) -> Path:
    path = path or _get_configured_path(config)
    if not path.is_file():
        raise SettingsError(f"the database {path.absolute()} does not exist; choose another with --path or --config")
    return path.resolve()


def _get_configured_path(config: Path | None) -> Path:
    """Return the database in the settings.

    Raises:
        SettingsError: the settings choose another store.
    """
    resolved, _ = load_settings(None, config, None)
    settings = resolved.backends["store"]
    if not isinstance(settings, SqliteSettings):
        backend = resolved.settings.store.backend
        raise SettingsError(f"store.backend = {backend!r} is not sqlite; choose a database file with --path")
    return Path(settings.path)


@contextmanager
def _open_database(path: Path, file: int, *, flags: int = apsw.SQLITE_OPEN_READWRITE) -> Iterator[apsw.Connection]:
    try:
        with (
            translate_errors(lambda reason: SettingsError(f"{path}: {reason}")),
            connect(path, file, flags=flags) as (connection, version),
        ):
            if not version:
                raise SettingsError(f"{path}: this database is empty")
            yield connection
    # The path may be an argument of the command, so the message must not name the setting.
    except SettingsError as error:
        raise SettingsError(str(error).removeprefix("store.sqlite.path: ")) from error


@contextmanager
def _create_file(target: Path) -> Iterator[None]:
    """Create a file and sync it to the disk at the end. Remove it after an error."""
    try:
        file = os.open(target, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise SettingsError(f"{target} already exists; choose another name") from None
    except OSError as error:
        raise SettingsError(f"cannot write {target} ({error.strerror}); choose another place") from error
    try:
        yield
        os.fsync(file)
    except BaseException:  # remove the partial file after Ctrl-C too; the error is raised again
        target.unlink()
        raise
    finally:
        os.close(file)
