"""`kvctl store` for a database file. A node migrates the database itself when it opens it."""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import apsw

from kvcore.plugin import IdentityTracker
from kvcore_store_sqlite.database import DatabaseFile, read_schema_version
from kvcore_store_sqlite.errors import translate_errors
from kvcore_store_sqlite.locking import InUseError, check_access, open_locked, path_error
from kvcore_store_sqlite.schema import read_identity, schema_version
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.sql import migrations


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
        DatabaseFile(Path(settings.path)).close()  # opening the database migrates it
    return pending


def pending_migrations(settings: SqliteSettings) -> list[str]:
    """Return the numbers of the migrations that a database lacks.

    The list is empty for a missing or empty database, because the first node creates its whole schema.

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


async def accept(settings: SqliteSettings, tracker: IdentityTracker) -> str:
    """Pass the identity of the database to `tracker`, so that `kvctl store accept` can bind the queue to this store.

    The database is not changed. Unlike PostgreSQL, it has no failovers that an operator could overrule.

    Raises:
        SettingsError: there is no database that this version can use.
    """
    path = Path(os.path.realpath(settings.path))  # noqa: ASYNC240 - a command, in which nothing else runs
    check_access(path)
    if not path.exists():  # noqa: ASYNC240 - as above
        raise path_error(path, "there is no such file: run the command in the node's folder, or with its settings")

    with _read_only(path) as connection:
        schema_version(path, connection)
        tracker.observe(read_identity(connection))
    return f"the store is {path}"


def describe(settings: SqliteSettings) -> str:
    """Return the absolute path of the database, and say so if there is no such file."""
    path = os.path.realpath(settings.path)
    return path if os.path.isfile(path) else f"{path}, no file found"  # noqa: PTH113 - as in `pending_migrations`


def _is_up_to_date(path: Path) -> bool:
    with _read_only(path) as connection:
        return schema_version(path, connection) >= max(migrations())


@contextmanager
def _read_only(path: Path) -> Iterator[apsw.Connection]:
    """Open a database for reading, even if a node is using it.

    That node may run in this process, and would lose its lock if we opened and closed a descriptor of the file (see
    `locking`). So only SQLite opens the file. SQLite delays closing a descriptor while another connection has locks.
    """
    with (
        translate_errors(lambda reason: path_error(path, reason)),
        closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection,
    ):
        yield connection
