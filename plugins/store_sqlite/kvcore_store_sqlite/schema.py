"""Recognises and migrates the schema of a database."""

from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

import apsw

from kvcore.plugin import SettingsError, StoreIdentity, derive_store_id, may_use_schema, read_oldest_version
from kvcore_store_sqlite.locking import path_error
from kvcore_store_sqlite.sql import compact, migrations

APPLICATION_ID: Final = 0x6B766372
_OTHER_LAYOUT: Final = (
    "this database has another layout than this version of kvcore expects ({name} differs). If another version has"
    " written it, export the keys with that version, and import them into a new database. If it is damaged, run"
    " `kvctl sqlite repair`"
)


class NewerSchemaError(SettingsError):
    """A database needs a newer version of kvcore."""


class BackupSeries(NamedTuple):
    """The id in the names of a database's backups, the Unix time of its last restore, and its ids before repairs."""

    id: str
    restored_at: int
    repaired_ids: tuple[str, ...]


def schema_version(path: Path, connection: apsw.Connection) -> int:
    """Return the number of the last migration that a database has, or 0 if it is empty. This changes nothing.

    Raises:
        SettingsError: the database belongs to another program, has another layout, or needs a newer version of kvcore.
    """
    if connection.pragma("application_id") != APPLICATION_ID:
        if not connection.execute("SELECT count(*) FROM sqlite_schema").get:
            return 0
        raise path_error(path, "this is the database of another program; choose another path")

    known = migrations()
    try:
        version: int = connection.execute("SELECT coalesce(max(number), 1) FROM kvcore_migrations").get
        later = connection.execute("SELECT oldest_version FROM kvcore_migrations WHERE number > ?", (max(known),))
    except apsw.SQLError as error:
        raise path_error(path, _OTHER_LAYOUT.format(name="kvcore_migrations")) from error

    # Each migration that this version does not know names the oldest kvcore that can still use the schema.
    if not all(may_use_schema(oldest_version) for (oldest_version,) in later):
        reason = f"a newer version of kvcore has written this database (schema {version}, known: {max(known)})"
        raise NewerSchemaError(*path_error(path, f"{reason}; install a newer kvcore").args)

    if version in known:
        _check_layout(path, connection, version)
    return version


def _check_layout(path: Path, connection: apsw.Connection, version: int) -> None:
    """Compare the schema with what the migrations create. Other objects may exist, as those of a replication tool."""
    with closing(apsw.Connection(":memory:")) as model:
        for number, script in migrations().items():
            if number <= version:
                model.execute(script)
        missing = _read_layout(model) - _read_layout(connection)

    if missing:
        name, _ = min(missing)
        raise path_error(path, _OTHER_LAYOUT.format(name=name))


def _read_layout(connection: apsw.Connection) -> set[tuple[str, str]]:
    return {(name, compact(str(text))) for name, text in connection.execute("SELECT name, sql FROM sqlite_schema")}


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


def read_backup_series(connection: apsw.Connection) -> BackupSeries:
    """Return what ties a database to its scheduled backups."""
    seed, series, restored_at = _read_state(connection)
    repaired = connection.execute("SELECT CAST(repaired_series AS BLOB) FROM kvcore_store").get or b""
    return BackupSeries(format_series_id(seed, series), restored_at, tuple(repaired.decode(errors="replace").split()))


def format_series_id(seed: int, series: int) -> str:
    """Return the id of a series of backups, given the columns of `kvcore_store`."""
    return f"{(seed ^ series) & 0xFFFFFFFF:08x}"


def read_identity(connection: apsw.Connection) -> StoreIdentity:
    """Return the identity of a database. The path is part of it, so a copy of the file counts as another store."""
    seed, _, _ = _read_state(connection)
    return StoreIdentity(derive_store_id(seed, connection.filename))


def _read_state(connection: apsw.Connection) -> tuple[int, int, int]:
    match connection.execute("SELECT seed, backup_series, restored_at FROM kvcore_store").get:
        case (int(seed), int(series), int(restored_at)):
            return seed, series, restored_at
    raise apsw.CorruptError("the row of kvcore_store is not valid")
