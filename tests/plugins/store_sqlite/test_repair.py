"""`kvctl sqlite repair` and `restore --allow-damaged`."""

import json
import re
import shutil
import struct
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path

import apsw
import pytest

from kvcore.model import Entry, Mutation, version_at
from kvcore_store_sqlite import SqliteSettings, rows, salvage, schema
from kvcore_store_sqlite.copies import read_database
from kvcore_store_sqlite.pages import INITIAL_PAGES, Pages
from kvcore_store_sqlite.schema import read_backup_series
from kvcore_store_sqlite.sql import migrations
from kvcore_store_sqlite.store import open_sqlite
from tests.plugins.store_sqlite.damage import (
    PAGE_BYTES,
    SHOP,
    VERSION,
    rename_in_index,
    replace_bytes,
    write,
    zero_page,
)
from tests.support.kvctl import kvctl

ENTRIES = SHOP | {
    "large": Entry(VERSION, b"x" * 5000 + b"large value" + b"x" * 5000, "text/plain", 1 << 50),
    "long" * 2000: Entry(VERSION, b""),
}
LATER = version_at((1 << 40) + 1)
DELETED = [f"deleted/{number}" for number in range(300)]
ROOT = 2 * PAGE_BYTES
"""Where the root page of the entries begins."""


async def write_with_free_pages(path: Path) -> bytearray:
    """Write a database whose free pages have rows of deleted keys, and return its content."""
    await write(path, ENTRIES | dict.fromkeys(DELETED, Entry(VERSION, b"old")))
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("DELETE FROM kvcore_entries WHERE key GLOB 'deleted/*'")
        assert connection.pragma("freelist_count") > 2
    return bytearray(path.read_bytes())


def follow(content: bytearray, pointer: int) -> int:
    """Return the offset of the page whose number is at the offset `pointer`."""
    return (int.from_bytes(content[pointer : pointer + 4]) - 1) * PAGE_BYTES


def read(path: Path, keys: Iterable[str] = ENTRIES) -> dict[str, Entry]:
    """Return the entries of those keys that have a row, in a database that must pass the check."""
    assert kvctl("sqlite", "check", "--path", path).exit_code == 0
    with read_database(path) as connection:
        return {key: entry for key, entry in rows.iterate(connection, list(keys)) if entry}


def damage_horizon(path: Path) -> None:
    """Flip a bit of the purge horizon. A search for its bytes could begin in the random number before them."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("UPDATE kvcore_store SET horizon = '8' || substr(horizon, 2)")


def repair(path: Path) -> list[str]:
    """Repair a database, check that every key is either intact or listed as lost, and return the list."""
    result = kvctl("sqlite", "repair", "--path", path, "--json")
    lost: list[str] = json.loads(result.stdout)["lost_keys"]
    assert result.exit_code == bool(lost)
    assert read(path) == {key: entry for key, entry in ENTRIES.items() if key not in lost}
    return lost


@pytest.mark.parametrize(
    ("damage", "lost"),
    [
        pytest.param(partial(replace_bytes, old=b"value 150", new=b"value 151"), ["shop/150"], id="value"),
        pytest.param(partial(replace_bytes, old=b"shop/1500", new=b"whop/1500"), ["shop/150"], id="name"),
        pytest.param(partial(zero_page, text=b"large value"), ["large"], id="overflow page"),
        pytest.param(partial(rename_in_index, old=b"shop/150", new=b"whop/150"), [], id="index"),
        pytest.param(partial(zero_page, text=b"SQLite format"), [], id="header"),
        pytest.param(partial(replace_bytes, old=b"value_checksum", new=b"value_checksul"), [], id="schema"),
        pytest.param(damage_horizon, [], id="horizon"),
    ],
)
async def test_a_repair_lists_what_is_lost(path: Path, damage: Callable[[Path], None], lost: list[str]) -> None:
    """It keeps the old file unchanged, and a second repair has nothing to do."""
    await write(path, ENTRIES)
    damage(path)
    before = path.read_bytes()
    assert repair(path) == lost
    assert "not damaged" in kvctl("sqlite", "repair", "--path", path).stdout
    assert [file.read_bytes() for file in path.parent.glob("kv.db.*")] == [before]


@pytest.mark.slow
async def test_any_page_may_be_lost(path: Path) -> None:
    """Even the root of a table costs only its own keys, and the old rows in free pages never come back."""
    content = await write_with_free_pages(path)
    for start in range(0, len(content), PAGE_BYTES):
        copy = path.with_name(f"{start}.db")
        copy.write_bytes(content[:start] + bytes(PAGE_BYTES) + content[start + PAGE_BYTES :])
        assert len(repair(copy)) < 70
        assert read(copy, DELETED) == {}


async def test_a_repair_keeps_the_writes_in_the_log(path: Path) -> None:
    """It refuses to run beside a node. After a crash it keeps deletes, fences and the id of the store too."""
    await write(path, ENTRIES)
    replace_bytes(path, b"value 150", b"value 151")
    copy, query = path.with_name("copy.db"), "SELECT seed, prefix FROM kvcore_store, kvcore_fences"
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        await store.apply([Mutation("new", Entry(LATER, b"new")), Mutation("shop/000", Entry(LATER))])
        await store.add_prefix_fence("old/", LATER)
        assert "stop the node" in kvctl("sqlite", "repair", "--path", path).stderr
        for suffix in ("", "-wal"):
            shutil.copy(f"{path}{suffix}", f"{copy}{suffix}")

    assert "lost key: 'shop/150'" in kvctl("sqlite", "repair", "--path", copy).stdout
    assert read(copy, ["new", "shop/000"]) == {"new": Entry(LATER, b"new"), "shop/000": Entry(LATER)}
    with read_database(path) as old, read_database(copy) as new:
        assert old.execute(query).get == new.execute(query).get
        assert read_backup_series(old).id != read_backup_series(new).id


def test_a_repair_leaves_other_files_alone(path: Path) -> None:
    """The path may be a mistake."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("CREATE TABLE orders (id); INSERT INTO orders VALUES (1)")
    before = path.read_bytes()
    assert "nothing was changed" in kvctl("sqlite", "repair", "--path", path).stderr
    assert [file.read_bytes() for file in path.parent.iterdir()] == [before]


async def test_a_repair_leaves_a_newer_schema_alone(path: Path) -> None:
    """After a downgrade, some rows have a column that this version does not know."""
    await write(path, ENTRIES)
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("ALTER TABLE kvcore_entries ADD COLUMN owner TEXT")
        connection.execute("INSERT INTO kvcore_migrations VALUES (9999, '0.1.0')")
    await write(path, {"new": Entry(LATER, b"new")})
    replace_bytes(path, b"value 150", b"value 151")
    before = path.read_bytes()

    assert "Run this command with that version" in kvctl("sqlite", "repair", "--path", path).stderr
    assert path.read_bytes() == before


async def test_a_backup_of_a_damaged_page_gives_back_the_other_keys(path: Path) -> None:
    """Neither command reports a success, and the restore asks for its flag."""
    await write(path, ENTRIES)
    zero_page(path, b"value 150")
    backup, new = path.with_name("backup.db"), path.with_name("new.db")
    for command in (("backup", backup, "--path", path), ("restore", backup, "--path", new)):
        result = kvctl("sqlite", *command)
        assert result.exit_code == 1, result.output
        assert "--allow-damaged" in result.stderr
    assert kvctl("sqlite", "restore", backup, "--path", new, "--allow-damaged").exit_code == 1
    assert sorted(ENTRIES.keys() - read(new).keys()) == repair(path)


@pytest.mark.parametrize("damaged", ["tree", "free list"])
async def test_a_wrong_pointer_brings_back_no_deleted_key(path: Path, damaged: str) -> None:
    """A page is both in a tree and in the list of free pages, and another page is in neither."""
    content = await write_with_free_pages(path)
    child, pointers = ROOT + 8, count(follow(content, 32) + 8, 4)
    free = next(pointer for pointer in pointers if b"old" in content[follow(content, pointer) :][:PAGE_BYTES])
    target, source = (child, free) if damaged == "tree" else (free, child)
    content[target : target + 4] = content[source : source + 4]
    path.write_bytes(content)

    assert repair(path) == []
    assert read(path, DELETED) == {}


async def test_the_start_of_the_file_may_be_lost(path: Path) -> None:
    """That costs the keys in the roots. If the free list is lost too, current rows cannot be told from old rows."""
    content = await write_with_free_pages(path)
    trunk = follow(content, 32)
    content[: 4 * PAGE_BYTES] = bytes(4 * PAGE_BYTES)
    path.write_bytes(content)
    assert len(repair(path)) < 10
    assert read(path, DELETED) == {}

    content[trunk : trunk + PAGE_BYTES] = bytes(PAGE_BYTES)
    path.write_bytes(content)
    assert "Restore a good backup" in kvctl("sqlite", "repair", "--path", path).stderr


@pytest.mark.parametrize("cells", [1, 200])
async def test_a_wrong_number_of_cells_costs_nothing(path: Path, cells: int) -> None:
    """The rows of the page are intact."""
    content = await write_with_free_pages(path)
    content[follow(content, ROOT + 8) + 4] = cells
    path.write_bytes(content)
    assert repair(path) == []
    assert read(path, DELETED) == {}


@pytest.mark.slow
@pytest.mark.parametrize(("lost_pages", "is_deleted"), [(4, False), (4, True), (16, False)])
@pytest.mark.parametrize("imitated", ["destroyed page", "freelist"])
async def test_a_value_decides_nothing_about_other_keys(
    path: Path, imitated: str, lost_pages: int, is_deleted: bool
) -> None:
    """The header is lost, and the last page of a value has only zeros, or lists a page of keys as free."""
    await write(path, {"file": Entry(VERSION, b"?" * 6000)})
    await write_with_free_pages(path)
    if is_deleted:
        await write(path, {"file": Entry(LATER)})

    content = bytearray(path.read_bytes())
    leaf = content.index(b"value 150") // PAGE_BYTES + 1
    imitation = struct.pack(">II", 1, leaf) if imitated == "freelist" else b""
    content[: lost_pages * PAGE_BYTES] = bytes(lost_pages * PAGE_BYTES)
    plain = path.with_name("plain.db")
    plain.write_bytes(content)
    path.write_bytes(content)
    replace_bytes(path, b"?" * 4092, imitation.ljust(4092, b"\0"))

    for database in (plain, path):
        kvctl("sqlite", "repair", "--path", database)
    assert read(path) == read(plain)
    assert len(read(path)) > 290
    assert read(path, DELETED) == {}


@pytest.mark.parametrize(("padding", "lost_pages"), [("", 8), ("x" * 400, 16)], ids=["short keys", "long keys"])
async def test_the_index_refutes_an_imitated_freelist(path: Path, padding: str, lost_pages: int) -> None:
    """A value whose row is lost lists all other pages of a small database as free."""
    entries = {f"{number:03}{padding}": Entry(VERSION, bytes(100)) for number in range(150)}
    await write(path, entries)
    listed = range(INITIAL_PAGES.stop, path.stat().st_size // PAGE_BYTES + 1)
    content = path.read_bytes()
    tree_pages = [number for number in listed if content[(number - 1) * PAGE_BYTES] in (2, 10)]
    imitation = struct.pack(f">{len(tree_pages) + 1}I", len(tree_pages), *tree_pages)
    await write(path, {"file": Entry(VERSION, b"?" * 900 + imitation.ljust(4092, b"?"))})
    path.write_bytes(bytes(lost_pages * PAGE_BYTES) + path.read_bytes()[lost_pages * PAGE_BYTES :])

    kvctl("sqlite", "repair", "--path", path)
    assert len(read(path, entries)) > 140


@pytest.mark.parametrize("lost_pages", [4, 16])
async def test_old_rows_stay_lost_without_the_header_and_the_trunk(path: Path, lost_pages: int) -> None:
    """The table has shrunk into its lost root, so only old rows are left, and no newer row contradicts them."""
    keys = DELETED[:30]
    await write(path, dict.fromkeys(keys, Entry(VERSION, bytes(400))))
    with closing(apsw.Connection(str(path))) as connection, connection:
        connection.execute("DELETE FROM kvcore_entries WHERE key > ''")
        rows.put(connection, [Mutation(key, Entry(LATER, b"new")) for key in keys])

    content = bytearray(path.read_bytes())
    trunk = follow(content, 32)
    content[trunk : trunk + PAGE_BYTES] = bytes(PAGE_BYTES)
    content[: lost_pages * PAGE_BYTES] = bytes(lost_pages * PAGE_BYTES)
    path.write_bytes(content)

    assert "Restore a good backup" in kvctl("sqlite", "repair", "--path", path).stderr


async def test_all_initial_pages_may_be_lost(path: Path) -> None:
    """They are the pages that the first migration fills."""
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(migrations()[1])
        assert connection.pragma("page_count") == INITIAL_PAGES[-1]

    await write(path, SHOP)
    lost_bytes = INITIAL_PAGES[-1] * PAGE_BYTES
    path.write_bytes(bytes(lost_bytes) + path.read_bytes()[lost_bytes:])

    kvctl("sqlite", "repair", "--path", path)
    assert len(read(path)) > 290


async def forge_page(path: Path) -> bytes:
    """Return a page whose only cell is a valid row of the key "forged"."""
    other = path.with_name("other.db")
    await write(other, {"forged": Entry(VERSION, b"forged")})
    return other.read_bytes()[ROOT : ROOT + PAGE_BYTES]


@pytest.mark.parametrize("field", [5, 8], ids=["start of the content area", "offset of the cell"])
async def test_a_row_within_a_value_becomes_no_key(path: Path, field: int) -> None:
    """A damaged offset points exactly at that row."""
    page = await forge_page(path)
    cell = page[int.from_bytes(page[8:10]) :]
    await write(path, {"file": Entry(VERSION, cell)})
    content = bytearray(path.read_bytes())
    struct.pack_into(">H", content, ROOT + field, content.index(cell) - ROOT)
    path.write_bytes(content)

    assert "was damaged" in kvctl("sqlite", "repair", "--path", path).stdout
    assert read(path, ["file", "forged"]) == {"file": Entry(VERSION, cell)}


async def test_a_page_within_a_value_becomes_no_key(path: Path) -> None:
    """Damage gives an overflow page the type of a leaf, and a lost root makes the repair search for leaves."""
    page = await forge_page(path)
    await write(path, ENTRIES | {"file": Entry(VERSION, b"?" * 1000 + page[4:])})
    replace_bytes(path, bytes(4) + page[4:], page)
    content = path.read_bytes()
    path.write_bytes(content[:ROOT] + bytes(PAGE_BYTES) + content[ROOT + PAGE_BYTES :])

    assert len(repair(path)) < 10
    assert read(path, ["forged"]) == {}


async def test_a_truncated_file_has_lost_at_least_the_listed_keys(path: Path) -> None:
    """The missing part may have had both the row and the name of a key."""
    await write(path, ENTRIES)
    path.write_bytes(path.read_bytes()[:-PAGE_BYTES])

    result = kvctl("sqlite", "repair", "--path", path)
    assert "and lost at least " in result.stdout
    assert result.exit_code == 1


async def test_a_garbled_name_is_not_counted_as_another_lost_key(path: Path) -> None:
    """The file ends in the middle of a row's name, which the index has too."""
    await write(path, SHOP)
    content = path.read_bytes()
    path.write_bytes(content[: content.rindex(b"shop/250" + VERSION.encode()) + len("shop")])

    output = kvctl("sqlite", "repair", "--path", path).stdout
    (lost_count,) = re.findall(r"lost at least (\d+)", output)
    assert int(lost_count) == len(SHOP) - len(read(path))


async def test_a_later_migration_may_put_its_tables_anywhere(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where a new database has the new roots, an upgraded database has free pages with old rows."""
    await write(path, ENTRIES | dict.fromkeys(DELETED, Entry(VERSION, b"old")))
    tables = "".join(f"CREATE TABLE later_{number} (id);" for number in range(10))
    scripts = {**migrations(), len(migrations()) + 1: f"-- oldest version: 0.1.0\n{tables}"}
    for module in (schema, salvage):
        monkeypatch.setattr(module, "migrations", lambda: scripts)

    with closing(apsw.Connection(str(path))) as connection:
        schema.migrate_schema(connection, len(migrations()))
        connection.execute("DELETE FROM kvcore_entries WHERE key GLOB 'deleted/*'")
        roots = connection.execute("SELECT rootpage FROM sqlite_schema WHERE rootpage").get

    content = bytearray(path.read_bytes())
    trunk = follow(content, 32)
    for start in (0, trunk):
        content[start : start + PAGE_BYTES] = bytes(PAGE_BYTES)
    path.write_bytes(content)

    with path.open("rb") as file:
        assert Pages(file.fileno(), None).roots >= set(roots)
    assert repair(path) == []
    assert read(path, DELETED) == {}
