"""A lost encryption key costs only its values. A key that is merely missing on one node costs nothing."""

import json
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import httpx
import pytest

from kvcore.backends.wrapper import is_damaged
from kvcore.model import Entry, version_at
from kvcore.node.dependencies import DependencyGuard
from kvcore.system.secret import Secret
from kvcore_store_encryption.settings import EncryptionSettings, parse_keys
from kvcore_store_encryption.store import EncryptedStore
from tests.plugins.store_sqlite.damage import serve_sqlite
from tests.plugins.store_sqlite.test_layouts import erase
from tests.support.encrypted_nodes import new_key
from tests.support.fakes import FakeStore
from tests.support.tokens import hash_token

LOST, NEW = new_key(), new_key()
(NEW_ID,) = parse_keys(NEW)
(LOST_ID,) = parse_keys(LOST)
GIVEN_UP = f"{NEW} lost:{LOST_ID}"
LONG = "h/" + "x" * 200
KEYS = ["plain", "h/put", "h/delete", "h/batch", "h/undo/a", "h/final/a", "undo/a", "earlier/a"]


def serve(folder: Path, keys: str) -> Any:
    """Run a node whose keys under `h/` have a history."""
    return serve_sqlite(folder / "kvcore.db", plugins__store_encryption__keys=keys, history__prefixes='["h/"]')


@pytest.fixture
def running_already(monkeypatch):
    """Let a node with an outdated list start. It stands for one that was running when the others got a new key."""
    monkeypatch.setattr(DependencyGuard, "find_refusals", AsyncMock(return_value=[]))


async def fill(client: httpx.AsyncClient) -> None:
    """Write keys with versions, a saved result, and a deletion that can be undone."""
    for key in KEYS * 2:
        await client.put(f"/kv/{key}", json="old")
    await client.patch("/kv", json={"data": {"key": "plain", "ttl": None}}, headers={"Idempotency-Key": "once"})
    await delete_prefix(client, "earlier/")


async def delete_prefix(client: httpx.AsyncClient, prefix: str, **options: str) -> str:
    """Return the id of the deletion."""
    response = await client.delete("/keys", params={"prefix": prefix, **options})
    return response.raise_for_status().json()["data"]["deletion_id"]


async def test_the_steps_of_the_guide_end_with_a_store_that_needs_only_the_new_key(tmp_path: Path) -> None:
    """Unreadable keys can be replaced and deleted in every way, and an erasure removes their history."""
    async with serve(tmp_path, LOST) as client:
        await fill(client)

    async with serve(tmp_path, GIVEN_UP) as client:
        assert (await client.get("/kv/h/put")).json()["type"] == "/problems/unreadable-value"
        for key in ("plain", "h/put", "h/undo/readable"):
            assert (await client.put(f"/kv/{key}", json="new")).status_code == 200
        assert len((await client.get("/history", params={"key": "h/put"})).json()["data"]) == 1
        assert (await client.delete("/kv/h/delete")).status_code == 200
        batch = {"atomic": True, "operations": [{"op": "put", "key": "h/batch", "value": "new"}]}
        assert (await client.post("/batch", json=batch)).status_code == 200

        await delete_prefix(client, "h/final/", undo="false")
        await delete_prefix(client, "undo/")
        undone = (await client.post("/undo", json={"id": await delete_prefix(client, "h/undo/")})).json()["data"]
        assert undone["restored"] == 1
        assert [item["key"] for item in undone["skipped_keys"]] == ["h/undo/a"]
        assert (await client.get("/deletions")).status_code == 200
        assert (await erase(client, "earlier/")).status_code == 200

        assert (await erase(client, "")).status_code == 200
        assert (await client.post("/admin/encryption/rewrite", json={"key_id": NEW_ID})).json()["failures"] == {}

    async with serve(tmp_path, NEW) as client:
        listed = (await client.get("/keys")).json()["data"]
        assert [item["key"] for item in listed] == ["h/batch", "h/put", "h/undo/readable", "plain"]
        for key in KEYS:
            assert (await client.put(f"/kv/{key}", json="newer")).status_code == 200


@pytest.mark.slow
async def test_an_import_replaces_a_lost_value_of_the_same_version(tmp_path: Path) -> None:
    """That holds with and without a history."""
    async with serve(tmp_path, LOST) as client:
        versions = {key: (await client.put(f"/kv/{key}", json="old")).json()["data"]["version"] for key in KEYS[:2]}

    async with serve(tmp_path, GIVEN_UP) as client:
        entries = [{"key": key, "value": "old", "version": version} for key, version in versions.items()]
        (await client.post("/admin/restore", json={"entries": entries})).raise_for_status()
        assert [(await client.get(f"/kv/{key}")).json() for key in versions] == ["old", "old"]


@pytest.mark.parametrize(
    ("keys", "is_lost"),
    [
        (f"{NEW} plaintext", False),
        (f"plaintext {NEW}", False),
        (f"{NEW} plaintext lost:00000000", False),
        (f"{GIVEN_UP} {LOST}", False),
        (GIVEN_UP, True),
        (f"plaintext LOST:{LOST_ID.upper()}", True),
    ],
    ids=["being encrypted", "being decrypted", "another key is lost", "found again", "lost", "capitals"],
)
def test_only_its_id_gives_up_a_key(keys, is_lost):
    def wrap(keys):
        return EncryptedStore(FakeStore(), EncryptionSettings(keys=Secret(keys)))

    stored = wrap(LOST).encode_entry("a", Entry(version_at(1), b"1"))
    assert is_damaged(wrap(keys).decode_entry("a", stored)) is is_lost


@pytest.mark.parametrize("text", ["lost:0a1b2c3d", f"lost:0a1b2c3d {NEW}", f"{NEW} lost: 0a1b2c3d", f"{NEW} lost:0a1b"])
def test_a_wrong_line_for_a_lost_key_names_the_right_form(text):
    with pytest.raises(ValueError, match="after a key, and have the form `lost:0a1b2c3d`"):
        parse_keys(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "outdated", [NEW, f"{NEW} plaintext", f"plaintext {NEW}"], ids=["one key", "encryption on", "encryption off"]
)
@pytest.mark.usefixtures("running_already")
async def test_a_node_that_merely_lacks_a_key_discards_no_history(tmp_path: Path, outdated: str) -> None:
    """Its undo does not pass over a later deletion that it cannot read, either."""
    async with serve(tmp_path, NEW) as client:
        await client.put("/kv/earlier/a", json="first")
        first = await delete_prefix(client, "earl")
    async with serve(tmp_path, f"{LOST} {NEW}") as client:
        await client.put("/kv/h/put", json="old")
        await delete_prefix(client, "earlier/")
        for key in (f"{LONG}erased", f"{LONG}kept") * 2:
            await client.put(f"/kv/{key}", json="old")

    async with serve(tmp_path, outdated) as client:
        responses = [
            await client.put("/kv/h/put", json="new"),
            await client.delete("/keys", params={"prefix": "h/"}),
            await client.post("/undo", json={"id": first}),
            await erase(client, f"{LONG}erased"),
        ]
        assert [response.json().get("type") for response in responses] == ["/problems/unreadable-value"] * 4

    async with serve(tmp_path, f"{outdated} {LOST}") as client:
        assert (await client.get("/kv/h/put")).json() == "old"
        assert len((await client.get("/history", params={"key": f"{LONG}kept"})).json()["data"]) == 2


@pytest.mark.usefixtures("running_already")
async def test_a_node_that_merely_lacks_a_key_discards_no_value_and_no_result(tmp_path):
    """The key `h/a` is older than its history, so only its value needs the key."""
    increment = {"json": {"data": {"key": "n", "increment": 1}}, "headers": {"Idempotency-Key": "once"}}
    async with serve_sqlite(tmp_path / "kvcore.db", plugins__store_encryption__keys=LOST) as client:
        first = (await client.patch("/kv", **increment)).json()
        version = (await client.put("/kv/plain", json="old")).json()["data"]["version"]
        await client.put("/kv/h/a", json="old")

    async with serve(tmp_path, NEW) as client:
        newer = (await client.put("/kv/other", json=1)).json()["data"]["version"]
        await client.post("/admin/restore", json={"entries": [{"key": "plain", "value": "other", "version": version}]})
        await client.post("/admin/restore", json={"entries": [{"key": "h/a", "value": "other", "version": newer}]})
        responses = [await erase(client, "other/"), await client.put("/kv/h/a", json="new")]
        assert [response.json().get("type") for response in responses] == ["/problems/unreadable-value"] * 2
        assert LOST_ID in responses[0].text

    async with serve(tmp_path, f"{NEW} {LOST}") as client:
        assert (await client.patch("/kv", **increment)).json() == first
        assert [(await client.get(f"/kv/{key}")).json() for key in ("plain", "h/a")] == ["old", "old"]


@pytest.mark.usefixtures("running_already")
@pytest.mark.parametrize(("keys", "status"), [(NEW, 500), (GIVEN_UP, 200)], ids=["missing", "lost"])
async def test_only_a_lost_key_lets_the_stored_tokens_be_reset(tmp_path, keys, status):
    tokens = json.dumps([{"name": "root", "sha256": hash_token("root").hex(), "scopes": ["admin", "read"]}])

    @asynccontextmanager
    async def serve_admin(keys):
        path = tmp_path / "kvcore.db"
        async with serve_sqlite(path, plugins__store_encryption__keys=keys, auth__tokens=tokens) as client:
            client.headers["Authorization"] = "Bearer root"
            yield client

    async with serve_admin(LOST) as client:
        (await client.post("/admin/tokens", json={"name": "shop", "scopes": ["read"]})).raise_for_status()
    async with serve_admin(keys) as client:
        assert (await client.post("/admin/tokens/reset", json={})).status_code == status
    async with serve_admin(f"{NEW} {LOST}") as client:
        assert ("shop" in (await client.get("/admin/tokens")).text) is (status == 500)


@pytest.mark.slow
async def test_the_remedy_for_a_lost_history_is_an_erasure(tmp_path: Path) -> None:
    """An operator can neither replace nor delete a row of the history."""
    async with serve(tmp_path, LOST) as client:
        await fill(client)

    async with serve(tmp_path, GIVEN_UP) as client:
        assert "kvctl erase-history" in (await client.get("/history", params={"key": "h/put"})).json()["detail"]
        failures = (await client.post("/admin/encryption/rewrite", json={"key_id": NEW_ID})).json()["failures"]
        assert "replace or delete" in failures["plain"]
        assert {"kvctl erase-history" in reason for key, reason in failures.items() if key not in KEYS} == {True}
