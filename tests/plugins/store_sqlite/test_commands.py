"""`kvctl sqlite`."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import apsw
import pytest
from typer.testing import Result

from kvcore.model import Entry, Mutation, Version
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.store import SqliteStore, open_sqlite
from tests.support.kvctl import KVCTL, kvctl

ENTRY = Entry(Version("1" * 24), b"value" * 1000)


def run(*arguments: object) -> Result:
    """Run `kvctl sqlite`."""
    return kvctl("sqlite", *map(str, arguments))


async def fill(path: Path, count: int = 1) -> None:
    """Make a database with some keys."""
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await store.apply([Mutation(f"key {number}" * (1 + number * 100), ENTRY) for number in range(count)])


async def test_checks_and_copies_an_intact_database(path: Path) -> None:
    """`check` counts the keys, and `backup` writes an intact copy; both can print JSON."""
    await fill(path, 3)
    copy, second_copy = path.with_name("copy.db"), path.with_name("again.db")
    assert "3 keys" in run("check", "--path", path).stdout
    assert run("backup", copy, "--path", path).exit_code == 0
    assert json.loads(run("check", "--path", copy, "--json").stdout) == {"path": str(copy), "keys": 3}
    result = json.loads(run("backup", second_copy, "--path", path, "--json").stdout)
    assert result == {"path": str(second_copy), "size_bytes": second_copy.stat().st_size, "database": str(path)}


async def test_uses_the_database_of_the_settings(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The settings are read as a node reads them."""
    await fill(path, 3)
    monkeypatch.chdir(path.parent)
    Path("kvcore.toml").write_text(f"[store.sqlite]\npath = '{path.name}'\n")
    assert str(path) in run("backup", "copy.db").stdout
    assert json.loads(run("check", "--json").stdout) == {"path": str(path), "keys": 3}
    restored = run("restore", "copy.db")
    assert restored.exit_code == 0
    assert "erase-history does not reach" in restored.stdout
    assert len(list(path.parent.glob("kv.db.replaced-*"))) == 1


@pytest.mark.parametrize(
    ("config", "existing", "options", "is_restored"),
    [
        ("../kvcore.toml", "", [], False),
        ("../kvcore.toml", "data/other.csv", [], False),
        ("../kvcore.toml", "data/kvcore.db", [], True),
        ("../kvcore.toml", "data/kvcore.db-reserve", [], True),
        ("../kvcore.toml", "", ["--path", "data/kvcore.db"], True),
        ("kvcore.toml", "", [], True),
        ("", "", [], True),
    ],
)
async def test_a_restore_creates_no_database_in_the_wrong_folder(
    path: Path, monkeypatch: pytest.MonkeyPatch, config: str, existing: str, options: list[str], is_restored: bool
) -> None:
    """The path in the settings is relative. In the node's own folder, a restore also works after the loss of data/."""
    await fill(path)
    folder = path.with_name("current")
    folder.mkdir()
    monkeypatch.chdir(folder)
    for name in filter(None, [config, existing]):
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).touch()

    result = run("restore", path, *options, *(["--config", config] if config else []))

    assert result.exit_code == (0 if is_restored else 1), result.output
    assert (folder / "data/kvcore.db").exists() == is_restored
    assert ("--path" in result.stderr) != is_restored


def test_the_guide_for_systemd_works_from_any_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its path is absolute. The doctor shows what a relative path means in the current folder."""
    guide = (Path(__file__).parents[3] / "docs/deploy/bare-machines.md").read_text(encoding="utf-8")
    assert '[store.sqlite]\npath = "/var/lib/kvcore/data/kvcore.db"' in guide

    monkeypatch.chdir(tmp_path)
    assert f"database {tmp_path}/data/kvcore.db:" in kvctl("doctor").stdout


async def test_reports_damage(path: Path) -> None:
    """`check` fails on a damaged database, and a failed `backup` leaves no file."""
    await fill(path, 100)
    with path.open("r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * 30_000)
    target = path.with_name("copy.db")
    for result in (run("check", "--path", path), run("backup", target, "--path", path)):
        assert result.exit_code == 1, result.output
        assert result.stdout == ""
        assert str(path) in result.stderr
    assert not list(path.parent.glob("*.partial*"))
    assert not target.exists()


async def test_a_backup_with_a_damaged_key_is_no_success(path: Path) -> None:
    """`restore` would refuse the copy, so `backup` says so at once. The copy stays, because it has the other keys."""
    await fill(path, 3)
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("UPDATE kvcore_external_values SET value = x'00'")
    target = path.with_name("copy.db")
    result = run("backup", target, "--path", path)
    assert result.exit_code == 1, result.output
    assert "damaged key" in result.stderr
    assert target.exists()


async def test_a_database_in_use_can_be_copied_and_checked(path: Path, store: SqliteStore) -> None:
    """Another process copies the confirmed writes of a running node; the copy is a usable database."""
    await store.apply([Mutation("key", ENTRY)])
    assert "1 keys" in run("check", "--path", path).stdout
    target = path.with_name("copy.db")
    program = "from kvcore_store_sqlite.commands import commands; commands()()"
    command = [sys.executable, "-c", program, "backup", str(target), "--path", str(path)]
    process = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert (process.returncode, process.stderr) == (0, "")
    await store.apply([Mutation("later", ENTRY)])
    async with open_sqlite(SqliteSettings(path=str(target))) as copy:
        assert list(await copy.get(["key", "later"])) == [ENTRY, None]


async def test_restores_a_backup_and_keeps_the_old_database(path: Path) -> None:
    """`restore` checks the backup, replaces the database and its log, and names the file that has the old one."""
    await fill(path, 2)
    copy = path.with_name("copy.db")
    assert run("backup", copy, "--path", path).exit_code == 0
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await store.apply([Mutation("later", ENTRY)])
        in_use = run("restore", copy, "--path", path)
        assert "another process uses this database" in in_use.stderr
        crash_files = [Path(shutil.copy(f"{path}{suffix}", f"{path}{suffix}.killed")) for suffix in ("", "-wal")]
    for file in crash_files:
        file.rename(file.with_suffix(""))
    result = json.loads(run("restore", copy, "--path", path, "--json").stdout)
    assert result["path"] == str(path)
    assert result["keys"] == 2
    for database, later in ((path, None), (result["replaced"], ENTRY)):
        async with open_sqlite(SqliteSettings(path=str(database))) as store:
            assert list(await store.get(["key 0", "later"])) == [ENTRY, later]


async def test_restores_over_a_damaged_database(path: Path) -> None:
    """The old file need not be readable."""
    await fill(path, 2)
    copy = path.with_name("copy.db")
    run("backup", copy, "--path", path)
    path.write_bytes(b"\xff" * 30_000)
    assert run("restore", copy, "--path", path).exit_code == 0
    assert "2 keys" in run("check", "--path", path).stdout


async def test_restores_no_damaged_backup(path: Path) -> None:
    """If the backup is damaged, the database stays as it is."""
    await fill(path, 100)
    copy = path.with_name("copy.db")
    run("backup", copy, "--path", path)
    with copy.open("r+b") as file:
        file.seek(8192)
        file.write(b"\xff" * 30_000)
    before = path.read_bytes()
    assert run("restore", copy, "--path", path).exit_code == 1
    assert path.read_bytes() == before
    assert list(path.parent.glob("kv.db.*")) == []


async def test_restores_no_copy_that_lacks_the_writes(path: Path, store: SqliteStore) -> None:
    """While a node runs, the latest writes are in the log, which `cp` of the database leaves behind."""
    await store.apply([Mutation("key", ENTRY)])
    copy = Path(shutil.copy(path, path.with_name("copy.db")))
    result = run("restore", copy, "--path", path.with_name("new.db"))
    assert result.exit_code == 1, result.output
    assert "sqlite backup" in result.stderr


@pytest.mark.parametrize("suffixes", [[""], ["", "-wal"]], ids=["stopped", "killed"])
async def test_check_and_restore_only_read_their_source(path: Path, store: SqliteStore, suffixes: list[str]) -> None:
    """They create and change no file beside a copy in WAL mode, and see the writes that are only in its log."""
    await store.apply([Mutation("key", ENTRY)])
    if "-wal" not in suffixes:
        await store.aclose()
    (folder := path.with_name("backups")).mkdir()
    for suffix in suffixes:
        Path(shutil.copy(f"{path}{suffix}", folder)).chmod(0o444)

    def read_folder() -> list[object]:
        return [
            folder.stat().st_mtime_ns,
            *((file, file.read_bytes(), file.stat().st_mode) for file in folder.iterdir()),
        ]

    before = read_folder()
    assert "1 keys" in run("check", "--path", folder / path.name).stdout
    assert "restored 1 keys" in run("restore", folder / path.name, "--path", path.with_name("new.db")).stdout
    assert read_folder() == before


@pytest.mark.skipif(
    os.geteuid() != 0, reason="needs root, to change a file's owner (as root, in another clone: ./test.sh)"
)
@pytest.mark.parametrize("name", ["old.db", "missing.db", "missing/kv.db"])
async def test_a_restore_by_root_leaves_the_files_to_the_service(path: Path, name: str) -> None:
    """The new files belong to the owner of the old database, or else of the folder, even after root has opened them."""
    await fill(path)
    (folder := path.with_name("service")).mkdir()
    for file in (folder, Path(shutil.copy(path, folder / "old.db"))):
        os.chown(file, 1234, 5678)
    assert run("restore", path, "--path", folder / name).exit_code == 0
    await fill(folder / name)
    assert {(file.stat().st_uid, file.stat().st_gid) for file in folder.rglob("*")} == {(1234, 5678)}
    assert (folder / name).stat().st_mode & 0o777 == 0o600


def test_creates_no_database(path: Path) -> None:
    """If there is no database, the commands fail and create nothing."""
    for command in (["check"], ["backup", path.with_name("copy.db")]):
        result = run(*command, "--path", path)
        assert result.exit_code == 1
        assert str(path) in result.stderr
    assert list(path.parent.iterdir()) == []


@pytest.mark.parametrize("content", [b"", b"precious"])
async def test_a_backup_overwrites_nothing(path: Path, content: bytes) -> None:
    """An existing target is left as it was, even if it is empty."""
    await fill(path)
    target = path.with_name("copy.db")
    target.write_bytes(content)
    assert run("backup", target, "--path", path).exit_code == 1
    assert target.read_bytes() == content


def test_the_root_folder_is_no_database() -> None:
    """This path has no folder whose permissions could be checked."""
    assert "the database / does not exist" in run("check", "--path", "/").stderr


@pytest.mark.linux
@pytest.mark.parametrize(
    ("mode", "command"),
    [
        (0o000, "serve --port 0"),
        (0o555, "serve --port 0"),
        (0o000, "doctor"),
        (0o555, "doctor"),
        (0o000, "sqlite check"),
        (0o000, "sqlite backup copy.db"),
        (0o000, "sqlite repair"),
        (0o000, "sqlite restore backup.db"),
    ],
)
@pytest.mark.slow
async def test_a_folder_without_access_is_named(tmp_path: Path, mode: int, command: str) -> None:
    """One run with sudo leaves such a folder, and so does a bind mount. The database is not called missing."""
    await fill(tmp_path / "backup.db")
    (tmp_path / "data").mkdir(mode)
    without_privileges = ["setpriv", "--bounding-set=-all"] if os.geteuid() == 0 else []

    arguments = [*without_privileges, *KVCTL, *command.split()]
    done = await asyncio.to_thread(subprocess.run, arguments, cwd=tmp_path, capture_output=True, text=True, check=False)
    (tmp_path / "data").chmod(0o700)

    output = done.stdout + done.stderr
    assert done.returncode == 1
    assert "lacks permissions" in output or "correct the permissions" in output
    assert "Traceback" not in output


def test_accept_says_that_the_database_is_missing(path):
    result = kvctl("store", "accept", "--yes", "--set", f"store.sqlite.path={path}")

    assert result.exit_code == 1
    assert "there is no such file" in result.stderr
    assert not path.exists()
