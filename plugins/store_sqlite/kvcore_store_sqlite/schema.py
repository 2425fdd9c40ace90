"""Recognises and migrates the schema of a database."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import Final

import apsw

from kvcore.plugin import SettingsError, StoreIdentity, derive_store_id, may_use_schema, read_oldest_version
from kvcore_store_sqlite.locking import path_error
from kvcore_store_sqlite.sql import migrations

__all__ = ("DevelopmentDatabaseError", "migrate_schema", "read_identity", "schema_version")

_APPLICATION_ID: Final = 0x6B766372


class DevelopmentDatabaseError(SettingsError):
    """A development version of kvcore has made the database, with other migrations than those of this version."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"store.sqlite.path: {path}: a development version of kvcore has made this database, and this version"
            " cannot use it. Nothing was changed. To keep its data, start the version that made it and run"
            " `kvctl export --output keys.jsonl`. Then move the file away, or choose another store.sqlite.path, start"
            " this version, and run `kvctl import keys.jsonl --keep-versions`"
        )


def schema_version(path: Path, connection: apsw.Connection) -> int:
    """Return the number of the last migration that a database has, or 0 if it is empty. This changes nothing.

    Raises:
        DevelopmentDatabaseError: its migrations differ from those of this version.
        SettingsError: it belongs to another program, or needs a newer version of kvcore.
    """
    if not connection.execute("SELECT count(*) FROM sqlite_schema").get:
        return 0
    if connection.pragma("application_id") != _APPLICATION_ID:
        raise path_error(path, "this is the database of another program; choose another path")
    applied: dict[int, str] = {}
    if connection.table_exists("main", "kvcore_migrations"):
        applied = dict(connection.execute("SELECT number, checksum FROM kvcore_migrations"))
    version, known = max(applied, default=0), migrations()
    if not applied or any(applied.get(number) != _checksum(known[number]) for number in known if number <= version):
        raise DevelopmentDatabaseError(path)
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
                    "INSERT INTO kvcore_migrations (number, checksum, oldest_version) VALUES (?, ?, ?)",
                    (number, _checksum(script), read_oldest_version(script)),
                )
                connection.pragma("user_version", number)


def read_identity(connection: apsw.Connection) -> StoreIdentity:
    """Return the identity of a database. The path is part of it, so a copy of the file counts as another store."""
    return StoreIdentity(derive_store_id(connection.execute("SELECT token FROM kvcore_store").get, connection.filename))


def _checksum(script: str) -> str:
    """Return the checksum of a migration. It ignores comments and line breaks, so these can be edited safely."""
    return hashlib.sha256(" ".join(re.sub("--.*", "", script).split()).encode()).hexdigest()
