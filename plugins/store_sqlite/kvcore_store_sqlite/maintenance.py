"""Checks, backs up and restores a database file, for `kvctl sqlite`."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import typer

from kvcore.plugin import KvcoreError, SettingsError, load_settings, show
from kvcore_store_sqlite.copies import back_up, check_database, read_database
from kvcore_store_sqlite.open_files import is_backup
from kvcore_store_sqlite.restore import replace_database
from kvcore_store_sqlite.settings import SqliteSettings

__all__ = ("backup", "check", "restore")

_TOMBSTONE_NOTE: Final = ". This number also counts recently deleted keys, which stay deleted"
_FILE_COPY_WARNING: Final = (
    "a file that was copied while a node was running lacks the latest writes, or all of them: use `kvctl sqlite backup`"
)


def check(path: Path | None, config: Path | None, as_json: bool) -> None:
    """Check a database for damage, and print the result."""
    path = _resolve_path(path, config)
    with read_database(path) as connection:
        keys = check_database(path, connection)
    text = f"{path} is not damaged. It has {keys} keys{_TOMBSTONE_NOTE if keys else f'; {_FILE_COPY_WARNING}'}"
    show({"path": str(path), "keys": keys}, text, as_json=as_json)


def backup(target: Path, path: Path | None, config: Path | None, as_json: bool) -> None:
    """Copy a database to `target`, check the copy, and print the result."""
    path = _resolve_path(path, config)
    back_up(path, target)
    with read_database(target) as connection:
        try:
            check_database(path, connection)
        except KvcoreError as error:  # the copy stays, because its other keys may be all that is left of the database
            raise KvcoreError(f"wrote {target}, but it cannot be restored: {error}") from error
    size = target.stat().st_size
    document = {"path": str(target), "size_bytes": size, "database": str(path)}
    show(document, f"copied {path} to {target} ({size} bytes)", as_json=as_json)


def restore(file: Path, path: Path | None, config: Path | None, as_json: bool) -> None:
    """Replace a database with the backup `file`, and print the result."""
    path = Path(os.path.realpath(path or _get_configured_path(config)))
    if not file.is_file():
        raise SettingsError(f"the backup {file} does not exist")
    if path.exists() and file.samefile(path):
        raise SettingsError(f"{file} is the database itself; choose a backup")
    archive_path, source = Path(f"{path}.{datetime.now(UTC):replaced-%Y%m%dT%H%M%SZ}"), file.resolve()
    with read_database(source) as connection:
        keys = check_database(source, connection)
        if not keys:
            raise SettingsError(f"{file} has no keys and was not restored; {_FILE_COPY_WARNING}")
        is_archived = replace_database(path, connection, archive_path)
    with source.open("rb") as header:
        if not is_backup(header.fileno()) and not Path(f"{source}-wal").exists():
            typer.echo(f"kvctl: {file} was not made by `kvctl sqlite backup`; {_FILE_COPY_WARNING}", err=True)
    text = f"restored {keys} keys from {file} to {path}{_TOMBSTONE_NOTE}"
    text += f"; the old database is now {archive_path}" if is_archived else ""
    show(
        {"path": str(path), "keys": keys, "replaced": str(archive_path) if is_archived else None}, text, as_json=as_json
    )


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
