"""The database file, with one connection for writes and one for reads."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import apsw

from kvcore.errors import ReadOnlyError
from kvcore_store_sqlite.locking import lock, locked, refusal
from kvcore_store_sqlite.marks import Marks
from kvcore_store_sqlite.open_files import OpenFiles
from kvcore_store_sqlite.reserve import Reserve
from kvcore_store_sqlite.space import Space
from kvcore_store_sqlite.sql import migrations, statement
from kvcore_store_sqlite.translating import translating

__all__ = ("Database", "connected", "make_folder", "schema_version")

logger = logging.getLogger(__name__)

_APPLICATION_ID: Final = 0x6B766372
_PATIENCE_MS: Final = 2000


class Database:
    """An open database with the connections `writer` and `reader`.

    Raises:
        SettingsError: the path cannot be used, or another process uses the database.
    """

    def __init__(self, path: Path) -> None:
        _refuse_useless(path)
        real = Path(os.path.realpath(path))  # SQLite names the log after the path that it is given
        with ExitStack() as stack:
            file = stack.enter_context(locked(real))
            reserve = Reserve(real)
            with translating(lambda why: refusal(path, why)):
                with reserve.released():
                    self.writer = stack.enter_context(connected(real, file))
                    _prepare(path, file, self.writer)
                self.space = Space(file, self.writer, reserve)
                self.space.adjust_reserve()
                self.reader = stack.enter_context(closing(apsw.Connection(str(real), flags=apsw.SQLITE_OPEN_READONLY)))
                # Open the log now, before somebody can remove it.
                self.reader.pragma("schema_version")
                self._files = OpenFiles(path, file, self.writer)
            stack.callback(self._spare_other_files)
            stack.callback(self.empty_log)
            self._close = stack.pop_all().close

    def is_in_place(self) -> bool:
        """Return True if no file of the database was removed or replaced. Any thread may call this."""
        try:
            self._files.check_places()
        except ReadOnlyError:
            return False
        return True

    def begin(self) -> None:
        """Begin a transaction of the writer. It may be open even if this raises an error.

        Raises:
            ReadOnlyError: a file was removed, replaced or truncated, so a restart would lose the write.
        """
        try:
            self._files.check_places()
        except ReadOnlyError:
            # This process still has a removed log: save it, since SIGKILL would lose it.
            if self._files.lacks_log() and self._is_whole():
                self.writer.wal_checkpoint()
            raise
        self._files.check_log()
        self.writer.execute("BEGIN IMMEDIATE")
        self._files.check_file().renew(self.writer)

    def empty_log(self) -> None:
        """Try to free the space of the write-ahead log. Call this outside a transaction."""
        if self._is_whole():
            self.space.empty_log()

    def close(self) -> None:
        """Move the log into the database file and close it. May be called again."""
        self._close()

    def _spare_other_files(self) -> None:
        """Keep the log if the file was replaced. SQLite would write it into the new file."""
        if not self._is_whole():
            self.writer.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)

    def _is_whole(self) -> bool:
        """Return True if the log can be moved into the file. Call this outside a transaction."""
        try:
            self._files.check_place()
            self._files.check_log()
            self._files.check_file()
        except (ReadOnlyError, apsw.Error):
            return False
        return True


def make_folder(path: Path) -> None:
    """Create the folder of a database, for its owner only.

    Raises:
        SettingsError: the folder cannot be created.
    """
    try:
        for folder in reversed(path.absolute().parents):
            folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise refusal(path, f"cannot create its folder ({error.strerror}); choose another path") from error
    except ValueError as error:
        raise refusal(path, f"this is not a valid path ({error})") from error


def _refuse_useless(path: Path) -> None:
    make_folder(path)
    if path.exists() and not path.is_file():
        raise refusal(path, "this is not a file; use the path of a file")
    if _size(path) == 0 and _size(log := Path(f"{path.resolve()}-wal")):
        why = f"the database is missing, but its log {log.name} exists. Put the database back, or restore a backup with"
        raise refusal(path, f"{why} `kvctl sqlite restore`. To start with an empty database, move the log away")


def _size(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0


@contextmanager
def connected(path: Path, file: int, *, flags: int = apsw.SQLITE_OPEN_READWRITE) -> Iterator[apsw.Connection]:
    """Connect to a database. `file` is a descriptor of its file.

    Raises:
        SettingsError: the file is not a database, or the log beside it belongs to another one.
    """
    with ExitStack() as stack:
        with translating(lambda why: refusal(path, why)):
            connection = stack.enter_context(closing(apsw.Connection(str(path), flags=flags)))
            # A backup may be reading while SQLite recovers the log.
            connection.set_busy_timeout(_PATIENCE_MS)
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            with connection:
                marks = Marks.read(file, connection)
            if not marks.belong_together():
                raise refusal(path, _FOREIGN_LOG.format(name=path.name))
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)
        yield connection


_FOREIGN_LOG: Final = (
    "{name}-wal does not belong to {name}. Perhaps somebody copied a backup over {name}. To use {name} as it is, move"
    " {name}-wal and {name}-shm away; writes that are only in them will be missing. To restore a backup, use"
    " `kvctl sqlite restore`"
)


def _prepare(path: Path, file: int, connection: apsw.Connection) -> None:
    version = schema_version(path, connection)  # before writing: this may be another program's file
    for _ in connection.execute(statement("prepare")):
        pass  # a pragma takes effect when its result is read
    if connection.pragma("journal_mode") != "wal":
        raise refusal(path, "the file system does not support a write-ahead log; use a local disk")
    lock(path, file)  # SQLite may have released the lock
    for number, script in migrations().items():
        if number > version:
            with connection:
                connection.execute(script)
                connection.pragma("user_version", number)
    # Give the file a mark that no older copy has.
    connection.wal_checkpoint()
    with connection:
        Marks.read(file, connection).renew(connection)
    connection.wal_checkpoint()
    # The event loop must not wait for other processes.
    connection.set_busy_timeout(0)
    logger.info("%s the database %s", "opened" if version else "created", connection.filename)


def schema_version(path: Path, connection: apsw.Connection) -> int:
    """Return the version of the schema. 0: the database is empty.

    Raises:
        SettingsError: the database belongs to another program, or its schema is too old or too new.
    """
    version: int = connection.pragma("user_version")
    tables = connection.execute("SELECT count(*) FROM sqlite_schema").get
    if tables and connection.pragma("application_id") != _APPLICATION_ID:
        raise refusal(path, "this is the database of another program; choose another path")
    if version > max(migrations()):
        raise refusal(
            path,
            f"a newer version of kvcore has written this database (schema {version}, known: {max(migrations())});"
            " install a newer kvcore-store-sqlite",
        )
    # This table is left if an upgrade from schema 2 was interrupted.
    if 0 < version < min(migrations()) or connection.table_exists("main", "kv_before_3"):
        raise refusal(
            path,
            "an early development version of kvcore has written this database, and this version cannot upgrade it;"
            " run `kvctl export` with the version that last used it, then `kvctl import` into a new database",
        )
    return version
