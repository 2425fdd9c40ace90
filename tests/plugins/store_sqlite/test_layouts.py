"""Another program has changed the layout of the file. No code that handles raw pages mistakes it for our own."""

from contextlib import closing
from pathlib import Path

import apsw
import httpx
import pytest

from kvcore.errors import UnsupportedError
from kvcore.model import Entry
from kvcore_store_sqlite.database import DatabaseFile
from kvcore_store_sqlite.doctor import diagnose
from kvcore_store_sqlite.layout import Layout
from kvcore_store_sqlite.settings import SqliteSettings
from tests.plugins.store_sqlite.damage import PAGE_BYTES, SHOP, VERSION, replace_bytes, serve_sqlite, write
from tests.support.kvctl import kvctl

LAYOUTS = [
    Layout(has_pointer_maps=True),
    *(
        pytest.param(layout, marks=pytest.mark.slow)
        for layout in (Layout(reserved_bytes=8), Layout(1024), Layout(65_536), Layout(8192, 32, has_pointer_maps=True))
    ),
]
LARGE = {f"large/{number}": Entry(VERSION, bytes([number]) * 100_000, "text/plain") for number in range(40)}
"""With these values, a file has a second pointer map."""


async def create(path: Path, layout: Layout) -> None:
    """Write keys, and then change the layout as an operator would."""
    await write(path, SHOP | LARGE)
    with closing(apsw.Connection(str(path))) as connection:
        connection.pragma("journal_mode", "delete")
        connection.pragma("page_size", layout.page_bytes)
        connection.pragma("auto_vacuum", "incremental" if layout.has_pointer_maps else "none")
        connection.reserve_bytes("main", layout.reserved_bytes)
        connection.execute("VACUUM")
    assert Layout.parse(path.read_bytes()) == layout


async def erase(client: httpx.AsyncClient, prefix: str) -> httpx.Response:
    """Return the last response of an erasure."""
    parameters = {"prefix": prefix}
    while (response := await client.delete("/admin/history", params=parameters)).json().get("cursor"):
        parameters["cursor"] = response.json()["cursor"]
    return response


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
async def test_an_erasure_is_refused_with_a_remedy_that_works(path: Path, layout: Layout) -> None:
    """The refusal comes before anything is erased, and a client does not repeat the request."""
    await create(path, layout)
    async with serve_sqlite(path) as client:
        await client.put("/kv/users/1", content=b"SECRET" * 1000)
        await client.delete("/keys", params={"prefix": "users/"})

        refusal = await erase(client, "users/")
        assert refusal.json()["type"] == "/problems/unsupported"
        assert layout.describe_changes() in refusal.text
        assert "`kvctl sqlite backup copy.db && kvctl sqlite restore copy.db`" in refusal.text
        assert len((await client.get("/deletions")).json()["data"]) == 1

    for command in ("backup", "restore"):
        assert kvctl("sqlite", command, path.with_name("copy.db"), "--path", path).exit_code == 0

    async with serve_sqlite(path) as client:
        assert (await erase(client, "users/")).status_code == 200
        assert b"SECRET" not in path.read_bytes()
        assert (await client.get("/kv/large/39")).content == LARGE["large/39"].value
    assert kvctl("sqlite", "check", "--path", path).exit_code == 0


async def test_an_erasure_notices_auto_vacuum_that_is_only_in_the_wal(path: Path) -> None:
    """After a VACUUM beside a running node, the file still has its old header."""
    async with serve_sqlite(path) as client:
        await client.put("/kv/users/1", content=b"SECRET")
        await client.delete("/keys", params={"prefix": "users/"})
        with closing(apsw.Connection(str(path))) as connection:
            connection.execute("PRAGMA busy_timeout = 5000; PRAGMA auto_vacuum = full; VACUUM").fetchall()

        refusal = (await erase(client, "users/")).json()
        assert "auto_vacuum" in refusal["detail"]
        assert refusal.get("outcome") != "unknown"
        assert len((await client.get("/deletions")).json()["data"]) == 1


@pytest.mark.slow
async def test_the_doctor_warns_of_another_layout(path: Path) -> None:
    """An operator learns of it before an erasure is urgent."""
    await create(path, Layout(has_pointer_maps=True))
    (warning,) = (each for each in (await diagnose(SqliteSettings(path=str(path)))).findings if each.level != "ok")
    assert warning.level == "warning"
    assert "auto_vacuum" in warning.evidence


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_each_step_of_the_scrub_checks_the_layout(path: Path, layout: Layout) -> None:
    """A client may continue an erasure after the node was restarted."""
    await create(path, layout)
    with closing(DatabaseFile(path)) as database:
        before = path.read_bytes()
        with pytest.raises(UnsupportedError, match=layout.describe_changes()):
            database.scrub(2)
        assert path.read_bytes() == before


@pytest.mark.slow
async def test_a_repair_saves_all_keys_of_a_file_whose_pointer_maps_are_damaged(path: Path) -> None:
    """An erasure of 0.6.0 has left such files. With one more lost page, the repair still knows that no key is lost."""
    await create(path, Layout(has_pointer_maps=True))
    with closing(apsw.Connection(str(path))) as connection:
        empty_root = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'kvcore_results'").get
    with path.open("r+b") as file:
        file.seek((empty_root - 1) * PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))
        for number in (2, 822):
            file.seek((number - 1) * PAGE_BYTES + 12)
            file.write(bytes(500))
    assert kvctl("sqlite", "check", "--path", path).exit_code == 1

    result = kvctl("sqlite", "repair", "--path", path)
    assert f"Saved {len(SHOP | LARGE)} keys in {path}, and lost 0" in result.stdout
    assert result.exit_code == 0
    assert Layout.parse(path.read_bytes()) == Layout()


@pytest.mark.parametrize("layout", LAYOUTS[1:])
async def test_a_repair_refuses_pages_that_it_would_misread(path: Path, layout: Layout) -> None:
    """Its remedy loses only the damaged key."""
    await create(path, layout)
    replace_bytes(path, b"value 007", b"VALUE 007")
    before = path.read_bytes()

    assert "`kvctl sqlite backup copy.db`" in kvctl("sqlite", "repair", "--path", path).stderr
    assert path.read_bytes() == before

    copy = path.with_name("copy.db")
    kvctl("sqlite", "backup", copy, "--path", path)
    result = kvctl("sqlite", "restore", copy, "--allow-damaged", "--path", path)
    assert f"Saved {len(SHOP | LARGE) - 1} keys in {path}, and lost 1" in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("offset", [16, 20, 55], ids=["page size", "reserved bytes", "auto_vacuum"])
async def test_a_repair_does_not_believe_a_damaged_header(path: Path, offset: int) -> None:
    """One flipped bit makes the header state another layout."""
    await write(path)
    content = bytearray(path.read_bytes())
    content[offset] ^= 8
    path.write_bytes(content)

    assert f"Saved {len(SHOP)} keys in {path}, and lost 0" in kvctl("sqlite", "repair", "--path", path).stdout
