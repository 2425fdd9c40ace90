"""Recognises and migrates the schema of a database."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import apsw

from kvcore.plugin import StoreIdentity, derive_store_id, may_use_schema, read_oldest_version
from kvcore_store_sqlite.locking import path_error
from kvcore_store_sqlite.sql import migrations

__all__ = ("migrate_schema", "read_identity", "read_seed", "schema_version")

_APPLICATION_ID: Final = 0x6B766372


def schema_version(path: Path, connection: apsw.Connection) -> int:
    """Return the number of the last migration that a database has, or 0 if it is empty. This changes nothing.

    Raises:
        SettingsError: the database belongs to another program, or needs a newer version of kvcore.
    """
    if not connection.execute("SELECT count(*) FROM sqlite_schema").get:
        return 0
    if connection.pragma("application_id") != _APPLICATION_ID:
        raise path_error(path, "this is the database of another program; choose another path")
    version: int = connection.execute("SELECT max(number) FROM kvcore_migrations").get
    known = migrations()
    later = connection.execute("SELECT oldest_version FROM kvcore_migrations WHERE number > ?", (max(known),))
    if not all(may_use_schema(oldest_version) for (oldest_version,) in later):
        reason = f"a newer version of kvcore has written this database (schema {version}, known: {max(known)})"
        raise path_error(path, f"{reason}; install a newer kvcore")
    return version


def migrate_schema(connection: apsw.Connection, version: int) -> None:
    """Apply the migrations after `version`, each in one transaction."""
    for number, script in migrations().items():
        if number > version:
            with connection:
                connection.execute(script)
                connection.execute(
                    "INSERT INTO kvcore_migrations (number, oldest_version) VALUES (?, ?)",
                    (number, read_oldest_version(script)),
                )
                connection.pragma("user_version", number)


def read_seed(connection: apsw.Connection) -> int:
    """Return the random number that a database got when it was created. Its backups have the same number."""
    return int(connection.execute("SELECT seed FROM kvcore_store").get)


def read_identity(connection: apsw.Connection) -> StoreIdentity:
    """Return the identity of a database. The path is part of it, so a copy of the file counts as another store."""
    return StoreIdentity(derive_store_id(read_seed(connection), connection.filename))
