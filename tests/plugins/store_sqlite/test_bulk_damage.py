"""Operations on many keys: damage costs only what is damaged, and no partial result looks complete."""

import asyncio
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import apsw
import pytest

from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from kvcore.backends.key_range import KeyRange
from kvcore.errors import DamagedStoreError
from kvcore.model import Entry, Mutation
from kvcore.node.commits.history_rows import VERSIONS
from kvcore_store_sqlite import SqliteSettings
from kvcore_store_sqlite.store import open_sqlite
from tests.api.calls import parse_problem
from tests.plugins.store_sqlite.damage import (
    SHOP,
    VERSION,
    rename_in_index,
    replace_bytes,
    serve_sqlite,
    wait_for_health,
    write,
    zero_page,
)
from tests.support.kvctl import kvctl


@pytest.mark.parametrize("name", [b"whop/149", b"chop/149", b"shop/049", b"shop/249", b"shop/148", b"\xf3hop/149"])
async def test_a_listing_is_complete_or_fails(path: Path, name: bytes) -> None:
    """A damaged name in the index can end a query early, or mislead the search for its first key."""
    await write(path)
    rename_in_index(path, b"shop/149", name)
    bounds = ("shop/", "shop/100", "shop/149", "shop/150", "shop/200", "shop0")
    async with open_sqlite(SqliteSettings(path=str(path))) as store:
        for start, end, reverse in product(bounds, bounds, (False, True)):
            with suppress(DamagedStoreError):
                page = await store.scan(KeyRange(start, end, reverse), 1000)
                assert [item.key for item in page.items] == sorted(
                    (key for key in SHOP if start <= key < end), reverse=reverse
                )
        assert store.warnings()
        await store.apply([Mutation("a", Entry(VERSION, b"new"))])
        assert list(await store.get(["a"])) == [Entry(VERSION, b"new")]  # no failed listing has kept its snapshot


async def test_a_damaged_page_fails_no_other_request(path: Path) -> None:
    """It opens no circuit breaker, and the other writes of its commit succeed, unless they are in its transaction."""
    await write(path)
    zero_page(path, b"value 150")
    async with serve_sqlite(path) as client:
        for _ in range(10):
            response = await client.get("/keys?limit=1000")
            assert parse_problem(response) == (500, "unreadable-value")
            assert "kvctl sqlite repair" in response.text
        assert (await client.get("/keys?prefix=shop/00")).is_success

        for operation in ({"op": "put", "value": 1}, {"op": "patch", "increment": 1}):
            operations = [{**operation, "key": key} for key in ("a", "shop/150", "z")]
            results = (await client.post("/batch", json={"operations": operations})).json()["data"]
            assert [result["status"] for result in results] == [200, 500, 200]
            assert (await client.post("/batch", json={"operations": operations, "atomic": True})).status_code == 500
        assert (await client.get("/kv/a")).json() == 2
        await wait_for_health(client, "the database is damaged")


@pytest.mark.parametrize(
    ("damage", "restored", "skipped"),
    [
        ("value = CAST(replace(value, 'value 001', 'value 101') AS BLOB) WHERE key GLOB '*v'", 3, "shop/001"),
        ("value_checksum = 0 WHERE key = (SELECT min(key) FROM kvcore_entries WHERE key GLOB '*k')", 2, "history:"),
        ("value_checksum = 0 WHERE key GLOB '????d*'", 4, ""),
    ],
    ids=["value", "list of keys", "record"],
)
async def test_an_undo_goes_on_after_damage(path: Path, damage: str, restored: int, skipped: str) -> None:
    """The deletion has two pages of two keys. It can still be listed and erased."""
    await write(path, dict(list(SHOP.items())[:4]))
    async with serve_sqlite(path) as client:
        first = (await client.delete("/keys?prefix=shop/&limit=2")).json()
        (await client.delete(f"/keys?prefix=shop/&cursor={first['cursor']}")).raise_for_status()
        with closing(apsw.Connection(str(path))) as connection:
            connection.set_busy_timeout(10_000)
            connection.execute(f"UPDATE kvcore_entries SET {damage}")  # noqa: S608 - a constant

        (deletion,) = (await client.get("/deletions")).json()["data"]
        page = (await client.post("/undo", json={"id": deletion["id"]})).json()
        assert "".join(item["key"][:8] for item in page["data"]["skipped_keys"]) == skipped
        assert page["data"]["refused"] == bool(skipped)
        (await client.post("/undo", json={"id": deletion["id"], "cursor": page["cursor"]})).raise_for_status()
        assert len((await client.get("/keys")).json()["data"]) == restored
        assert (await client.delete("/admin/history?key=shop/000")).is_success


@pytest.mark.slow
@pytest.mark.parametrize("history", ["[]", '["shop/"]'])
def test_an_export_goes_on_and_an_import_cures_the_value(path: Path, history: str) -> None:
    """The incomplete export does not replace the good export, whose import ends the warning."""
    asyncio.run(write(path))
    settings, file = {"store.sqlite.path": str(path), "history.prefixes": history}, path.with_name("keys.jsonl")
    with running_node(settings) as node:
        assert kvctl("export", "--output", file, "--url", node.url).exit_code == 0
    replace_bytes(path, b"value 150", b"value 151")

    with running_node(settings) as node:
        result = kvctl("export", "--output", file, "--url", node.url)
        assert result.exit_code == 1, result.output
        assert "'shop/150'" in result.stderr
        assert len(Path(f"{file}.incomplete").read_bytes().splitlines()) == 299
        assert kvctl("import", file, "--keep-versions", "--url", node.url).exit_code == 0
        assert kvctl("export", "--url", node.url).stdout == file.read_text()
        wait_until(lambda: "degraded" not in kvctl("health", "--url", node.url).output, timeout_s=30, what="health")


async def test_a_repair_keeps_the_intact_values_of_an_undo(path: Path) -> None:
    """They share a row with the damaged value."""
    await write(path)
    async with serve_sqlite(path) as client:
        (await client.delete("/keys?prefix=shop/1")).raise_for_status()
    replace_bytes(path, b"value 150", b"value 151")
    assert "lost key: 'history:p" in kvctl("sqlite", "repair", "--path", path).stdout
    assert kvctl("sqlite", "check", "--path", path).exit_code == 0

    async with serve_sqlite(path) as client:
        (deletion,) = (await client.get("/deletions")).json()["data"]
        counts = (await client.post("/undo", json={"id": deletion["id"]})).json()["data"]
    assert counts["restored"] == 99
    assert [item["key"] for item in counts["skipped_keys"]] == ["shop/150"]


@pytest.mark.parametrize(("value_bytes", "is_page_lost"), [(20, False), (100, False), (20_000, False), (20_000, True)])
async def test_a_repair_keeps_undo_values_of_any_size(path: Path, value_bytes: int, is_page_lost: bool) -> None:
    """The three values are within their row, or are the first external value, or fill many pages."""
    values = {name: f"value of {name}".encode().center(value_bytes) for name in ("s/a", "s/b", "s/c")}
    await write(path, {key: Entry(VERSION, value) for key, value in values.items()})
    async with serve_sqlite(path) as client:
        (await client.delete("/keys?prefix=s/")).raise_for_status()
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("VACUUM")  # leaves one copy of each value, in consecutive pages

    if is_page_lost:
        zero_page(path, b"value of s/b")
    else:
        replace_bytes(path, b"value of s/b", b"walue of s/b")
    kvctl("sqlite", "repair", "--path", path)

    async with serve_sqlite(path) as client:
        (deletion,) = (await client.get("/deletions")).json()["data"]
        (await client.post("/undo", json={"id": deletion["id"]})).raise_for_status()
        assert (await client.get("/kv/s/a")).content == values["s/a"]
        assert (await client.get("/kv/s/b")).status_code == 404
        assert (await client.get("/kv/s/c")).content == values["s/c"]


async def test_a_lost_version_hides_no_older_version(path: Path) -> None:
    """A repair removes the second of three versions."""
    async with serve_sqlite(path, history__prefixes='["a"]') as client:
        for value in (b"1", b"2nd value", b"3rd"):
            (await client.put("/kv/a", content=value)).raise_for_status()
    replace_bytes(path, b"2nd value", b"2nd walue")
    kvctl("sqlite", "repair", "--path", path)

    async with serve_sqlite(path, history__prefixes='["a"]') as client:
        versions = (await client.get("/history?key=a")).json()["data"]
    assert [version["size"] for version in versions] == [3, 1]


async def test_a_damaged_history_stops_no_deletion_of_other_keys(path: Path) -> None:
    """The node cannot measure the history, and uses its estimate."""
    await write(path, SHOP | {f"{VERSIONS}{number:03}": Entry(VERSION, b"old %03d" % number) for number in range(300)})
    zero_page(path, b"old 150")
    async with serve_sqlite(path) as client:
        (await client.delete("/keys?prefix=shop/1")).raise_for_status()
        assert len((await client.get("/deletions")).json()["data"]) == 1


@pytest.mark.parametrize(("is_erased", "refused"), [(False, 1), (True, 0)])
async def test_an_undo_reports_a_page_that_is_gone(path: Path, is_erased: bool, refused: int) -> None:
    """A repair can lose both rows of a page. A page that was erased on request is no loss."""
    await write(path)
    async with serve_sqlite(path) as client:
        first = (await client.delete("/keys?prefix=shop/00&limit=1")).json()
        if is_erased:
            (await client.delete("/admin/history?key=shop/000")).raise_for_status()
        else:
            with closing(apsw.Connection(str(path))) as connection:
                connection.set_busy_timeout(10_000)
                connection.execute("DELETE FROM kvcore_entries WHERE key GLOB '*[kv]'")
        (await client.delete(f"/keys?prefix=shop/00&cursor={first['cursor']}")).raise_for_status()

        (deletion,) = (await client.get("/deletions")).json()["data"]
        counts = (await client.post("/undo", json={"id": deletion["id"]})).json()["data"]
    assert counts["restored"] == 9
    assert counts["skipped"] == refused
    assert counts["refused"] == refused
