"""`kvctl store migrate` for a database file. A node does not need it: it migrates the database when it opens it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import apsw

from kvcore_store_sqlite.database import DatabaseFile, read_schema_version
from kvcore_store_sqlite.errors import translate_errors
from kvcore_store_sqlite.locking import InUseError, open_locked, path_error
from kvcore_store_sqlite.schema import schema_version
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.sql import migrations

__all__ = ("migrate", "pending_migrations")


async def migrate(settings: SqliteSettings) -> Sequence[str]:
    """Apply the migrations that an existing database lacks, and return their numbers.

    Raises:
        SettingsError: this version cannot use the database, or an older node is using it.
    """
    try:
        pending = pending_migrations(settings)
    except InUseError:
        if _is_up_to_date(Path(settings.path)):
            return []
        raise
    if pending:
        DatabaseFile(Path(settings.path)).close()
    return pending


def pending_migrations(settings: SqliteSettings) -> list[str]:
    """Return the numbers of the migrations that a database lacks. A missing or empty one lacks none: a node creates it.

    Raises:
        InUseError: a node uses the database.
        SettingsError: this version cannot use it.
    """
    if not os.path.isfile(settings.path):  # noqa: PTH113 - `Path.is_file` raises for a folder without access
        return []
    path = Path(os.path.realpath(settings.path))
    with open_locked(path) as file:
        version = read_schema_version(path, file)
    return [f"{number:04}" for number in migrations() if 0 < version < number]


def _is_up_to_date(path: Path) -> bool:
    """Check a database that is in use. The node may be this process, so only SQLite may open it: see `locking`."""
    with (
        translate_errors(lambda reason: path_error(path, reason)),
        closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection,
    ):
        return schema_version(path, connection) == max(migrations())
