"""The versions of keys, and undoing deletions by prefix."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import httpx
import pytest
from msgspec.structs import replace

from kvcore.backends.key_range import KeyRange
from kvcore.backends.operations import PRESENT, Patch, Requester, Write
from kvcore.backends.store import ScanPage
from kvcore.errors import DiskFullError, OverloadedError, RequestError, SettingsError, UnavailableError
from kvcore.model import RESERVED_PREFIX, Entry, Limits, Mutation, version_at
from kvcore.node.commits.builder import row_bytes
from kvcore.node.commits.history_rows import DELETIONS
from kvcore.node.instance import Node
from kvcore.node.requester import CURRENT_REQUESTER
from kvcore_store_memory.store import MemoryStore
from tests.support.fakes import loop_ms
from tests.support.tokens import hash_token
from tests.unit.http.nodes import serve_node

GRANTS: dict[str, dict[str, Any]] = {
    "ada": {"scopes": ["read", "write", "admin"]},
    "bob": {"scopes": ["read", "write"], "prefixes": ["h/b", "shop/"]},
    "reader": {"scopes": ["read"]},
    "writer": {"scopes": ["write"]},
}
TOKENS = json.dumps([{"name": name, "sha256": hash_token(name).hex(), **grant} for name, grant in GRANTS.items()])
DAY_S = 86_400


class Api:
    """A node whose keys under `h/` have a history, and requests to it."""

    def __init__(self, node: Node, client: httpx.AsyncClient) -> None:
        self.node, self.service, self.client = node, node.service, client
        self.store: MemoryStore = node.tiers["store"].backend

    async def send(self, method: str, path: str, by: str = "ada", **arguments: Any) -> httpx.Response:
        headers = {"Authorization": f"Bearer {by}"} | arguments.pop("headers", {})
        if method == "POST":
            return await self.client.post(path, headers=headers, json=arguments)
        return await self.client.request(method, path, headers=headers, params=arguments)

    async def pages(self, method: str, path: str, **arguments: Any) -> list[Any]:
        pages, cursor = [], dict[str, str]()
        while True:
            page = (await self.send(method, path, **arguments, **cursor)).raise_for_status().json()
            pages.append(page["data"])
            if page["cursor"] is None:
                return pages
            cursor = {"cursor": page["cursor"]}

    async def put(self, *keys: str, value: bytes = b"1", caller: str = "ada", **fields: Any) -> Any:
        results = await self.service.write([Write(key, value, **fields) for key in keys], ack="stored", caller=caller)
        assert not any(isinstance(result, Exception) for result in results), results
        return results[0]

    async def values(self, prefix: str = "") -> dict[str, bytes | None]:
        keys = [item.key for item in (await self.service.scan(prefix, limit=10_000)).items]
        results: Any = await self.service.read(keys)
        return {key: result.entry and result.entry.value for key, result in zip(keys, results, strict=True)}

    async def history(self, key: str) -> list[tuple[bytes | None, str | None]]:
        """Return the values and authors of a key, newest first."""
        versions = self.service.versions
        return [((await versions.read(key, item.version)).value, item.author) for item in await versions.list(key)]

    async def delete(self, prefix: str, **arguments: Any) -> Any:
        return (await self.pages("DELETE", "/keys", prefix=prefix, **arguments))[-1]["deletion_id"]

    async def undo(self, deletion_id: str, **arguments: Any) -> tuple[int, int, dict[str, str]]:
        """Return how many keys were restored now and before, and why others were skipped."""
        pages = await self.pages("POST", "/undo", id=deletion_id, **arguments)
        skipped = {item["key"]: item["reason"] for page in pages for item in page["skipped_keys"]}
        return sum(page["restored"] for page in pages), sum(page["already_restored"] for page in pages), skipped

    async def deletions(self, **arguments: Any) -> list[Any]:
        return [item for page in await self.pages("GET", "/deletions", **arguments) for item in page]

    async def rows(self) -> dict[str, bytes]:
        names = [item.key for item in (await self.store.scan(KeyRange(RESERVED_PREFIX), 10_000)).items]
        return {name: self.store._entries[name].value or b"" for name in names}

    async def size_bytes(self) -> int:
        return sum(row_bytes(name, len(value)) for name, value in (await self.rows()).items())

    def skip(self, seconds: float) -> None:
        """Move the clocks of the node and the store forward."""
        now_ms = self.node.clock.now_ms
        self.node.clock.now_ms = self.store._now_ms = lambda: now_ms() + int(1000 * seconds)

    async def purge(self) -> None:
        """Purge all that a store may forget."""
        await self.store.purge(version_at(self.node.clock.now_ms() + 1), 100_000)

    def fill_disk(self) -> None:
        """Let the store take only deletes."""
        commit = self.store._commit

        def commit_deletes(decided: Any) -> None:
            if any(write.entry.value is not None for write in decided.writes):
                raise DiskFullError("the disk is full")
            commit(decided)

        self.store._commit = commit_deletes  # type: ignore[method-assign,assignment]  # a fault


@asynccontextmanager
async def open_api(**settings: str) -> AsyncIterator[Api]:
    """Yield a node on the memory profile, in virtual time."""
    async with serve_node(auth__tokens=TOKENS, **{"history__prefixes": '["h/"]'} | settings) as (node, client):  # type: ignore[arg-type]  # no setting is named "tuning"
        api = Api(node, client)
        node.clock.now_ms = api.store._now_ms = loop_ms
        yield api


@pytest.fixture
async def api() -> AsyncIterator[Api]:
    """A node with the default limits."""
    async with open_api() as opened:
        yield opened


def problem(response: httpx.Response) -> tuple[int, str]:
    """Return the status and the type of a problem."""
    return response.status_code, response.json()["type"].removeprefix("/problems/")


async def after_a_delay(call: Callable[..., Awaitable[None]], *arguments: Any) -> None:
    """Make a call as a store with a server would: other requests run meanwhile."""
    await asyncio.sleep(0.01)  # in virtual time
    await call(*arguments)


class TestVersions:
    """Keys under `history.prefixes`."""

    async def test_every_way_to_write_is_recorded_with_its_author(self, api: Api) -> None:
        """Writes, patches, transactions, imports and deletions count. A request that fails does not."""
        service, key = api.service, "h/k"
        await service.restore({key: Entry(version_at(loop_ms() - 5), b"1")}, caller="import")
        (result,) = await service.write([Write(key, b"2")], ack="accepted", caller="put")
        assert getattr(result, "stored", False)
        await service.patch([Patch(key, 1)], caller="patch")
        await service.transact([Write(key, b"0"), Write(key, b"4")], caller="transaction")
        await service.write([Write(key)], caller="delete")
        await service.write([Write(key, b"0", condition=PRESENT)], caller="failed")
        await api.put(key, value=b"5")
        deletion = await service.delete_prefix("h/", limit=10, caller="prefix")
        await service.undo(deletion.deletion_id or "", caller="undo")
        await service.delete_prefix("", limit=10, caller="for good", undo=False)
        assert (await api.history(key))[::-1] == [
            *[(b"1", "import"), (b"2", "put"), (b"3", "patch"), (b"4", "transaction"), (None, "delete")],
            *[(b"5", "ada"), (None, "prefix"), (b"5", "undo"), (None, "for good")],
        ]

    async def test_writes_that_share_a_commit_each_get_a_version(self, api: Api) -> None:
        """A retry with an idempotency key gets none."""
        patches = [Patch("h/k", 1, idempotency_key=b"%d" % (number % 7)) for number in range(9)]
        await api.service.patch(patches, caller="ada")
        await api.service.patch(patches, caller="ada")
        assert [value for value, _ in await api.history("h/k")] == [b"%d" % number for number in range(7, 0, -1)]

    async def test_a_key_keeps_its_last_versions_in_the_same_rows(self, api: Api) -> None:
        """So overwriting it leaves no tombstones."""
        for start in range(0, 75, 15):
            await api.service.write([Write("h/k", b"%d" % number) for number in range(start, start + 15)])
            await api.put("h/k", value=b"last")
        assert [value for value, _ in await api.history("h/k")] == [b"last", *(b"%d" % n for n in range(74, 65, -1))]
        assert len(api.store._entries) == 1 + 1 + 10

    async def test_a_value_from_a_node_without_the_prefix_is_kept_when_it_is_replaced(self, api: Api) -> None:
        """It has no author. The same holds for a value from before the prefix was set, or from the queue."""
        await api.put("h/k", value=b"1")
        await api.store.apply([Mutation("h/k", Entry(api.node.clock.stamp(), b"2"))])
        assert await api.history("h/k") == [(b"2", None), (b"1", "ada")]
        await api.put("h/k", value=b"3")
        assert await api.history("h/k") == [(b"3", "ada"), (b"2", None), (b"1", "ada")]

    async def test_reads_and_reverts_a_version(self, api: Api) -> None:
        """The revert is a new write, with the media type and the TTL of that version."""
        first = await api.put("h/b", value=b"text", media_type="text/plain", ttl_s=60)
        deleted: Any = (await api.service.write([Write("h/b")]))[0]
        api.skip(100)
        old = await api.send("GET", "/history/value", "bob", key="h/b", version=first.version)
        assert old.content == b"text"
        assert old.headers["content-type"] == "text/plain"
        gone = await api.send("GET", "/history/value", key="h/b", version=deleted.version)
        assert problem(gone) == (404, "key-not-found")
        stale = await api.send("POST", "/history/revert", key="h/b", version=first.version, headers={"If-Match": "*"})
        assert stale.status_code == 412
        reverted = await api.send("POST", "/history/revert", "bob", key="h/b", version=first.version)
        listed = (await api.send("GET", "/history", key="h/b")).json()
        newest = listed["data"][0]
        assert listed["enabled"]
        assert newest["version"] == reverted.json()["data"]["version"] > deleted.version
        assert newest["author"] == "bob"
        assert newest["size"] == 4
        assert newest["media_type"] == "text/plain"
        assert api.store._entries["h/b"].expires_at_ms == api.node.clock.now_ms() + 60_000
        await api.send("POST", "/history/revert", key="h/b", version=deleted.version)
        assert await api.values() == {}
        unknown = await api.send("POST", "/history/revert", key="h/other", version=first.version)
        assert problem(unknown) == (404, "not-in-history")

    @pytest.mark.parametrize("condition", [{"If-None-Match": "*"}, {}])
    async def test_a_retry_of_a_revert_gets_the_first_response(self, condition: dict[str, str]) -> None:
        """Also if the revert has pushed its version out. A 404 is saved too, so a late first attempt does nothing."""
        async with open_api(history__versions="2") as api:
            oldest = await api.put("h/k", value=b"old")
            await api.service.write([Write("h/k")], caller="ada")
            revert = partial(api.send, "POST", "/history/revert", key="h/k", version=oldest.version)
            first, retry = [await revert(headers=condition | {"Idempotency-Key": "x"}) for _ in range(2)]
            assert (retry.status_code, retry.text) == (201 if condition else 200, first.text)
            assert await api.history("h/k") == [(b"old", "ada"), (None, "ada")]
            other = await revert(version=first.json()["data"]["version"], headers=condition | {"Idempotency-Key": "x"})
            assert problem(other)[1] == "idempotency-key-reused"
            assert problem(await revert(headers={"Idempotency-Key": "y"})) == (404, "not-in-history")
            with patch.object(api.service.versions, "read", return_value=Entry(oldest.version, b"late")):
                assert problem(await revert(headers={"Idempotency-Key": "y"})) == (404, "not-in-history")
            assert await api.values() == {"h/k": b"old"}

    async def test_an_empty_value_is_not_a_delete(self, api: Api) -> None:
        """It can be read and reverted to."""
        empty = await api.put("h/k", value=b"", media_type="text/plain")
        await api.put("h/k")
        assert (await api.send("GET", "/history/value", key="h/k", version=empty.version)).status_code == 200

        await api.send("POST", "/history/revert", key="h/k", version=empty.version)
        assert [item["deleted"] for item in (await api.send("GET", "/history", key="h/k")).json()["data"]] == [
            False
        ] * 3
        assert await api.values() == {"h/k": b""}

    async def test_other_keys_have_only_their_value(self, api: Api) -> None:
        """They get no rows."""
        await api.put("k", value=b"1")
        await api.put("k", value=b"2")
        assert await api.history("k") == [(b"2", None)]
        assert await api.rows() == {}
        assert (await api.send("GET", "/history", key="missing")).json() == {"data": [], "enabled": False}

    async def test_the_largest_keys_and_values_of_a_store_fit(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Also in a deletion, and in a transaction that replaces more than it may read."""
        monkeypatch.setattr(MemoryStore, "limits", Limits(max_key_bytes=200, max_value_bytes=65_536))
        async with open_api(limits__max_value_bytes="65536", limits__page_bytes="65536") as api:
            keys, value = ["h/" + "é" * 98 + f"{number:02}" for number in range(12)], b"1" * 65_536
            await api.put(*keys, value=value)
            await api.service.transact([Write(key, value) for key in keys], caller="ada")
            assert await api.undo(await api.delete("h/")) == (12, 0, {})
            assert await api.history(keys[0]) == [(value, "ada"), (None, "ada"), (value, "ada"), (value, "ada")]
            assert await api.pages("DELETE", "/admin/history", prefix=keys[0][:-1]) == [{"erased": 10 * 4}]
            assert [len(await api.history(key)) for key in keys] == [1] * 10 + [4] * 2

    async def test_a_store_that_cannot_hold_a_history_still_deletes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """But a node does not start with prefixes that it would ignore."""
        monkeypatch.setattr(MemoryStore, "limits", Limits(max_key_bytes=100, max_value_bytes=65_536))
        with pytest.raises(SettingsError, match=r"history\.prefixes"):
            await open_api().__aenter__()
        async with open_api(history__prefixes="[]") as api:
            await api.put("k")
            assert await api.delete("") is None
            assert await api.values() == {}


class TestUndo:
    """Deletions by prefix."""

    async def test_restores_values_media_types_and_expiry_times(self, api: Api) -> None:
        """A dry run changes nothing, and a second undo finds nothing to do. Watchers see versions that rise."""
        await api.put("shop/a", "shop/b", "shopping", "other", value=b"")
        await api.put("shop/text", value=b"text", media_type="text/plain", ttl_s=100)
        await api.put("shop/short", ttl_s=5)
        before, old = await api.values(), api.store._entries["shop/text"]
        deletion_id = await api.delete("shop", limit=2)
        deleted = api.store._entries["shop/text"]
        (listed,) = await api.deletions()
        assert listed.items() >= {"id": deletion_id, "prefix": "shop", "author": "ada", "keys": 5}.items()
        assert listed["complete"]
        api.skip(10)
        assert await api.undo(deletion_id, dry_run=True) == (4, 0, {"shop/short": "expired"})
        assert await api.values() == {"other": b""}
        assert await api.undo(deletion_id) == (4, 0, {"shop/short": "expired"})
        assert await api.undo(deletion_id) == (0, 4, {"shop/short": "expired"})
        assert await api.values() | {"shop/short": b"1"} == before
        new = api.store._entries["shop/text"]
        assert new == Entry(new.version, b"text", "text/plain", old.expires_at_ms)
        assert old.version < deleted.version < new.version
        assert (await api.send("GET", f"/deletions/{deletion_id}")).json()["data"]["restored"] == 4

    async def test_skips_keys_that_were_written_since_also_after_a_purge(self, api: Api) -> None:
        """A key that was written and deleted again has no row then, and the others still have their tombstones."""
        await api.put("a", "b", "c")
        deletion_id = await api.delete("")
        await api.put("a", "b", value=b"2")
        await api.service.write([Write("b")], ack="stored")
        api.skip(DAY_S / 2)
        await api.purge()
        assert "b" not in api.store._entries
        assert await api.undo(deletion_id) == (1, 0, {"a": "changed", "b": "changed"})
        assert await api.values() == {"a": b"2", "c": b"1"}

    @pytest.mark.parametrize("dry_run", [False, True])
    async def test_sees_writes_that_are_still_queued(self, api: Api, dry_run: bool) -> None:
        """A deletion keeps such a value. An undo skips a key that has one, and so does its dry run."""
        with patch.object(api.node.tiers["queue"].backend, "publish"):  # no worker gets the writes
            await api.service.write([Write("a", b"1"), Write("b", b"1")], ack="accepted")
            deletion_id = await api.delete("")
            await api.service.write([Write("a", b"2")], ack="accepted")
            assert api.store._entries["a"].value is None
            assert await api.undo(deletion_id, dry_run=dry_run) == (1, 0, {"a": "changed"})

    async def test_a_retry_of_the_first_page_continues_its_deletion(self, api: Api) -> None:
        """So one undo restores the keys of the lost response too."""
        await api.put("a", "b", "c")
        lost = await api.send("DELETE", "/keys", prefix="", limit=1, headers={"Idempotency-Key": "x"})
        assert not (await api.deletions())[0]["complete"]
        deletion_id = await api.delete("", limit=1, headers={"Idempotency-Key": "x"})
        assert deletion_id == lost.json()["data"]["deletion_id"]
        assert await api.undo(deletion_id) == (3, 0, {})

    @pytest.mark.parametrize("is_undone_first", [False, True])
    async def test_a_queued_write_that_the_cache_has_lost_stays_deleted(self, api: Api, is_undone_first: bool) -> None:
        """The undo brings back what the deletion saw, whenever a worker gets to the write."""
        await api.put("a", value=b"old")
        queued = [Mutation(key, Entry(api.node.clock.stamp(), b"new")) for key in "ab"]
        deletion_id = await api.delete("")
        if is_undone_first:
            await api.undo(deletion_id)
        await api.store.apply(queued)
        await api.undo(deletion_id)
        assert await api.values() == {"a": b"old"}
        assert api.store._entries["a"].value == b"old"

    async def test_opting_out_keeps_nothing(self, api: Api) -> None:
        """A deletion that finds no key is not listed either."""
        await api.put("a", "b", value=b"secret")
        assert await api.delete("", undo="false", limit=1, ack="stored") is None
        assert await api.rows() == {}
        await api.delete("")
        assert await api.values() == {}
        assert await api.deletions() == []
        assert b"secret" not in b"".join((await api.rows()).values())

    @pytest.mark.parametrize("undo_s", [0, 1])
    async def test_the_list_says_whether_deletions_are_kept(self, undo_s: int) -> None:
        """The console warns before a deletion if they are not."""
        async with open_api(history__undo_s=str(undo_s)) as api:
            assert (await api.send("GET", "/deletions", "reader")).json()["enabled"] is bool(undo_s)

    async def test_deletions_without_keys_do_not_lengthen_the_list(self, api: Api) -> None:
        """A cache may be cleared every second. A deletion with many pages appears once."""
        await api.put("a", "b", *(f"many/{number}" for number in range(501)))
        ids = [await api.delete("a")]
        page = await api.service.delete_prefix("many/", limit=1)
        while page.after:
            page = await api.service.delete_prefix("many/", after=page.after, limit=1)
        ids += [page.deletion_id, await api.delete("b")]
        for undo in ("true", "false") * 2:
            await api.delete("cache/", undo=undo)
        for limit, expected in ((1, [[ids[2]], [ids[1]], [ids[0]]]), (3, [[ids[2], ids[1]], [ids[0]]])):
            pages = await api.pages("GET", "/deletions", limit=limit)
            assert [[item["id"] for item in items] for items in pages] == expected

    async def test_tokens_need_the_rights_to_the_key_or_prefix(self, api: Api) -> None:
        """Nobody can add to the deletion of another token, and only readers learn the names of keys."""
        version = (await api.put("h/a", "shop/a", "shop/b")).version
        cursor = (await api.send("DELETE", "/keys", prefix="shop/", limit=1)).json()["cursor"]
        assert problem(await api.send("DELETE", "/keys", "bob", prefix="shop/", cursor=cursor))[0] == 404
        wide, own = await api.delete("h/"), await api.delete("shop/", by="bob")
        listed = [(item["prefix"], item["own"]) for item in await api.deletions(by="bob", limit=1)]
        assert listed == [("shop/", True), ("shop/", False)]
        forbidden: list[tuple[str, str, str, dict[str, Any]]] = [
            ("GET", "/history", "bob", {"key": "h/a"}),
            ("GET", "/history/value", "writer", {"key": "h/a", "version": version}),
            ("POST", "/history/revert", "writer", {"key": "h/a", "version": version}),
            ("POST", "/history/revert", "reader", {"key": "h/a", "version": version}),
            ("GET", "/deletions", "writer", {}),
            ("GET", f"/deletions/{wide}", "bob", {}),
            ("POST", "/undo", "bob", {"id": wide, "dry_run": True}),
            ("POST", "/undo", "reader", {"id": own}),
            ("DELETE", "/admin/history", "bob", {"key": "h/b"}),
        ]
        for method, path, token, arguments in forbidden:
            assert (await api.send(method, path, token, **arguments)).status_code == 403, (path, token)
        with patch.object(api.service.validator, "check_value", side_effect=RequestError("a rule")):
            (page,) = await api.pages("POST", "/undo", by="writer", id=own)
        assert page["skipped"] == 1
        assert page["refused"] == 1
        assert page["skipped_keys"] == []
        await api.put("shop/b")
        (page,) = await api.pages("POST", "/undo", by="writer", id=own)
        assert page["skipped"] == 1
        assert page["refused"] == 0
        assert page["skipped_keys"] == []


class TestOutcomes:
    """An error after a change has the outcome "unknown", whatever its class."""

    async def test_a_deletion_that_is_refused_after_its_fence(self, api: Api) -> None:
        """The fence has deleted the queued write that the cache had lost."""
        await api.put("a/old")
        api.store._entries["a/old"] = replace(api.store._entries["a/old"], media_type="@lost:1 text/plain")
        queued = Mutation("a/new", Entry(api.node.clock.stamp(), b"1"))
        response = await api.send("DELETE", "/keys", prefix="a/")
        assert problem(response) == (500, "unreadable-value")
        assert response.json()["outcome"] == "unknown"
        assert "nothing" not in response.text.lower()
        assert (await api.store.apply([queued]))[0].stopped_by == "prefix_fence"

    @pytest.mark.parametrize("undo", ["true", "false"])
    async def test_a_later_page_of_a_deletion(self, api: Api, undo: str) -> None:
        """The first page has deleted keys."""
        await api.put("a", "b")
        cursor = (await api.send("DELETE", "/keys", prefix="", limit=1, undo=undo)).json()["cursor"]
        with patch.object(api.store, "scan", side_effect=OverloadedError("too many requests")):
            response = await api.send("DELETE", "/keys", prefix="", cursor=cursor, undo=undo)
        assert response.status_code == 503, response.text
        assert response.json()["outcome"] == "unknown"

    @pytest.mark.parametrize(("dry_run", "outcome"), [(False, "unknown"), (True, None)])
    async def test_a_later_page_of_an_undo(self, api: Api, dry_run: bool, outcome: str | None) -> None:
        """The first page has brought back keys, unless it was a dry run."""
        await api.put("a", "b")
        undo = partial(api.send, "POST", "/undo", id=await api.delete("", limit=1), dry_run=dry_run)
        cursor = (await undo()).json()["cursor"]
        await api.pages("DELETE", "/admin/history", prefix="")
        response = await undo(cursor=cursor)
        assert problem(response) == (404, "not-in-history")
        assert response.json().get("outcome") == outcome

    async def test_an_erasure_that_meets_an_unreadable_deletion(self, api: Api) -> None:
        """It has erased the versions by then."""
        await api.put("h/a")
        name = DELETIONS + await api.delete("h/")
        api.store._entries[name] = replace(api.store._entries[name], media_type="@lost:1 text/plain")
        response = await api.send("DELETE", "/admin/history", key="h/a")
        assert problem(response) == (500, "unreadable-value")
        assert response.json()["outcome"] == "unknown"
        assert await api.history("h/a") == []


class TestLimits:
    """The size and the age of the history, and erasing it."""

    async def test_clients_cannot_reach_the_rows(self, api: Api) -> None:
        """Nor does the cache get them."""
        last, position = "\U0010ffff" * 3, (await api.send("GET", "/changes", after="now")).json()["cursor"]
        await api.put("h/k", "a", last)
        await api.delete("a")
        name, *_ = rows = await api.rows()
        for method, path, arguments in [
            *((method, "/raw", {"key": name}) for method in ("GET", "PUT", "DELETE")),
            *((method, "/keys", {"prefix": RESERVED_PREFIX}) for method in ("GET", "DELETE")),
            *(("GET", path, {field: name}) for path, field in (("/history", "key"), ("/changes", "prefix"))),
        ]:
            assert problem(await api.send(method, path, **arguments)) == (400, "invalid-key"), (method, path)
        operations = [{"op": "get", "key": name}]
        assert (await api.send("POST", "/batch", operations=operations, atomic=True)).status_code == 400
        seen = [
            await api.send("GET", "/keys", **arguments)
            for arguments in ({}, {"reverse": True}, {"start": RESERVED_PREFIX}, {"prefix": last, "delimiter": "k"})
        ]
        seen += [await api.send("GET", "/changes", after=after) for after in (position, "beginning")]
        assert not any(RESERVED_PREFIX in response.raise_for_status().text for response in seen)
        assert not any(await api.node.tiers["cache"].backend.read(list(rows)))
        await api.delete(last, undo="false", ack="stored")
        await api.delete("", undo="false", ack="stored")
        assert (await api.rows()).keys() >= rows.keys()

    @pytest.mark.parametrize("attack", ["deletions", "concurrent deletions", "versions"])
    async def test_a_token_cannot_push_out_the_history_of_others(self, attack: str) -> None:
        """The history stops growing at its limit, and the writes themselves still succeed."""
        async with open_api(history__max_bytes="100000") as api:
            await api.put("h/a", "a", value=b"1")
            await api.put("h/a", value=b"2")
            deletion_id = await api.delete("a")
            keys = [f"{'h/b' if attack == 'versions' else 'shop/'}{number}" for number in range(10)]
            for key in keys:
                await api.put(key, value=b"1" * 20_000, caller="bob")
            deletions = [partial(api.send, "DELETE", "/keys", "bob", prefix=key) for key in keys]
            if attack == "deletions":
                assert [(await delete()).status_code for delete in deletions] == [200] * 4 + [409] * 6
            elif attack == "concurrent deletions":
                committer = api.service.deletions._store.committer
                with patch.object(committer, "_transact_heavy", partial(after_a_delay, committer._transact_heavy)):
                    responses = await asyncio.gather(*(delete() for delete in deletions))
                assert sorted(response.status_code for response in responses) == [200] * 4 + [409] * 6
            else:
                assert [(await api.history(key))[0][1] for key in keys] == ["bob"] * 4 + [None] * 6
                assert api.node.metrics.history.dropped.value > 6 * 20_000
            await asyncio.sleep(120)  # in virtual time
            assert 80_000 < await api.size_bytes() <= 100_000
            assert await api.history("h/a") == [(b"2", "ada"), (b"1", "ada")]
            assert await api.undo(deletion_id) == (1, 0, {})

    async def test_the_operator_learns_that_versions_are_dropped(self, caplog: pytest.LogCaptureFixture) -> None:
        """The log says it once, and `/health` says it until there is space again."""
        async with open_api(history__max_bytes="100000") as api:
            await api.put("h/big", value=b"1" * 95_000)
            await api.service.history_size.measure()
            assert (await api.node.health()).status == "healthy"
            for key in ("h/a", "h/b"):
                await api.put(key, value=b"1" * 10_000)
                await api.service.history_size.measure()
            health = await api.node.health()
            assert health.status == "degraded", health.detail
            assert "raise history.max_bytes" in health.detail
            assert sum(health.detail == message for message in caplog.messages) == 1
            await api.pages("DELETE", "/admin/history", key="h/big")
            await asyncio.sleep(1)  # in virtual time
            assert (await api.node.health()).status == "healthy"

    async def test_a_full_history_records_versions_that_need_no_more_space(self) -> None:
        """A key that has all its versions reuses their rows."""
        async with open_api(history__max_bytes="100000", history__versions="2") as api:
            for number in range(5):
                await api.put("h/k", value=b"%45000d" % number)
            assert [int(value or b"") for value, _ in await api.history("h/k")] == [4, 3]

    async def test_a_deletion_sees_what_other_nodes_have_added_and_removed(self) -> None:
        """It measures the history before it adds much, and before it is refused."""
        async with open_api(history__max_bytes="100000") as api:
            await api.put("a", value=b"1" * 20_000)
            await api.service.history_size.measure()
            row = RESERVED_PREFIX + "k."
            await api.store.apply([Mutation(row, Entry(api.node.clock.stamp(), b"1" * 80_000))])
            refused = await api.send("DELETE", "/keys", prefix="a")
            assert problem(refused) == (409, "history-full")
            assert "outcome" not in refused.json()
            assert not api.store._prefix_fences
            await api.store.apply([Mutation(row, Entry(api.node.clock.stamp()))])
            assert await api.undo(await api.delete("a")) == (1, 0, {})

    async def test_the_tombstones_of_an_erased_deletion_can_be_purged(self, api: Api) -> None:
        """They need not wait until the deletion would have expired."""
        await api.put("a", "b")
        deletion_id = await api.delete("", limit=1)
        await api.pages("DELETE", "/admin/history", prefix="")
        assert problem(await api.send("POST", "/undo", id=deletion_id)) == (404, "not-in-history")
        await api.purge()
        assert api.store._entries == {}

    async def test_a_deletion_that_does_not_fit_deletes_nothing(self) -> None:
        """If it grows later, the page that does not fit stops it, and the others can be undone."""
        async with open_api(history__max_bytes="100000") as api:
            await api.put("a", "b", "c", value=b"1" * 40_000)
            refused = await api.send("DELETE", "/keys", prefix="", limit=1)
            assert problem(refused) == (409, "history-full")
            assert "undo=false" in refused.text
            await api.put("c")
            first = (await api.send("DELETE", "/keys", prefix="", limit=2)).json()
            await api.put("c", value=b"1" * 40_000)
            stopped = await api.send("DELETE", "/keys", prefix="", cursor=first["cursor"])
            assert problem(stopped)[1] == "history-full"
            assert stopped.json()["outcome"] == "unknown"
            assert "earlier" not in stopped.text  # this deletion has filled the history itself
            assert await api.undo(first["data"]["deletion_id"]) == (2, 0, {})
            assert list(await api.values()) == ["a", "b", "c"]

    async def test_measuring_ends_when_the_client_leaves(self, api: Api) -> None:
        """A small `limit` does not make it cheaper."""
        await api.store.apply([Mutation(f"k{number}", Entry(api.node.clock.stamp(), b"1")) for number in range(2001)])
        requester, scan, scans = Requester(), api.store.scan, list[KeyRange]()

        async def scan_and_leave(key_range: KeyRange, limit: int) -> ScanPage:
            if key_range.end == "l":  # not a measurement of the history
                scans.append(key_range)
                requester.is_gone = True
            return await scan(key_range, limit)

        CURRENT_REQUESTER.set(lambda: requester)
        with patch.object(api.store, "scan", scan_and_leave), pytest.raises(UnavailableError) as raised:
            await api.service.delete_prefix("k", limit=1)
        assert len(scans) == 1
        assert raised.value.outcome == "not-applied"

    @pytest.mark.parametrize("value_bytes", [1, 5000])
    async def test_the_largest_deletion_has_space_for_its_versions(self, value_bytes: int) -> None:
        """And for those of its undo."""
        async with open_api(history__max_bytes="100000") as api:
            keys = [f"h/{number:03}" for number in range(80_000 // (value_bytes + 500))]
            await api.store.apply([Mutation(key, Entry(api.node.clock.stamp(), b"1" * value_bytes)) for key in keys])
            while (response := await api.send("DELETE", "/keys", prefix="h/", limit=1000)).status_code == 409:
                await api.store.apply(
                    [Mutation(keys.pop(), Entry(api.node.clock.stamp())) for _ in range(len(keys) // 4)]
                )
            deletion_id = response.json()["data"]["deletion_id"]
            for counts in ((len(keys), 0), (0, len(keys))):
                await api.service.history_size.measure()
                assert await api.undo(deletion_id) == (*counts, {})
            assert api.node.metrics.history.dropped.value == 0

    async def test_a_history_just_below_the_limit_is_not_measured_after_each_write(self) -> None:
        """A measurement lists all rows."""
        async with open_api(history__max_bytes="1000000") as api:
            await api.put("h/big", value=b"1" * 998_000)
            await asyncio.sleep(1)  # in virtual time
            with patch.object(api.store, "scan", wraps=api.store.scan) as scan:
                await api.put("h/k")
                await asyncio.sleep(1)  # the same
            assert scan.call_count == 0
            assert await api.history("h/k") == [(b"1", "ada")]

    async def test_a_full_disk_can_be_emptied(self, api: Api) -> None:
        """Deletes work without their records, and so does erasing."""
        await api.put("a", "b", "h/a", "h/b")
        await api.delete("a")
        api.fill_disk()
        assert problem(await api.send("DELETE", "/keys", prefix="")) == (409, "history-full")
        assert (await api.send("DELETE", "/raw", key="h/a")).status_code == 200
        await api.delete("", undo="false", ack="stored")
        assert await api.history("h/b") == [(None, None), (b"1", "ada")]
        await api.pages("DELETE", "/admin/history", prefix="")
        assert await api.values() == {}
        assert await api.rows() == {}

    @pytest.mark.parametrize("arguments", [{"key": "h/a"}, {"prefix": "h/a"}])
    async def test_erasing_removes_versions_and_deleted_values(self, api: Api, arguments: dict[str, str]) -> None:
        """The rest of a deletion can still be undone."""
        await api.put("h/a", value=b"secret")
        await api.put("h/", "h/b", value=b"other")
        deletion_id = await api.delete("h")
        assert await api.pages("DELETE", "/admin/history", **arguments) == [{"erased": 2}]
        assert b"secret" not in b"".join((await api.rows()).values())
        assert await api.history("h/a") == []
        assert [item["keys"] for item in await api.deletions()] == [2]
        assert await api.undo(deletion_id) == (2, 0, {})
        assert await api.values() == {"h/": b"other", "h/b": b"other"}

    @pytest.mark.parametrize("arguments", [{"key": "a/1"}, {"prefix": "a/1"}, {"prefix": "a"}, {"prefix": ""}])
    async def test_a_queued_write_does_not_bring_back_what_was_erased(
        self, api: Api, arguments: dict[str, str]
    ) -> None:
        """The fence of the deletion outlasts the erasure."""
        await api.put("a/1")
        queued = [Mutation("a/1", Entry(api.node.clock.stamp(), b"secret"))]
        deletion_id = await api.delete("a/")
        await api.pages("DELETE", "/admin/history", **arguments)
        await api.store.apply(queued)
        await api.send("POST", "/undo", id=deletion_id)
        assert await api.values() == {}

    async def test_values_that_cannot_be_read_are_never_copied(self, api: Api) -> None:
        """As after the loss of an encryption key. They fail only their own requests, and can be erased."""
        await api.put("a", "b", "h/a")
        await api.delete("a")
        for name in ["b", *await api.rows()]:
            api.store._entries[name] = replace(api.store._entries[name], media_type="@lost:1 text/plain")
        results = await api.service.write([Write("h/a", b"2"), Write("h/b", b"2")])
        assert [type(result).__name__ for result in results] == ["UnreadableValueError", "WriteResult"]
        assert problem(await api.send("DELETE", "/keys", prefix="b")) == (500, "unreadable-value")
        await api.pages("DELETE", "/admin/history", prefix="")
        assert b"h/" not in b"".join((await api.rows()).values())
        await api.put("h/a")

    @pytest.mark.parametrize("way", ["put", "delete", "patch", "prefix", "no-undo", "full"])
    async def test_the_retention_begins_when_a_value_is_replaced(self, way: str) -> None:
        """That holds for every kind of write, and if the history has no space for the new version."""
        async with open_api(history__max_bytes="65536") as api:
            await api.put("h/a", value=b"7", caller="bob")
            api.skip(29 * DAY_S)
            writes: dict[str, Callable[[], Awaitable[object]]] = {
                "put": lambda: api.put("h/a"),
                "delete": lambda: api.send("DELETE", "/kv", key="h/a"),
                "patch": lambda: api.service.patch([Patch("h/a", increment=1)]),
                "prefix": lambda: api.delete("h/"),
                "no-undo": lambda: api.delete("h/", undo="false"),
                "full": lambda: api.put("h/a", value=b"1" * 70_000),
            }
            await writes[way]()

            api.skip(30 * DAY_S - 60)
            await api.purge()
            assert (await api.history("h/a"))[1:] == [(b"7", "bob")]
            api.skip(120)
            assert await api.rows() == {}

    async def test_an_import_keeps_the_large_values_that_it_replaces(self, api: Api) -> None:
        """They are too large to read in one transaction."""
        keys, value = [f"h/{number}" for number in range(12)], b"1" * 1_000_000
        for key in keys:
            await api.put(key, value=value)
        api.skip(29 * DAY_S)
        entry = Entry(version_at(api.node.clock.now_ms()), b"2")
        await api.service.versions.restore([Mutation(key, entry) for key in keys], "ada")

        api.skip(29 * DAY_S)
        assert [len(await api.history(key)) for key in keys] == [2] * 12

    async def test_nothing_is_left_after_a_month(self, api: Api) -> None:
        """A value that is older is kept again when it is replaced."""
        await api.put("a", "h/a", "h/b")
        deletion_id = await api.delete("a")
        await api.delete("h/a")
        api.skip(DAY_S + 1)
        assert problem(await api.send("GET", f"/deletions/{deletion_id}")) == (404, "not-in-history")
        api.skip(29 * DAY_S)
        await api.purge()
        assert list(api.store._entries) == ["h/b"]
        await api.put("h/b", value=b"2")
        assert await api.history("h/b") == [(b"2", "ada"), (b"1", None)]
