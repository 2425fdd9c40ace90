"""The commands that shrink the database in the plugin's README."""

import asyncio
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from kvcore.model import Entry, Mutation, Version
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.store import open_sqlite
from tests.support.kvctl import KVCTL

pytestmark = pytest.mark.slow

README = (Path(__file__).parents[3] / "plugins/store_sqlite/README.md").read_text(encoding="utf-8")


async def shrink(folder: Path) -> int:
    """Run the block of commands in a node's folder, and return its exit code."""
    (block,) = re.findall(r"To shrink it.*?```console\n(.*?)```", README, re.DOTALL)
    script = f'kvctl() {{ {shlex.join(KVCTL)} "$@"; }}\n' + block.replace("/backup/", "backup/")
    process = await asyncio.to_thread(subprocess.run, ["sh", "-c", script], cwd=folder, check=False)
    return process.returncode


async def test_shrinking_twice_keeps_the_latest_value(tmp_path: Path) -> None:
    """The second run neither restores the backup of the first, nor overwrites the database that the first has saved."""
    (tmp_path / "backup").mkdir()
    settings = SqliteSettings(path=str(tmp_path / "data/kvcore.db"))

    for entry in (Entry(Version("1" * 24), b"first"), Entry(Version("2" * 24), b"second")):
        async with open_sqlite(settings) as store:
            await store.apply([Mutation("key", entry)])

        assert await shrink(tmp_path) == 0

        async with open_sqlite(settings) as store:
            assert list(await store.get(["key"])) == [entry]

    assert len(list((tmp_path / "backup").rglob("kvcore.db"))) == 2


async def test_a_database_in_use_is_not_shrunk(tmp_path: Path) -> None:
    """The restore would lack the writes that the node acknowledges after the backup."""
    (tmp_path / "backup").mkdir()

    async with open_sqlite(SqliteSettings(path=str(tmp_path / "data/kvcore.db"))) as store:
        await store.apply([Mutation("key", Entry(Version("1" * 24), b"value"))])
        assert await shrink(tmp_path) != 0

    assert not list((tmp_path / "backup").iterdir())
