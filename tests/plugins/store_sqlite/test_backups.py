"""Scheduled backups, on real nodes."""

from __future__ import annotations

import asyncio
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import apsw
import httpx
import pytest

from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from tests.api.calls import make_client, put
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
    """While a key is damaged, backups fail their check and the node is degraded. Other files are never removed."""
    with running_node({"store.sqlite.path": str(path)}) as node, make_client(node) as client:
        put(client, "key 0", "x" * 1000).raise_for_status()
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("UPDATE kvcore_large_values SET value = x'00'")
    folder = path.with_name("backups")
    old = {add_backup(path, timedelta(days=days)) for days in (1, 2)}
    (foreign := folder / "kv-manual.db").touch()
    settings = {"path": str(path), "backup_folder": str(folder), "backup_interval_s": "1", "backups_kept": "2"}
    with (
        running_node({f"store.sqlite.{name}": value for name, value in settings.items()}) as node,
        make_client(node) as client,
    ):
        wait_until(lambda: "backup has failed" in client.get("/health").text, timeout_s=30, what="a failure")
        assert client.get("/health").json()["status"] == "degraded"
        assert set(folder.glob("*.db")) == {*old, foreign}
        assert any("'key 0'" in line for line in node.lines)
        put(client, "key 0", 1).raise_for_status()
        wait_until(lambda: not any(file.exists() for file in old), timeout_s=30, what="two good backups")
        assert client.get("/health").json()["status"] == "healthy"
    assert foreign.exists()
    assert len(list(folder.glob("kv-*Z.db"))) == 2


def test_the_backups_of_a_lost_database_stay(path: Path) -> None:
    """A node that finds no database starts with an empty one, whose backups must not displace the only copy."""
    asyncio.run(fill(path, 3))
    folder = path.with_name("backups")
    settings = {"path": str(path), "backup_folder": str(folder), "backups_kept": "1"}
    settings = {f"store.sqlite.{name}": value for name, value in settings.items()}
    with running_node(settings) as node, make_client(node) as client:
        wait_until(partial(has_recent_backup, client), timeout_s=30, what="a backup")
    (old,) = folder.iterdir()
    for file in path.parent.glob("kv.db*"):
        file.unlink()
    with running_node(settings | {"store.sqlite.backup_interval_s": "1"}) as node:
        wait_until(lambda: any("wrote and checked" in line for line in node.lines), timeout_s=30, what="a new backup")
    assert "restored 3 keys" in run("restore", old, "--path", path).stdout
