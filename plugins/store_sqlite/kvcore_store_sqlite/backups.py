"""Scheduled backups: when to make them, which to keep, and what to report.

The schedule follows from the names in the folder, so it continues across restarts. A name has the id of a *series* and
the time at which the backup began. A backup is only ever displaced by an intact backup of the same series.

A new database begins a new series, and so does a repaired database. So does a database that is behind its own backups,
for example because it was moved without its -wal file. Comparing it with the backups each time would not be enough: if
the backups have 200 commits and the database has 50, it would look fine again after 150 new commits.

The node warns about the backups of any other series, unless an operator has restored the database since they were made.
A repair excuses only the series that it has ended, because it brings back no lost write.
"""

import asyncio
import glob
import logging
import math
import re
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from prometheus_client import Gauge

from kvcore.plugin import KvcoreError
from kvcore_store_sqlite.backup_process import STALL_S, BackupProcess
from kvcore_store_sqlite.changelog import read_last_number
from kvcore_store_sqlite.copies import read_database
from kvcore_store_sqlite.damage import DAMAGE_WARNING
lazy from kvcore.plugin import PluginContext
lazy from kvcore_store_sqlite.store import SqliteStore

logger = logging.getLogger(__name__)


AGE_METRIC: Final = "kvcore_sqlite_backup_age_seconds"
_NAME: Final = re.compile(r"(?P<series>.+-[0-9a-f]{8})-(?P<time>\d{8}T\d{6}Z)(?P<damaged>\.damaged)?\.db")
_RETRY_S: Final = 300.0
_POLL_S: Final = 10.0
"""The folder is read this often, because the clock may jump, or somebody may mount a disk or remove backups."""
_MAX_LOGGED_CHARACTERS: Final = 2000

_FAILED: Final = "the last backup has failed, see the log"
_HANGS: Final = "backups fail, because their folder does not respond: check its disk"
_NO_FOLDER: Final = "backups fail, because store.sqlite.backup_folder does not exist: mount its disk, or create it"
_OVERDUE: Final = "the backup is overdue, because it takes longer than store.sqlite.backup_interval_s: check its disk"
_OTHER_SERIES: Final = (
    "some backups belong to another database, or are ahead of this database, so data may be lost. Restore the backup"
    " that the log names with `kvctl sqlite restore`, or move these backups out of store.sqlite.backup_folder"
)


class _Backup(NamedTuple):
    began_at: float
    series: str
    is_damaged: bool
    file: Path


class BackupSchedule:
    """Keeps the newest backups of a store. It reports their age through `context`, and problems through the store."""

    def __init__(self, store: SqliteStore, context: PluginContext) -> None:
        self._store = store
        self._settings = store.settings
        self._database = Path(store.settings.path).resolve()
        self._folder = Path(store.settings.backup_folder).absolute()
        self._known_files: set[Path] = set()  # made by this process, or compared with the database
        self._newest_at = self._retry_at = -math.inf
        self._logged: dict[str, tuple[str, str]] = {}

        description = "The age of the newest checked backup. Infinite if there is none."
        Gauge(AGE_METRIC, description, registry=context.metrics).set_function(self._age_s)
        context.info["sqlite_backup_age_s"] = self._reported_age_s

    async def run(self) -> None:
        """Make a backup whenever the newest one is older than the interval, until cancelled."""
        interval_s = self._settings.backup_interval_s
        while True:
            try:
                await self._inspect_folder()
                if self._age_s() < interval_s:
                    # An empty text clears the warning.
                    self._report("failure", "")
                elif time.monotonic() >= self._retry_at:
                    await self._make_backup()
            except (KvcoreError, OSError) as error:
                is_missing = isinstance(error, FileNotFoundError) and str(error.filename) == str(self._folder)
                self._report("failure", _NO_FOLDER if is_missing else _FAILED, str(error))

            due_in_s = interval_s - self._age_s()
            # Sleep until the next backup is due, but at most `_POLL_S`. If it is overdue, as after a failure, still
            # pause, so that the loop does not spin.
            await asyncio.sleep(min(due_in_s if due_in_s > 0 else interval_s, _POLL_S))

    def _age_s(self) -> float:
        return time.time() - self._newest_at

    def _reported_age_s(self) -> float | None:
        age_s = self._age_s()
        return None if math.isinf(age_s) else round(age_s, 1)

    def _read_series(self) -> str:
        return f"{Path(self._settings.path).stem}-{self._store.read_backup_series().id}"

    def _report(self, topic: str, warning: str, detail: str = "") -> None:
        """Set or clear a warning. Only the log gets `detail`, because anybody may be allowed to read `/health`."""
        if warning and self._logged.get(topic) != (warning, detail):
            logger.error("%s (%s)", warning.removesuffix(", see the log"), detail[:_MAX_LOGGED_CHARACTERS])
        self._logged[topic] = warning, detail
        self._store.backup_warnings[topic] = warning

    async def _inspect_folder(self) -> None:
        """Find the newest good backup, and update the warnings about the other files."""
        backups = await self._in_thread(self._list_backups)
        await self._leave_series_if_behind(backups)
        series = self._read_series()
        restored_at = self._store.read_backup_series().restored_at

        own = [backup for backup in backups if backup.series == series]
        self._newest_at = max((backup.began_at for backup in own if not backup.is_damaged), default=-math.inf)
        # Warn if the newest backup is damaged, unless the database was restored since. "" clears the warning.
        if own and own[-1].is_damaged and own[-1].began_at > restored_at:
            self._report("damage", DAMAGE_WARNING, "found by a backup")
        else:
            self._report("damage", "")

        # Backups of another series may have writes that this database lacks. Warn about them, unless a repair has ended
        # their series, or the operator has restored the database since they were made.
        repaired_ids = self._store.read_backup_series().repaired_ids
        foreign = [backup for backup in backups if backup.series != series and not backup.series.endswith(repaired_ids)]
        unexcused = [backup for backup in foreign if backup.began_at > restored_at]
        if unexcused:
            newest = {backup.series: str(backup.file) for backup in unexcused}
            self._report("series", _OTHER_SERIES, ", ".join(newest.values()))
        else:
            self._report("series", "")

    async def _leave_series_if_behind(self, backups: Iterable[_Backup]) -> None:
        """Begin a new series if a backup has later changes than the database had when it was opened.

        The database has then lost writes. Backups displace only those of their own series, so the backups that still
        have these writes are kept.
        """
        series = self._read_series()
        restored_at = self._store.read_backup_series().restored_at
        own_number = self._store.change_number_at_start
        files = {backup.file for backup in backups if backup.series == series and backup.began_at > restored_at}

        for file in sorted(files - self._known_files, reverse=True):
            if own_number is None:  # the change log is damaged, so there is nothing to compare with
                break

            backup_number = await self._in_thread(partial(_read_change_number, file))
            if backup_number > own_number:
                logger.error("the database has lost writes: its backup %s is ahead of it", file)
                await self._store.begin_backup_series()
                break

        self._known_files |= files

    async def _make_backup(self) -> None:
        series = self._read_series()
        interval_s = self._settings.backup_interval_s
        target = self._folder / f"{series}-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.db"
        damaged_target = target.with_suffix(".damaged.db")
        self._known_files |= {target, damaged_target}

        try:
            await self._in_thread(partial(self._remove_partial_files, series))
            with BackupProcess(self._database, target, damaged_target=damaged_target) as process:
                damage = await self._in_thread(process.wait, max(interval_s, 2 * STALL_S), _OVERDUE)
        finally:
            # Delay the next attempt in case this one has failed. An intact backup lifts the delay below.
            self._retry_at = time.monotonic() + min(interval_s, _RETRY_S)

        if damage:
            logger.error("the backup %s is damaged: %s", damaged_target, "; ".join(damage)[:_MAX_LOGGED_CHARACTERS])
        else:
            logger.info("wrote and checked the backup %s", target)
            self._retry_at = -math.inf

        await self._in_thread(partial(self._remove_old_backups, series))
        await self._inspect_folder()
        self._report("failure", "")

    async def _in_thread[T](self, work: Callable[[], T], late_s: float = 0, warning: str = _HANGS) -> T:
        """Run work that uses the disk for backups, and report `warning` if it takes more than `late_s` or `STALL_S`.

        The thread is a daemon. With `asyncio.to_thread`, a disk that hangs would keep the node from stopping.
        """
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(work())
            except Exception as error:  # noqa: BLE001 - the caller gets it
                future.set_exception(error)

        threading.Thread(target=run, name="kvcore-backup", daemon=True).start()
        timer = asyncio.get_running_loop().call_later(
            late_s or STALL_S, self._report, "failure", warning, str(self._folder)
        )
        try:
            return await asyncio.wrap_future(future)
        finally:
            timer.cancel()

    # --- in a thread --------------------------------------------------------------------------------------------------

    def _list_backups(self) -> list[_Backup]:
        """Return the backups of all series, oldest first. The folder is never created: its disk may not be mounted.

        A backup from the future, made while the clock was wrong, is left out, because it would postpone all others.
        """
        backups = []
        for file in self._folder.iterdir():
            if name := _NAME.fullmatch(file.name):
                with suppress(ValueError):  # not a date, so not one of our files
                    began_at = datetime.fromisoformat(name["time"]).timestamp()
                    backups.append(_Backup(began_at, name["series"], bool(name["damaged"]), file))
        return sorted(backup for backup in backups if backup.began_at <= time.time())

    def _remove_partial_files(self, series: str) -> None:
        for file in self._folder.glob(f"{glob.escape(series)}-*.partial*"):
            file.unlink(missing_ok=True)

    def _remove_old_backups(self, series: str) -> None:
        """Keep the newest good backups, and two damaged copies: the first has the least damage, the last all writes."""
        own = [backup for backup in self._list_backups() if backup.series == series]
        good = [backup for backup in own if not backup.is_damaged]
        damaged = [backup for backup in own if backup.is_damaged]

        surplus = set(damaged[1:-1])
        if len(good) >= self._settings.backups_kept:
            oldest_kept = good[-self._settings.backups_kept]
            # `own` is sorted by time. Everything before the oldest good backup that is kept goes, damaged or not.
            surplus.update(own[: own.index(oldest_kept)])

        for backup in surplus:
            backup.file.unlink(missing_ok=True)


def _read_change_number(backup: Path) -> int:
    with suppress(KvcoreError), read_database(backup) as connection:
        return read_last_number(connection)
    return 0
