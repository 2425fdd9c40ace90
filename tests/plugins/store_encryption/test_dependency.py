"""A process that lacks the encryption keys of its store does not serve it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import AsyncMock

import apsw
import httpx
import pytest

from kvcore.asgi import create_app
from kvcore.errors import SettingsError
from kvcore.node.dependencies import DependencyGuard
from kvcore.system.reloading import reload_all
from kvcore_store_encryption.settings import parse_keys
from tests.support.encrypted_nodes import new_key

OLD, NEW = new_key(), new_key()
(OLD_ID,), (NEW_ID,) = parse_keys(OLD), parse_keys(NEW)


@asynccontextmanager
async def serve(folder: Path, keys: str = "") -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client of a node on SQLite. Without keys, the plugin is off."""
    (folder / "keys").write_text(keys)
    plugins = {"store_encryption": {"keys_file": str(folder / "keys")}} if keys else {}
    app = create_app({"store": {"sqlite": {"path": str(folder / "kvcore.db")}}, "plugins": plugins})
    async with (
        app.lifespan(),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as http,
    ):
        yield http


async def start(folder: Path, keys: str = "") -> str:
    """Start a node, and stop it. Return why it has refused to start, or an empty string."""
    try:
        async with serve(folder, keys):
            return ""
    except SettingsError as error:
        return str(error)


async def rewrite(http: httpx.AsyncClient, key_id: str) -> int:
    """Rewrite a small store, and return the number of its values."""
    page = (await http.post("/admin/encryption/rewrite", json={"key_id": key_id})).raise_for_status().json()
    assert not page["failures"]
    return int(page["checked"])


@pytest.mark.parametrize("has_record", [True, False])
async def test_missing_and_wrong_keys_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_record: bool
) -> None:
    """An earlier release has written no record, so the values count too. A refused start changes nothing."""
    with monkeypatch.context() as patch:
        if not has_record:
            patch.setattr(DependencyGuard, "start_recording", AsyncMock())
        async with serve(tmp_path, OLD) as http:
            if not has_record:
                await http.put("/kv/a", content=b"secret")

    refusal = await start(tmp_path)
    assert "plugins.store_encryption.keys_file" in refusal
    assert "`plaintext`" in refusal
    assert f"with the key {OLD_ID}, but this process has {NEW_ID}" in await start(tmp_path, NEW)
    assert await start(tmp_path, OLD) == ""


async def test_one_encrypted_value_among_many_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In an earlier release, encryption was turned on without a rewrite."""
    monkeypatch.setattr(DependencyGuard, "start_recording", AsyncMock())
    monkeypatch.setattr("kvcore_store_encryption.dependency._PAGE_KEYS", 2)
    monkeypatch.setattr("kvcore_store_encryption.dependency._SEARCH_S", 1000)
    async with serve(tmp_path) as http:
        for key in "abcdevwxyz":
            await http.put(f"/kv/{key}", content=b"plain")
    async with serve(tmp_path, f"{OLD} plaintext") as http:
        await http.put("/kv/m", content=b"secret")
    assert "no encryption keys" in await start(tmp_path)


async def test_encryption_is_turned_on_and_off_without_a_restart(tmp_path: Path) -> None:
    """The steps of the README. The rewrite does not count the record among the values."""
    async with serve(tmp_path) as http:
        await http.put("/kv/a", content=b"secret")

    for before, after, key_id in (
        (f"plaintext {OLD}", f"{OLD} plaintext", OLD_ID),
        (f"{OLD} {NEW}", f"{NEW} {OLD}", NEW_ID),
        (f"{NEW} plaintext", f"plaintext {NEW}", "plaintext"),
    ):
        async with serve(tmp_path, before) as http:
            (tmp_path / "keys").write_text(after)
            reload_all()
            assert await rewrite(http, key_id) == 1
        assert (await start(tmp_path) == "") is (key_id == "plaintext")

    async with serve(tmp_path) as http:
        assert (await http.get("/kv/a")).content == b"secret"


async def test_the_plugin_is_needed_until_the_values_are_rewritten(tmp_path: Path) -> None:
    """`plaintext` on the first line is only the first step back."""
    async with serve(tmp_path, OLD) as http:
        await http.put("/kv/a", content=b"secret")
    assert await start(tmp_path, f"plaintext {OLD}") == ""
    assert "kvctl encryption rewrite" in await start(tmp_path)


async def test_a_store_goes_on_after_its_key_was_lost(tmp_path: Path) -> None:
    """Only the id of the key says so, and no order of the lines. The line must stay until a rewrite."""
    async with serve(tmp_path, OLD) as http:
        await http.put("/kv/a", content=b"secret")
    for outdated in (f"{NEW} plaintext", f"plaintext {NEW}", f"{NEW} lost:00000000"):
        assert f"add `lost:{OLD_ID}`" in await start(tmp_path, outdated)
    assert await start(tmp_path, f"{NEW} lost:{OLD_ID}") == ""
    assert f"add `lost:{OLD_ID}`" in await start(tmp_path, NEW)

    async with serve(tmp_path, f"{NEW} lost:{OLD_ID}") as http:
        assert OLD_ID in (await http.get("/kv/a")).text
        await http.delete("/kv/a")
        await rewrite(http, NEW_ID)
    assert await start(tmp_path, NEW) == ""


@pytest.mark.parametrize("first", [NEW, "plaintext"], ids=["a key", "plaintext"])
@pytest.mark.parametrize("change", ["restart", "reload"])
async def test_an_outdated_list_is_refused_whatever_the_sample_shows(tmp_path, monkeypatch, first, change):
    """The one value that needs the new first line is in the middle, and the newest values have the old key again."""
    monkeypatch.setattr("kvcore_store_encryption.dependency._PAGE_KEYS", 4)
    async with serve(tmp_path, f"{OLD} {first}" if change == "reload" else OLD) as http:
        for key in "abcdevwxyz":
            await http.put(f"/kv/{key}", content=b"old")
        if change == "reload":
            (tmp_path / "keys").write_text(f"{first} {OLD}")
            reload_all()
            await http.put("/kv/m", content=b"new")
    if change == "restart":
        async with serve(tmp_path, f"{first} {OLD}") as http:
            await http.put("/kv/m", content=b"new")
    assert await start(tmp_path, f"{OLD} {first}") == ""

    assert (NEW_ID if first == NEW else "add the line `plaintext`") in await start(tmp_path, OLD)
    async with serve(tmp_path, f"{OLD} {first}") as http:
        await rewrite(http, OLD_ID)
    assert await start(tmp_path, OLD) == ""


async def test_a_running_process_keeps_its_first_key_if_the_file_loses_it(tmp_path):
    """Somebody has copied an outdated file over it."""
    async with serve(tmp_path, f"{NEW} {OLD}") as http:
        await http.put("/kv/a", content=b"secret")
        (tmp_path / "keys").write_text(OLD)
        reload_all()
        assert (await http.get("/kv/a", headers={"Cache-Control": "no-cache"})).content == b"secret"


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_the_list_may_have_comments(line_end):
    lines = ["# since January, for the audit", f"{NEW} # lost: none, plaintext: no", "", f"  #{OLD}"]
    assert list(parse_keys(line_end.join(lines))) == [NEW_ID]


async def test_plain_values_need_the_plaintext_line(tmp_path: Path) -> None:
    """The refused start leaves no record, and the line must stay until the rewrite."""
    async with serve(tmp_path) as http:
        await http.put("/kv/a", content=b"plain")
    assert "add the line `plaintext`" in await start(tmp_path, NEW)
    assert await start(tmp_path) == ""

    async with serve(tmp_path, f"{NEW} plaintext") as http:
        await http.put("/kv/b", content=b"secret")
    assert "add the line `plaintext`" in await start(tmp_path, NEW)

    async with serve(tmp_path, f"{NEW} plaintext") as http:
        await rewrite(http, NEW_ID)
    assert await start(tmp_path, NEW) == ""


async def test_a_store_without_values_needs_no_plaintext_line(tmp_path: Path) -> None:
    """What it remembers is no value."""
    assert await start(tmp_path) == ""
    assert await start(tmp_path, NEW) == ""


async def test_a_damaged_value_is_not_taken_for_a_plain_one(tmp_path: Path) -> None:
    """A listing shows it without its label."""
    async with serve(tmp_path, NEW) as http:
        await http.put("/kv/a", content=b"secret")
    with closing(apsw.Connection(str(tmp_path / "kvcore.db"))) as connection:
        connection.execute("UPDATE kvcore_entries SET media_type = 'text/plain'")
    assert await start(tmp_path, NEW) == ""


async def test_plaintext_alone_needs_a_rewritten_store(tmp_path: Path) -> None:
    """Both refusals say that the keys must stay."""
    async with serve(tmp_path, OLD) as http:
        await http.put("/kv/a", content=b"secret")
    assert "keep the keys below it" in await start(tmp_path)
    assert "Keep the keys below it" in await start(tmp_path, "plaintext")

    async with serve(tmp_path, f"plaintext {OLD}") as http:
        await rewrite(http, "plaintext")
    assert await start(tmp_path, "plaintext") == ""


def test_a_mistake_in_the_keys_is_named_by_its_line():
    with pytest.raises(ValueError, match="word 2 in line 4 of the keys"):
        parse_keys(f"# keys\n\n{NEW}\n{OLD},old\n")
