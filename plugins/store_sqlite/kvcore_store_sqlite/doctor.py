"""`kvctl doctor` for a database file."""

import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import ClassVar

import apsw

from kvcore.plugin import (
    Capability,
    Commit,
    Diagnosis,
    DiskFullError,
    Entry,
    Finding,
    IdentityTracker,
    KeyRange,
    KvcoreError,
    PurgeResult,
    ScanPage,
    Snapshot,
    Store,
    Transaction,
    UnsupportedError,
    Version,
)
from kvcore_store_sqlite import listing, rows
from kvcore_store_sqlite.copies import read_database
from kvcore_store_sqlite.damage import KnownDamage
from kvcore_store_sqlite.layout import Layout
from kvcore_store_sqlite.locking import InUseError, check_access, path_error
from kvcore_store_sqlite.migrate import pending_migrations
from kvcore_store_sqlite.schema import read_identity
from kvcore_store_sqlite.scrub import check_layout, read_layout
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.store import open_sqlite


async def diagnose(settings: SqliteSettings) -> Diagnosis:
    """Open the database as a node does, without creating or upgrading it."""
    return Diagnosis(findings=[await _check_database(settings), *_check_layout(settings.path)])


def _check_layout(path: str) -> list[Finding]:
    """Warn of a file that an erasure would refuse."""
    if not _has_content(path):
        return []

    layout = Layout()
    # `_check_database` reports a file that cannot be read.
    with suppress(KvcoreError), read_database(Path(os.path.realpath(path))) as connection:
        layout = read_layout(connection)

    try:
        check_layout(layout)
    except UnsupportedError as error:
        return [Finding(level="warning", subject="layout", summary="`kvctl erase-history` fails", evidence=str(error))]
    return []


async def _check_database(settings: SqliteSettings) -> Finding:
    subject = f"database {Path(settings.path).absolute()}"  # noqa: ASYNC240 - as below
    try:
        if _is_new(settings.path):
            _check_folders(Path(settings.path))
            check_access(Path(settings.path), must_write=True)
            return Finding(level="ok", subject=subject, summary="it does not exist yet; the first node creates it")

        if pending_migrations(settings):
            message = "its schema is old; the next node upgrades it. Make a backup first if you may want to go back"
            return Finding(level="ok", subject=subject, summary=message)

        async with open_sqlite(settings) as store:
            return Finding(level="ok", subject=subject, summary=await store.ping())
    except InUseError:
        message = "a node uses it; run `kvctl doctor --url …` to examine that node"
        return Finding(level="ok", subject=subject, summary=message)
    except DiskFullError:
        remedy = "free disk space, or start a node and delete keys"
        return Finding(level="error", subject=subject, summary="its disk is full", remedy=remedy)
    except KvcoreError as error:
        remedy = "check store.sqlite.path (kvctl config show), and run `kvctl sqlite check`"
        return Finding(level="error", subject=subject, summary="no node can use it", evidence=str(error), remedy=remedy)


def _check_folders(path: Path) -> None:
    """Raise SettingsError if something is in the way of a node that creates a database and its folders."""
    for folder in path.absolute().parents:
        if os.path.lexists(folder) and not os.path.isdir(folder):  # noqa: PTH112 - `Path` may raise
            problem = "a link to something that is missing. Is its disk mounted?" if folder.is_symlink() else "a file"
            raise path_error(path, f"its folder {folder} is {problem}")

    target = Path(os.path.realpath(path))
    if os.path.islink(path) and not os.path.isdir(target.parent):  # noqa: PTH112, PTH114 - as above
        raise path_error(path, f"it is a link into the missing folder {target.parent}. Is its disk mounted?")


def _is_new(path: str) -> bool:
    """Return True if a node would create the database. A node refuses a log without its database instead."""
    is_missing_or_empty = not os.path.exists(path) or (os.path.isfile(path) and not _has_content(path))  # noqa: PTH110, PTH113 - `Path` may raise
    return is_missing_or_empty and not _has_content(f"{os.path.realpath(path)}-wal")


def _has_content(path: str) -> bool:
    return os.path.isfile(path) and os.path.getsize(path) > 0  # noqa: PTH113, PTH202 - `Path` may raise


@asynccontextmanager
async def inspect(settings: SqliteSettings, tracker: IdentityTracker) -> AsyncIterator[Store | None]:
    """Read the database without changing a file, even if a node is using it: see `BackendFactory.inspect`."""
    if not _has_content(settings.path):
        yield None
        return

    with read_database(Path(os.path.realpath(settings.path))) as connection:  # noqa: ASYNC240 - nothing else runs
        tracker.observe(read_identity(connection))
        yield _ReadOnlyStore(connection)


class _ReadOnlyStore(Store):
    capabilities: ClassVar[frozenset[Capability]] = frozenset({Capability.LISTING})

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._damage = KnownDamage()

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        with self._damage.reading():
            return rows.read(self._connection, keys)

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        with self._damage.reading():
            return listing.scan(self._connection, key_range, limit, time.time_ns() // 1_000_000, self._damage)

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        raise NotImplementedError

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        raise NotImplementedError

    async def ping(self) -> str:
        raise NotImplementedError
