"""`kvctl doctor` for a database file."""

import os
from pathlib import Path

from kvcore.plugin import Diagnosis, DiskFullError, Finding, KvcoreError
from kvcore_store_sqlite.locking import InUseError, check_access, path_error
from kvcore_store_sqlite.migrate import pending_migrations
from kvcore_store_sqlite.settings import SqliteSettings
from kvcore_store_sqlite.store import open_sqlite


async def diagnose(settings: SqliteSettings) -> Diagnosis:
    """Open the database as a node does, without creating or upgrading it."""
    return Diagnosis(findings=[await _check_database(settings)])


async def _check_database(settings: SqliteSettings) -> Finding:
    subject = f"database {Path(settings.path).absolute()}"  # noqa: ASYNC240 - as below
    try:
        if not os.path.exists(settings.path):  # noqa: ASYNC240, PTH110 - nothing else runs; `Path` may raise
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
