"""Scheduled backups. The node copies and checks its database in a child process, which runs this module.

A thread would compete with requests for the GIL while it verifies the checksums, and could not be stopped. It would
also release the node's lock when it closes the database file: see `locking`.

The folder is the only state. A file gets its final name, with the time at which the backup began, only after it has
passed the check. So the schedule continues across restarts, and a failed backup never displaces a good one.
"""

from __future__ import annotations

import asyncio
import glob
import logging
import math
import os
import secrets
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvcore.plugin import KvcoreError
from kvcore_store_sqlite.copies import back_up, check_database, read_database, sync_folder
from kvcore_store_sqlite.settings import SqliteSettings

if TYPE_CHECKING:
    from kvcore.plugin import PluginContext

__all__ = ("AGE_METRIC", "BackupSchedule")

logger = logging.getLogger(__name__)

AGE_METRIC: Final = "kvcore_sqlite_backup_age_seconds"
_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
_RETRY_S: Final = 300.0
_POLL_S: Final = 60.0
"""The folder is read this often, because the clock may jump, or somebody may remove the backups."""
_MAX_LOGGED_CHARACTERS: Final = 2000


class BackupSchedule:
    """Keeps the newest backups of a database in `settings.backup_folder`, and reports their age through `context`."""

    def __init__(self, settings: SqliteSettings, seed: int, context: PluginContext) -> None:
        from prometheus_client import Gauge  # noqa: PLC0415 - the child process does not need it

        self._settings, self._context = settings, context
        self._database, self._folder = Path(settings.path).resolve(), Path(settings.backup_folder).absolute()
        # If the database is lost, the node starts with an empty one. Each database has its own random seed, so the new
        # backups never displace the backups of the lost database.
        self._prefix = f"{Path(settings.path).stem}-{seed & 0xFFFFFFFF:08x}-"
        self._newest_at = -math.inf
        description = "The age of the newest checked backup. Infinite if there is none."
        Gauge(AGE_METRIC, description, registry=context.metrics).set_function(self._age_s)
        context.info["sqlite_backup_age_s"] = lambda: None if math.isinf(age_s := self._age_s()) else round(age_s, 1)

    async def run(self) -> None:
        """Make a backup whenever the newest one is older than the interval, until cancelled."""
        interval_s = self._settings.backup_interval_s
        while True:
            try:
                self._newest_at = max(await asyncio.to_thread(self._list_backups), default=-math.inf)
                if self._age_s() >= interval_s:
                    await self._make_backup()
            except (KvcoreError, OSError) as error:
                logger.error("the backup has failed: %s", str(error)[:_MAX_LOGGED_CHARACTERS])  # noqa: TRY400 - not a bug
                # Anybody may read /health, and the error may name keys.
                self._context.problem = "the last backup has failed, see the log"
                await asyncio.sleep(min(interval_s, _RETRY_S))
            else:
                self._context.problem = ""
                await asyncio.sleep(min(interval_s - self._age_s(), _POLL_S))

    def _age_s(self) -> float:
        return time.time() - self._newest_at

    def _list_backups(self) -> dict[float, Path]:
        """Return the backups by their Unix time.

        A backup from the future, made while the clock was wrong, is left out, because it would postpone all others.
        """
        backups = {}
        for file in self._folder.glob(f"{glob.escape(self._prefix)}*.db"):
            with suppress(ValueError):  # not one of our files
                began_at = datetime.strptime(file.stem.removeprefix(self._prefix), _TIME_FORMAT).replace(tzinfo=UTC)
                if began_at.timestamp() <= time.time():
                    backups[began_at.timestamp()] = file
        return backups

    async def _make_backup(self) -> None:
        began_at = datetime.now(UTC).replace(microsecond=0)
        target = self._folder / f"{self._prefix}{began_at:{_TIME_FORMAT}}.db"
        # The name is random because the child process of a killed node may still be writing its own file.
        partial = self._folder / f"{self._prefix}{secrets.token_hex(4)}.partial"
        await asyncio.to_thread(self._prepare_folder)
        try:
            await _run_child(self._database, partial)
            await asyncio.to_thread(self._publish, partial, target)
        finally:
            await asyncio.to_thread(self._remove_partial_files)
        self._newest_at = began_at.timestamp()
        logger.info("wrote and checked the backup %s", target)

    def _prepare_folder(self) -> None:
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._remove_partial_files()

    def _remove_partial_files(self) -> None:
        for file in self._folder.glob(f"{glob.escape(self._prefix)}{'[0-9a-f]' * 8}.partial*"):
            file.unlink(missing_ok=True)

    def _publish(self, partial: Path, target: Path) -> None:
        """Give a checked backup its name. Remove the oldest backups only when that name is on the disk."""
        partial.replace(target)
        sync_folder(self._folder)
        for _, file in sorted(self._list_backups().items())[: -self._settings.backups_kept]:
            file.unlink()


async def _run_child(database: Path, target: Path) -> None:
    """Run `_main` in a child process. Raise `KvcoreError` if it fails."""
    # With -P, Python imports nothing from the working folder.
    command = [sys.executable, "-P", "-m", __name__, str(database), str(target)]
    child = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
    )
    try:
        _, errors = await child.communicate()
    finally:
        if child.returncode is None:  # the node is stopping
            with suppress(ProcessLookupError):
                child.kill()
            await child.wait()
    if child.returncode:
        raise KvcoreError(errors.decode(errors="replace").strip() or f"its process ended with {child.returncode}")


def _main(database: Path, target: Path) -> None:
    """Copy a database, and check the copy."""
    try:
        back_up(database, target)
        # Only the check yields to requests. The copy must be quick, because no checkpoint can finish while it reads.
        os.nice(10)
        with read_database(target) as connection:
            check_database(database, connection)
    except KvcoreError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    _main(Path(sys.argv[1]), Path(sys.argv[2]))
