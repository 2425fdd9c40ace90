"""Scheduled backups, on real nodes."""

import asyncio
import signal
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import attrgetter
from pathlib import Path

import apsw
import httpx
import pytest

from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from kvcore.errors import KvcoreError
from kvcore_store_sqlite import backups
from kvcore_store_sqlite.backup_process import BackupProcess
from tests.api.calls import make_client, put
from tests.plugins.store_sqlite.damage import replace_bytes, serve_sqlite, wait_for_health, write
from tests.plugins.store_sqlite.test_commands import fill, run

pytestmark = pytest.mark.slow


def add_backup(path: Path, age: timedelta) -> Path:
    """Add a file with the name that a backup of this database would have at this age."""
    with closing(apsw.Connection(str(path))) as connection:
        seed = connection.execute("SELECT seed FROM kvcore_store").get
    file = path.with_name("backups") / f"kv-{seed & 0xFFFFFFFF:08x}-{datetime.now(UTC) - age:%Y%m%dT%H%M%SZ}.db"
    file.parent.mkdir(exist_ok=True)
    file.touch()
    return file


def has_recent_backup(client: httpx.Client) -> bool:
    """Return True if the metric shows a backup from the last ten minutes."""
    return float(client.get("/metrics").text.split("\nkvcore_sqlite_backup_age_seconds ")[1].split()[0]) < 600


def test_an_overdue_backup_is_made_at_the_start(path: Path) -> None:
    """One setting is enough. The backup can be restored, and a restart keeps its age instead of making another."""
    asyncio.run(fill(path, 3))
    folder = path.with_name("backups")
    old = {add_backup(path, timedelta(days=days)) for days in (1, -1)}  # a wrong clock must not postpone backups
    for _ in range(2):
        settings = {"store.sqlite.path": str(path), "store.sqlite.backup_folder": str(folder)}
        with running_node(settings) as node, make_client(node) as client:
            wait_until(partial(has_recent_backup, client), timeout_s=30, what="a backup")
            assert client.get("/health").json()["info"]["sqlite_backup_age_s"] < 600
            assert client.get("/health").json()["status"] == "healthy"
    (backup,) = set(folder.iterdir()) - old
    assert "restored 3 keys" in run("restore", backup, "--path", path).stdout


def test_only_a_good_backup_displaces_an_old_one(path: Path) -> None:
    """While a key is damaged, its copies get other names and the node is degraded. Other files are never removed."""
    with running_node({"store.sqlite.path": str(path)}) as node, make_client(node) as client:
        put(client, "key 0", "x" * 1000).raise_for_status()
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("UPDATE kvcore_external_values SET value = x'00'")
    folder = path.with_name("backups")
    old = {add_backup(path, timedelta(days=days)) for days in (1, 2)}
    (foreign := folder / "kv-manual.db").touch()
    settings = {"path": str(path), "backup_folder": str(folder), "backup_interval_s": "1", "backups_kept": "2"}
    with (
        running_node({f"store.sqlite.{name}": value for name, value in settings.items()}) as node,
        make_client(node) as client,
    ):
        wait_until(lambda: sum("db is damaged" in line for line in node.lines) > 3, timeout_s=30, what="damaged copies")
        assert client.get("/health").json()["status"] == "degraded"
        assert set(folder.glob("*Z.db")) == old
        assert len(list(folder.glob("*.damaged.db"))) in (2, 3)  # 3 until the node has removed the previous copy
        assert any("'key 0'" in line for line in node.lines)
        put(client, "key 0", 1).raise_for_status()
        wait_until(lambda: not any(file.exists() for file in old), timeout_s=30, what="two good backups")
        assert client.get("/health").json()["status"] == "healthy"
    assert foreign.exists()
    assert len(list(folder.glob("kv-*Z.db"))) == 2


@pytest.mark.parametrize("loss", ["file", "writes"])
def test_the_backups_of_a_lost_database_stay(path: Path, loss: str) -> None:
    """The node warns, even after new writes and a restart, until the operator restores a backup."""
    asyncio.run(fill(path, 1))
    earlier = path.read_bytes()
    asyncio.run(fill(path, 3))
    (folder := path.with_name("backups")).mkdir()
    settings = {"path": str(path), "backup_folder": str(folder), "backups_kept": "1", "backup_interval_s": "1"}

    def run_until_backup(writes: int = 0) -> str:
        with (
            running_node({f"store.sqlite.{name}": value for name, value in settings.items()}) as node,
            make_client(node) as client,
        ):
            for number in range(writes):
                put(client, "new", number).raise_for_status()
            wait_until(lambda: sum("wrote and" in line for line in node.lines) > 1, timeout_s=30, what="two backups")
            return client.get("/health").text

    assert '"healthy"' in run_until_backup()
    good = max(folder.glob("*.db"))
    for file in path.parent.glob("kv.db-*"):
        file.unlink()
    path.write_bytes(earlier if loss == "writes" else b"")
    for _ in range(2):
        assert "belong to another database, or are ahead" in run_until_backup(writes=5)
    assert "restored 3 keys" in run("restore", good, "--path", path).stdout
    assert '"healthy"' in run_until_backup()


async def test_a_missing_folder_is_reported_and_not_created(path: Path) -> None:
    """Its disk may not be mounted. The metric of the alert shows the warning, which ends when the folder is there."""
    folder = path.with_name("backups")
    settings = {"store__sqlite__backup_folder": str(folder), "store__sqlite__backup_interval_s": "1"}
    async with serve_sqlite(path, **settings) as client:
        await wait_for_health(client, "does not exist")
        assert 'kvcore_backend_warnings{tier="store"} 1' in (await client.get("/metrics")).text
        assert not folder.exists()
        folder.mkdir()
        await wait_for_health(client, '"healthy"')


async def test_a_backup_without_progress_is_abandoned(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its process ends, which releases its snapshot, and no file looks like a backup."""
    monkeypatch.setattr("kvcore_store_sqlite.backup_process.STALL_S", 0.1)
    await fill(path)
    target = path.with_name("copy.db")
    with BackupProcess(path, target, damaged_target=target) as process:
        process._child.send_signal(signal.SIGSTOP)
        with pytest.raises(KvcoreError, match="no progress"):
            process.wait()
        assert process._child.wait(10) == -signal.SIGKILL
    assert not target.exists()


@pytest.mark.parametrize(
    ("step", "warning"), [("BackupSchedule._list_backups", "does not respond"), ("BackupProcess.wait", "overdue")]
)
async def test_a_slow_disk_is_reported(path: Path, monkeypatch: pytest.MonkeyPatch, step: str, warning: str) -> None:
    """The node can still stop."""
    is_over, original = threading.Event(), attrgetter(step)(backups)
    monkeypatch.setattr(backups, "STALL_S", 0.1)
    monkeypatch.setattr(f"{backups.__name__}.{step}", lambda self: (original(self), is_over.wait(30))[0])
    settings = {"store__sqlite__backup_folder": str(path.parent), "store__sqlite__backup_interval_s": "1"}
    async with serve_sqlite(path, **settings) as client:
        await wait_for_health(client, warning)
    is_over.set()


async def test_a_repair_does_not_end_the_warning_about_other_backups(path: Path) -> None:
    """The database's own backups from before the repair cause no warning."""
    await write(path)
    own = add_backup(path, timedelta(days=1))
    foreign = own.with_name("kv-00000000-20200101T000000Z.db")
    foreign.touch()
    replace_bytes(path, b"value 150", b"value 151")
    assert "lost 1" in run("repair", "--path", path).stdout

    settings = {"store__sqlite__backup_folder": str(own.parent), "store__sqlite__backup_interval_s": "1"}
    async with serve_sqlite(path, **settings) as client:
        await wait_for_health(client, "belong to another database")
        foreign.unlink()
        await wait_for_health(client, '"healthy"')
