"""The database file: its indexes, its lock, its safety, its diagnosis, and the errors of the driver."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from kvcore.errors import SettingsError, UnavailableError
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.doctor import diagnose
from kvcore_store_sqlite.errors import describe_error, translate_errors, unavailable
from kvcore_store_sqlite.locking import InUseError
from kvcore_store_sqlite.rows import TABLES
from kvcore_store_sqlite.sql import statement
from kvcore_store_sqlite.store import open_sqlite
from tests.support.fixtures import require_tool
from tests.support.kvctl import KVCTL


def test_purges_and_listings_use_an_index(database: DatabaseFile) -> None:
    """No statement that runs regularly reads a whole table or sorts."""
    names = ("before", "now", "limit", "bytes", "start", "stop", "record")
    bindings = dict.fromkeys(names, 0)
    queries = [
        *(
            statement(name, table)
            for name in ("expired", "expire", "purge", "scan", "scan_reverse")
            for table in TABLES
        ),
        statement("purge_results"),
        *map(statement, ("purge_fences", "newest_fence", "nearest_fence")),
    ]
    with closing(database):
        for text in queries:
            plan = [detail for *_, detail in database.reader.execute(f"EXPLAIN QUERY PLAN {text}", bindings)]
            assert [step for step in plan if step.startswith("SCAN kvcore_") or "TEMP B-TREE" in step] == []


def test_a_commit_is_on_the_disk(database: DatabaseFile) -> None:
    """The writer uses a write-ahead log and syncs each commit; before the commit it writes nothing."""
    with closing(database):
        pragmas = {name: database.writer.pragma(name) for name in ("journal_mode", "synchronous", "cache_spill")}
    assert pragmas == {"journal_mode": "wal", "synchronous": 2, "cache_spill": 0}


ROWS = 20
# Two concurrent writers print each batch that was confirmed: batch `n` writes `n` to all keys of its writer.
WRITERS = f"""
import asyncio, sys
from kvcore.model import Entry, Mutation, Version
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.store import open_sqlite

async def write(store, writer, first):
    for number in range(first, first + 100_000):
        entry = Entry(Version(f"{{number:024x}}"), b"%d" % number * 20)
        await store.apply([Mutation(f"{{writer}}/{{key}}", entry) for key in range({ROWS})])
        print(writer, number, flush=True)
        await asyncio.sleep(0)

async def main(path, first):
    async with open_sqlite(SqliteSettings(path=path)) as store:
        await asyncio.gather(write(store, 0, first), write(store, 1, first))

asyncio.run(main(sys.argv[1], int(sys.argv[2])))
"""


def write_and_kill(path: Path, first: int, lines: int) -> dict[str, int]:
    """Kill the writers after some lines, and return the last confirmed batch of each."""
    confirmed: dict[str, int] = {}
    command = [sys.executable, "-c", WRITERS, str(path), str(first)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for count, line in enumerate(child.stdout):
            if count == lines:
                child.kill()  # lines that it printed before its end still count
            if line.endswith("\n"):
                writer, number = line.split()
                confirmed[writer] = int(number)
    return confirmed


@pytest.mark.parametrize("kills", [[150], pytest.param([0, 150, 287], marks=pytest.mark.slow)], ids=["once", "often"])
async def test_a_killed_process_loses_no_confirmed_write(path: Path, kills: list[int]) -> None:
    """After each kill the database is intact and has every confirmed batch, none of them in part."""
    confirmed: dict[str, int] = {}
    for lines in kills:
        confirmed |= write_and_kill(path, max(confirmed.values(), default=0) + 1, lines)
        async with open_sqlite(SqliteSettings(path=str(path))) as store:
            for writer, number in confirmed.items():
                (entry,) = set(await store.get([f"{writer}/{key}" for key in range(ROWS)]))
                assert entry is not None
                assert int(entry.version, 16) >= number
                assert entry.value == b"%d" % int(entry.version, 16) * 20
        with closing(DatabaseFile(path)) as database:
            assert database.reader.pragma("integrity_check") == "ok"


def test_one_process_at_a_time_opens_a_database(path: Path, database: DatabaseFile) -> None:
    """A second opening is refused under any name of the file; closing twice does not release somebody else's lock."""
    names = [path, path.with_name("symbolic.db"), path.with_name("hard.db")]
    names[1].symlink_to(path)
    names[2].hardlink_to(path)
    program = "import sys, pathlib; from kvcore_store_sqlite.database import DatabaseFile; DatabaseFile(pathlib.Path(sys.argv[1]))"
    for name in names:
        with pytest.raises(InUseError):
            DatabaseFile(name)
        other = subprocess.run([sys.executable, "-c", program, str(name)], capture_output=True, text=True, check=False)
        assert "InUseError" in other.stderr
    database.close()
    with closing(DatabaseFile(path)):
        database.close()
        with pytest.raises(SettingsError):
            DatabaseFile(path)


def test_closing_leaves_one_complete_file(tmp_path: Path) -> None:
    """A missing folder is created; after closing, the database file holds everything, and no log remains."""
    path = tmp_path / "a" / "b" / "kv.db"
    DatabaseFile(path).close()
    assert sorted(file.name for file in path.parent.iterdir()) == ["kv.db", "kv.db-reserve"]


def test_only_the_owner_can_read_the_files(tmp_path: Path) -> None:
    """Files and folders are private, also files that an earlier version has made readable."""
    path = tmp_path / "a" / "b" / "kv.db"
    umask = os.umask(0)
    try:
        for _ in range(2):
            with closing(DatabaseFile(path)):
                paths = [tmp_path / "a", path.parent, *path.parent.iterdir()]
                assert len(paths) == 6
                assert [file for file in paths if file.stat().st_mode & 0o077] == []
            path.chmod(0o644)
    finally:
        os.umask(umask)


def copy_with_wal(path: Path, target: Path) -> None:
    """Copy a database as it would be after a kill at this moment."""
    for suffix in ("", "-wal"):
        shutil.copy(f"{path}{suffix}", f"{target}{suffix}")


def test_a_copied_database_is_not_mixed_with_an_old_log(path: Path, database: DatabaseFile) -> None:
    """A database that was killed can be copied with its log; a backup in its place is refused, and changes nothing."""
    killed, backup = path.with_name("killed.db"), path.with_name("backup.db")
    with closing(database) as running:
        running.begin()
        running.writer.execute(
            "INSERT INTO kvcore_entries (key, version, media_type, checksum) VALUES ('key', '1', 'text/plain', 0); COMMIT"
        )
        running.reader.execute("VACUUM INTO ?", (str(backup),))
        copy_with_wal(path, killed)
    with closing(DatabaseFile(killed)) as reopened:
        assert reopened.reader.execute("SELECT key FROM kvcore_entries").get == "key"
        reopened.writer.pragma("user_version", 1)
        copy_with_wal(killed, path)
    shutil.copy(backup, path)
    with pytest.raises(SettingsError, match="kvctl sqlite restore"):
        DatabaseFile(path)
    assert path.read_bytes() == backup.read_bytes()
    path.unlink()
    with pytest.raises(SettingsError, match="the database is missing"):
        DatabaseFile(path)


def make_text(path: Path) -> None:
    """Write a text file, longer than the header of a database."""
    path.write_text("this is not a database" * 1000)


def make_foreign(path: Path) -> None:
    """Make the database of another program."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("CREATE TABLE bookmarks (url)")


def make_newer(path: Path) -> None:
    """Make a database of a later schema."""
    with closing(DatabaseFile(path)) as database:
        database.writer.execute("INSERT INTO kvcore_migrations VALUES (1000, '99.0.0')")


@pytest.mark.parametrize("prepare", [Path.mkdir, make_text, make_foreign, make_newer])
def test_refuses_what_is_not_its_database(path: Path, prepare: Callable[[Path], None]) -> None:
    """The error names the setting and the path in one line, and the file is left as it was."""
    prepare(path)
    before = path.read_bytes() if path.is_file() else None
    with pytest.raises(SettingsError) as caught:
        DatabaseFile(path)
    assert str(caught.value).startswith(f"store.sqlite.path: {path}: ")
    assert "\n" not in str(caught.value)
    assert before is None or path.read_bytes() == before


async def test_the_doctor_examines_the_database(path: Path) -> None:
    """A missing, used or closed database is healthy, and looking creates none; a broken one is an error."""

    async def levels() -> list[str]:
        return [finding.level for finding in (await diagnose(SqliteSettings(path=str(path)))).findings]

    assert await levels() == ["ok"]
    assert not path.exists()
    async with open_sqlite(SqliteSettings(path=str(path))):
        assert await levels() == ["ok"]
    assert await levels() == ["ok"]
    make_text(path)
    assert await levels() == ["error"]


@pytest.mark.parametrize(
    "kind",
    [
        member
        for member in vars(apsw).values()
        if isinstance(member, type) and issubclass(member, apsw.Error) and member is not apsw.Error
    ],
)
def test_translates_every_exception_of_the_driver(kind: type[apsw.Error]) -> None:
    """Each exception class has an explanation of its own, and leaves the plugin as `UnavailableError`."""
    assert not describe_error(kind("words")).startswith("SQLite failed")
    with pytest.raises(UnavailableError) as caught, translate_errors(unavailable("unknown")):
        raise kind("words")
    assert type(caught.value.__cause__) is kind
    assert caught.value.outcome == "unknown"


NO_SHARED_MEMORY = """
#include <errno.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>
void *mmap64(void *address, size_t size, int protection, int flags, int file, off_t offset) {
    if (file < 0 || !(flags & MAP_SHARED)) return (void *)syscall(SYS_mmap, address, size, protection, flags, file, offset);
    errno = ENODEV;
    return MAP_FAILED;
}
void *mmap(void *address, size_t size, int protection, int flags, int file, off_t offset) __attribute__((alias("mmap64")));
"""


@pytest.mark.slow
@pytest.mark.linux  # LD_PRELOAD
@pytest.mark.parametrize("exists", [False, True])
def test_a_file_system_without_shared_memory_is_named(path: Path, tmp_path: Path, exists: bool) -> None:
    """A preloaded library makes this file system act like a network mount."""
    if exists:
        DatabaseFile(path).close()
    library = tmp_path / "library.so"
    subprocess.run(
        [require_tool("cc"), "-shared", "-fPIC", "-xc", "-o", library, "-"], input=NO_SHARED_MEMORY.encode(), check=True
    )
    command = [*KVCTL, "serve", "--port=0", f"--set=store.sqlite.path={path}"]
    environment = os.environ | {"LD_PRELOAD": str(library)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "cannot map files into shared memory" in result.stderr


def test_the_log_names_the_database_and_says_if_it_is_new(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A node that starts in another folder begins with an empty database, which looks like a loss of data."""
    caplog.set_level("INFO")
    for verb in ("created", "opened"):
        DatabaseFile(path).close()
        assert caplog.messages[-1] == f"{verb} the database {path}"
