"""Tokens in the store: who may change them, when a change counts, and what happens during faults."""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, call

import httpx
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.operations import Requester
from kvcore.client import AsyncClient
from kvcore.errors import DamagedStoreError, RequestError, UnauthenticatedError
from kvcore.http import auth
from kvcore.model import TOKENS_ROW, Entry, Limits, to_datetime, version_at
from kvcore.node.auth import token_admin
from kvcore.node.auth.authentication import explain_missing_tokens
from kvcore.node.auth.rate_limit import RateLimit
from kvcore.node.auth.token_row import MAX_TIME_MS
from kvcore.node.auth.tokens import TokenAuthenticator
from kvcore.node.instance import Node
from kvcore.node.logs import hash_key
from kvcore.system.reloading import reload_all
from tests.support.fake_plugins import FakePlugin, FakeStore
from tests.support.fakes import loop_ms
from tests.support.tokens import bearer, hash_token, new_token, write_token_file
from tests.unit.http.nodes import serve_node
from tests.unit.http.test_fast_path import HOST, JSON_TYPE, open_server, request

OPERATOR = new_token()
EXPIRY = "2100-01-01T00:00:00Z"


class Api(NamedTuple):
    """A node, and a client with the operator's token."""

    node: Node
    http: httpx.AsyncClient

    async def post(self, name: str, *, caller: str = OPERATOR, **members: Any) -> httpx.Response:
        body = {"name": name, "scopes": ["read"], **members}
        return await self.http.post("/admin/tokens", json=body, headers=bearer(caller))

    async def create(self, name: str, **members: Any) -> str:
        return str((await self.post(name, **members)).raise_for_status().json()["data"]["token"])

    async def revoke(self, name: str) -> httpx.Response:
        return await self.http.delete("/admin/tokens", params={"name": name})

    async def status(self, token: str) -> int:
        return (await self.http.get("/whoami", headers=bearer(token))).status_code

    async def listing(self) -> Any:
        return (await self.http.get("/admin/tokens")).raise_for_status().json()


@asynccontextmanager
async def serve(file: Path, store: FakeStore, **settings: str) -> AsyncIterator[Api]:
    """Yield a node without a cache, on a store that other nodes can share."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FakeStore, "__init__", lambda self: setattr(self, "__dict__", vars(store)))
        settings |= {"auth__file": str(file), "cache__backend": "none"}
        async with serve_node(FakePlugin(), **settings) as (node, http):  # type: ignore[arg-type]  # no tuning
            http.headers.update(bearer(OPERATOR))
            await node.health()
            node.become_ready()
            yield Api(node, http)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Return the token file of the operator."""
    return write_token_file(tmp_path, operator=OPERATOR)


@pytest.fixture
def store() -> FakeStore:
    """Return an empty store."""
    return FakeStore()


@pytest.fixture
async def api(file: Path, store: FakeStore) -> AsyncIterator[Api]:
    """Provide a node with that file and that store."""
    async with serve(file, store) as api:
        yield api


async def test_a_change_counts_at_once_here_and_soon_elsewhere(api: Api, file: Path, store: FakeStore) -> None:
    """That includes streams on which nothing happens."""
    async with serve(file, store) as other:
        token = await api.create("shop")
        assert await api.status(token) == 200
        assert token.encode() not in (store.entries[TOKENS_ROW].value or b"")
        await asyncio.sleep(1.1)
        assert await other.status(token) == 200

        headers = bearer(token) | {"Accept": "text/event-stream"}
        here, there = (asyncio.create_task(each.http.get("/changes", headers=headers)) for each in (api, other))
        await asyncio.sleep(3)
        await api.revoke("shop")

        assert await api.status(token) == 401
        assert "/problems/unauthenticated" in (await asyncio.wait_for(here, 0.01)).text
        assert "/problems/unauthenticated" in (await asyncio.wait_for(there, 1.1)).text
        assert await other.status(token) == 401


async def test_the_expiry_of_a_token_ends_its_watchers(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing happens on the stream, and no row of the store changes."""
    token = await api.create("shop", expires_at=EXPIRY)
    watcher = asyncio.create_task(api.http.get("/changes", headers=bearer(token) | {"Accept": "text/event-stream"}))
    await asyncio.sleep(3)
    assert not watcher.done()

    monkeypatch.setattr(api.node.authenticator, "_clock", datetime.fromisoformat(EXPIRY).timestamp)

    assert "/problems/unauthenticated" in (await asyncio.wait_for(watcher, 1.1)).text
    assert await api.status(token) == 401


async def test_the_expiry_of_a_token_ends_a_wait_within_a_second(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's poll ends the wait, although the block itself never checks the token again."""
    token = await api.create("shop", expires_at=EXPIRY)
    assert api.node.token_store is not None

    async def wait(authenticator: TokenAuthenticator) -> None:
        async with authenticator.while_valid(token):
            monkeypatch.setattr(authenticator, "_clock", datetime.fromisoformat(EXPIRY).timestamp)
            await asyncio.sleep(1.1)

    with pytest.raises(UnauthenticatedError):
        await wait(api.node.token_store.authenticator)


@pytest.mark.parametrize("fast_path", [True, False])
async def test_a_read_that_waits_does_not_outlast_a_revocation(
    file: Path, monkeypatch: pytest.MonkeyPatch, fast_path: bool
) -> None:
    """A client could otherwise ask in advance for a value that is written after the revocation."""
    monkeypatch.setattr(auth, "_MIN_WAIT_S", 0)
    token = new_token()
    operator = (HOST, JSON_TYPE, f"Authorization: Bearer {OPERATOR}")
    creation = json.dumps({"name": "shop", "scopes": ["read"], "token": token}).encode()

    async with open_server(fast_path=fast_path, auth__file=str(file)) as server:
        assert await server.statuses(request("POST /admin/tokens", creation, operator)) == [200]
        line = f"GET /kv/a?min_version={version_at(loop_ms())}&wait=10000"
        (reader,) = server.send(request(line, headers=(HOST, f"Authorization: Bearer {token}")))
        await asyncio.sleep(0.1)

        server.send(request("DELETE /admin/tokens?name=shop", headers=operator))
        await asyncio.sleep(0.1)
        assert not reader.written

        assert await server.statuses(request("PUT /kv/a", b"1", operator)) == [200]
        assert reader.count_responses(401) == 1


async def test_a_token_outlives_the_token_that_created_it(api: Api) -> None:
    """So after a leak, the operator must look for such tokens."""
    lead = await api.create("lead", scopes=["read", "admin"])
    token = await api.create("shop", caller=lead)

    (await api.revoke("lead")).raise_for_status()

    assert await api.status(token) == 200


async def test_a_caller_grants_no_more_than_it_has(api: Api) -> None:
    """It also needs the scope admin for all keys."""
    lead = await api.create("lead", scopes=["read", "admin"], expires_at=EXPIRY)
    narrow = await api.create("narrow", scopes=["read", "admin"], prefixes=["a/"])

    assert (await api.post("a", caller=narrow, prefixes=["a/"])).status_code == 403
    assert (await api.post("a", caller=lead, scopes=["write"], expires_at=EXPIRY)).status_code == 403
    assert (await api.post("a", caller=lead)).status_code == 403
    assert (await api.post("a", caller=lead, expires_at="2100-01-01T00:00:01Z")).status_code == 403
    assert (await api.post("a", caller=lead, expires_at=EXPIRY)).json()["data"]["created_by"] == "lead"


@pytest.mark.parametrize(
    ("path", "body"), [("/admin/tokens", {"name": "backdoor", "scopes": ["read"]}), ("/admin/tokens/reset", {})]
)
async def test_a_revoked_administrator_cannot_use_a_node_that_is_behind(
    api: Api, file: Path, store: FakeStore, path: str, body: object
) -> None:
    """It could otherwise keep its access with a new token."""
    lead = await api.create("lead", scopes=["read", "admin"])
    async with serve(file, store) as other:
        await api.revoke("lead")
        assert await other.status(lead) == 200
        assert (await other.http.post(path, json=body, headers=bearer(lead))).status_code == 401


async def test_invalid_and_conflicting_changes_are_refused(api: Api) -> None:
    """The tokens stay as they are."""
    token = await api.create("shop")
    before = await api.listing()

    for name in ("", "a\n", "a b", "x" * 101):
        assert (await api.post(name)).status_code == 400
    for expiry in ("2020-01-01T00:00:00Z", "9999-12-31T23:59:59-12:00"):
        assert (await api.post("a", expires_at=expiry)).status_code == 400
    assert (await api.post("a", token=token[:20])).status_code == 400
    assert (await api.post("a", prefixes=[])).status_code == 400
    assert (await api.post("shop")).status_code == 409
    assert (await api.post("shop", token=token, scopes=["write"])).status_code == 409
    assert (await api.post("operator")).status_code == 409
    assert (await api.post("a", token=OPERATOR)).status_code == 409
    assert (await api.revoke("shpo")).status_code == 404
    assert "--file" in (await api.revoke("operator")).text
    assert (await api.http.post("/admin/tokens/reset", json={})).status_code == 409
    assert await api.listing() == before
    assert not before.get("damaged")


async def test_a_full_row_drops_only_expired_tokens(
    api: Api, store: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit is lower if the store takes only small values."""
    store.limits = Limits(max_key_bytes=100, max_value_bytes=1000)
    await api.create("old", prefixes=["x" * 600], expires_at=EXPIRY)
    assert "1000 bytes" in (await api.post("new", prefixes=["x" * 600])).text

    monkeypatch.setattr(token_admin, "now_ms", lambda: 5 * 10**12)
    await api.create("new", prefixes=["x" * 600])
    assert [token["name"] for token in (await api.listing())["data"]] == ["new", "operator"]


async def test_the_file_wins_a_name(api: Api, file: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The log and the list say that the stored token is ignored."""
    stored, local = await api.create("shop"), new_token()
    write_token_file(file.parent, operator=OPERATOR, shop=local)
    reload_all()

    assert await api.status(stored) == 401
    assert await api.status(local) == 200
    assert "'shop' is ignored" in caplog.text
    assert [token["source"] for token in (await api.listing())["data"] if token["shadowed"]] == ["store"]
    assert "kvctl token revoke shop --url" in caplog.text

    assert api.node.token_store is not None
    with pytest.raises(UnauthenticatedError):  # as for a request that was authorized before the file changed
        await token_admin.TokenAdministration(api.node.token_store, stored).revoke("shop")

    write_token_file(file.parent, operator=OPERATOR)
    reload_all()
    assert await api.status(stored) == 200
    assert "'shop' is no longer ignored" in caplog.text


async def test_an_outage_keeps_known_tokens_and_leaves_others_undecided(api: Api, file: Path, store: FakeStore) -> None:
    """A node that has never read the tokens is not ready."""
    token = await api.create("shop")
    store.faults.always = "hang"
    async with serve(file, store) as late:
        await asyncio.sleep(10)
        assert await asyncio.wait_for(api.status(token), 0.01) == 200
        assert await api.status(new_token()) == 401
        assert "cannot read" in (await api.listing())["detail"]
        assert (await api.revoke("shop")).status_code == 503
        assert await late.status(token) == 503
        assert await late.status("") == 401
        assert await late.status(OPERATOR) == 200

        store.skipped_keys = {TOKENS_ROW}
        store.faults.heal()
        await asyncio.sleep(2)
        assert "stored tokens" in (await late.http.get("/health/ready")).text

        store.skipped_keys = set()
        await asyncio.sleep(2)
        assert late.node.phase == "ready"
        assert await late.status(token) == 200


@pytest.mark.parametrize(("value", "media_type"), [(b"\xc1", "a/b"), (b"\x90", "@damaged:0 a/b")])
async def test_a_damaged_row_can_be_reset(
    api: Api, file: Path, store: FakeStore, value: bytes, media_type: str
) -> None:
    """Until then the file works, and nothing overwrites the row. Its unknown content may revoke any token."""
    token = await api.create("shop")
    store.entries[TOKENS_ROW] = Entry(version_at(2**48 - 1), value, media_type)
    await asyncio.sleep(1.1)
    assert await api.status(token) == 503

    async with serve(file, store) as late:
        assert late.node.phase == "ready"
        assert "kvctl token reset" in (await late.node.health()).detail
        assert (await late.listing())["damaged"]
        assert (await late.post("a")).json()["type"] == "/problems/unreadable-value"

        (await late.http.post("/admin/tokens/reset", json={})).raise_for_status()
        assert (await late.node.health()).status == "healthy"

    await asyncio.sleep(1.1)
    assert await api.status(token) == 401


async def test_a_running_node_reports_damage_and_keeps_its_intact_copy(api: Api, store: FakeStore) -> None:
    """The version is the same, so no token was revoked."""
    token = await api.create("shop", scopes=["admin"])
    store.entries[TOKENS_ROW] = Entry(store.entries[TOKENS_ROW].version, b"\xc1")
    await asyncio.sleep(61)

    assert "damaged" in (await api.node.health()).detail
    assert "nothing was revoked" in (await api.revoke("shop")).text
    assert (await api.http.post("/admin/tokens/reset", json={}, headers=bearer(token))).status_code == 403
    assert await api.status(token) == 200


async def test_a_damaged_page_does_not_stop_the_start(
    file: Path, store: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The health has the remedy of the store."""

    async def get(_: Sequence[str]) -> None:
        raise DamagedStoreError("repair it")

    monkeypatch.setattr(store, "get", get)
    async with serve(file, store) as api:
        assert api.node.phase == "ready"
        assert "repair it" in (await api.node.health()).detail


async def test_a_node_follows_a_restored_store(api: Api, store: FakeStore) -> None:
    """The row can go back to an older version, or disappear."""
    old = await api.create("old")
    backup = store.entries[TOKENS_ROW]
    await api.revoke("old")
    new = await api.create("new")

    store.entries[TOKENS_ROW] = backup
    await asyncio.sleep(1.1)
    assert await api.status(old) == 200
    assert await api.status(new) == 401

    del store.entries[TOKENS_ROW]
    await asyncio.sleep(1.1)
    assert await api.status(old) == 401


async def test_a_slow_read_does_not_undo_a_revocation(
    file: Path, store: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its result is older than the change that this node has made meanwhile."""

    async def get(keys: Sequence[str]) -> list[Entry | None]:
        entries = [store.entries.get(key) for key in keys]
        await asyncio.sleep(0.2)
        return entries

    monkeypatch.setattr(store, "get", get)
    async with serve(file, store) as api:
        token = await api.create("shop")
        slow_read = asyncio.create_task(api.listing())
        await asyncio.sleep(0.1)
        await api.revoke("shop")
        await slow_read
        assert await api.status(token) == 401


async def test_no_operation_on_keys_touches_the_row(api: Api, store: FakeStore) -> None:
    """The row does not count as history either."""
    http = api.http
    cursor = (await http.get("/changes")).json()["cursor"]
    await api.create("shop")
    row = store.entries[TOKENS_ROW]
    await asyncio.sleep(1)

    for target in ("/keys", "/keys?reverse=true", "/keys?delimiter=t", "/changes?after=beginning", "/deletions"):
        assert (await http.get(target)).json()["data"] == []
    assert (await http.get("/keys", params={"prefix": TOKENS_ROW[:3]})).json()["data"] == []
    assert (await http.get("/changes", params={"after": cursor})).json()["data"] == []
    await api.node.service.history_size.measure()
    assert api.node.service.history_size.free_bytes == api.node.settings.history.max_bytes

    for method in ("GET", "PUT", "DELETE"):
        assert (await http.request(method, "/raw", params={"key": TOKENS_ROW})).status_code == 400
    entry = {"key": TOKENS_ROW, "version": row.version, "value": 1}
    assert "invalid-key" in (await http.post("/admin/restore", json={"entries": [entry]})).text

    for target in (f"/keys?prefix={TOKENS_ROW[:3]}", "/keys?prefix=", "/admin/history?prefix="):
        response = await http.delete(target)
        assert response.is_success, response.text
    assert store.entries[TOKENS_ROW] == row
    assert await api.status(await api.create("after-the-fences")) == 200


async def test_a_store_needs_no_capability(file: Path, store: FakeStore) -> None:
    """Reads and transactions are enough."""
    vars(store)["capabilities"] = frozenset[Capability]()
    async with serve(file, store) as api:
        assert await api.status(await api.create("shop")) == 200


async def test_a_node_without_these_tokens_names_the_remedy() -> None:
    """Anybody could otherwise store a token for the day when the node asks for tokens."""
    async with serve_node() as (node, http):
        response = await Api(node, http).post("shop")

    assert response.status_code == 501
    assert "auth.file" in response.text
    assert "provider" in explain_missing_tokens("jwt")


@pytest.mark.parametrize(("change", "status"), [("none", 200), ("revoke", 401), ("narrow", 503)])
async def test_a_token_is_checked_again_when_a_body_ends(
    api: Api, store: FakeStore, monkeypatch: pytest.MonkeyPatch, change: str, status: int
) -> None:
    """A client could otherwise hold a request open, and choose its operations after the revocation."""
    monkeypatch.setattr(auth, "_MIN_WAIT_S", 0)
    token = await api.create("shop", scopes=["write"])

    async def send_body() -> AsyncIterator[bytes]:
        yield b'{"operations": ['
        if change != "none":
            await asyncio.create_task(api.revoke("shop"))
        if change == "narrow":
            await asyncio.create_task(api.create("shop", scopes=["write"], prefixes=["shop/"], token=token))
        yield b'{"op": "put", "key": "a", "value": 1}]}'

    headers = bearer(token) | {"Content-Type": "application/json"}
    response = await api.http.post("/batch", content=send_body(), headers=headers)

    assert response.status_code == status
    assert ("a" in store.entries) == (change == "none")


async def test_a_failed_read_stays_in_the_health(file: Path, store: FakeStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A readable version does not show that the row is readable."""
    get = AsyncMock(wraps=store.get)
    monkeypatch.setattr(store, "get", get)

    async with serve(file, store) as api:
        await api.create("shop")
        get.side_effect = DamagedStoreError("repair it")
        await api.listing()
        await asyncio.sleep(3)
        assert "cannot read the stored tokens" in (await api.node.health()).detail

        get.side_effect = None
        await asyncio.sleep(3)
        assert "stored tokens" not in (await api.node.health()).detail


async def test_a_token_is_refused_as_a_name(api: Api, caplog: pytest.LogCaptureFixture) -> None:
    """Neither the response nor the log repeats it, and the client does not send it."""
    caplog.set_level("WARNING", "httpx")  # the client of this test would log its own URLs
    caplog.set_level("INFO", "kvcore")
    for response in (await api.post(OPERATOR), await api.revoke(OPERATOR)):
        assert response.status_code == 400
        assert "whoami" in response.text
        assert OPERATOR not in response.text + caplog.text

    async with AsyncClient("http://127.0.0.1:1") as client:
        with pytest.raises(RequestError, match="whoami"):
            await client.admin.revoke_token(f"Bearer {OPERATOR}")


async def test_the_log_names_who_creates_deletes_and_undoes(api: Api, caplog: pytest.LogCaptureFixture) -> None:
    """Later pages and dry runs add no line, and no message shows a prefix."""
    caplog.set_level("WARNING", "httpx")  # the client of this test would log its own URLs
    caplog.set_level("INFO", "kvcore")
    await api.create("shop", prefixes=["cart/"], expires_at=EXPIRY)
    for key in ("cart/1", "cart/2"):
        (await api.http.put(f"/kv/{key}", content=b"1")).raise_for_status()

    page = (await api.http.delete("/keys?prefix=cart/&limit=1")).json()
    (await api.http.delete(f"/keys?prefix=cart/&cursor={page['cursor']}")).raise_for_status()
    for dry_run in (True, False):
        (await api.http.post("/undo", json={"id": page["data"]["deletion_id"], "dry_run": dry_run})).raise_for_status()

    creation, deletion, undo = (vars(record) for record in caplog.records if "has asked" in record.message)
    assert f"{hash_key('cart/')}, until 2100-01-01" in creation["message"]
    assert deletion["fields"] == {"key": "cart/", "token": "operator"}
    assert undo["fields"] == {"token": "operator"}
    assert "cart/" not in caplog.text


async def test_the_log_names_who_revokes(api: Api, caplog: pytest.LogCaptureFixture) -> None:
    """After a restore, the operator needs these lines to revoke the tokens again."""
    caplog.set_level("INFO", "kvcore")
    await api.create("shop")

    await api.revoke("shop")

    assert "'operator' has asked to revoke the token 'shop': done" in caplog.text


async def test_the_log_names_an_expired_token_once(
    api: Api, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the log is busy with other tokens, a later refusal gets the line."""
    monkeypatch.setattr(token_admin, "now_ms", lambda: 0)
    token = await api.create("shop", expires_at="2000-01-01T00:00:00Z")
    monkeypatch.setattr(api.node.token_usage, "_all_lines", RateLimit(1, clock=asyncio.get_running_loop().time))
    api.node.token_usage.count_refusal("other", "forbidden")

    for line_count in (0, 1, 1):
        assert await api.status(token) == 401
        assert caplog.text.count("'shop': expired") == line_count
        await asyncio.sleep(1.1)


async def test_a_repeated_creation_gets_the_same_response(api: Api) -> None:
    """A client whose response was lost can therefore send its request again."""
    token = new_token()
    first, second = [(await api.post("shop", token=token)).json() for _ in range(2)]

    assert second == first
    assert [token["name"] for token in (await api.listing())["data"]] == ["operator", "shop"]


async def test_a_token_must_expire_between_now_and_the_year_10000(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last millisecond of the year 9999 is allowed."""
    monkeypatch.setattr(token_admin, "now_ms", lambda: 1000)

    for expires_at_ms, status in ((1000, 400), (1001, 200), (MAX_TIME_MS, 200)):
        response = await api.post(f"t{expires_at_ms}", expires_at=to_datetime(expires_at_ms).isoformat())
        assert response.status_code == status


async def test_each_source_of_tokens_has_its_own_way_to_revoke(file: Path, store: FakeStore) -> None:
    """The list names the source, and has the tokens that another node has just created."""
    configured = json.dumps([{"name": "fixed", "sha256": hash_token(new_token()).hex(), "scopes": ["read"]}])
    async with serve(file, store, auth__tokens=configured) as api, serve(file, store) as other:
        await other.create("shop")
        await other.create("web")

        sources = [token["source"] for token in (await api.listing())["data"]]

        assert sources == ["configuration", "file", "store", "store"]
        assert "restart the nodes" in (await api.revoke("fixed")).text
        assert (await api.revoke("web")).json()["data"]["name"] == "web"


async def test_a_row_can_be_filled_to_the_last_byte(
    api: Api, store: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An expired token stays in the list until its space is needed."""
    monkeypatch.setattr(token_admin, "now_ms", lambda: 5 * 10**9)
    await api.create("a", expires_at="2000-01-01T00:00:00Z")
    await api.create("b", expires_at="2200-01-01T00:00:00Z")
    store.limits = Limits(max_key_bytes=100, max_value_bytes=len(store.entries[TOKENS_ROW].value or b""))
    await api.revoke("b")
    monkeypatch.setattr(token_admin, "now_ms", lambda: 10**12)

    for name, stored_names in (("b", ["a", "b"]), ("c", ["b", "c"])):
        await api.create(name, expires_at="2200-01-01T00:00:00Z")
        assert [token["name"] for token in (await api.listing())["data"]] == [*stored_names, "operator"]


async def test_an_unchanged_row_is_read_only_once_a_minute(
    file: Path, store: FakeStore, caplog: pytest.LogCaptureFixture
) -> None:
    """In between, a node asks for the version once a second. An outage and damage are each logged once."""
    get, versions = AsyncMock(wraps=store.get), AsyncMock(wraps=store.versions)
    vars(store).update(get=get, versions=versions)
    async with serve(file, store) as api:
        await api.create("shop")
        get.reset_mock()
        await asyncio.sleep(60.5)
        assert get.call_args_list.count(call([TOKENS_ROW])) == 1
        assert versions.call_count == 59

        get.side_effect = DamagedStoreError("repair it")
        await api.listing()
        await asyncio.sleep(3)
        assert caplog.text.count("this process keeps those that it knows") == 1

        get.side_effect = None
        store.entries[TOKENS_ROW] = Entry(store.entries[TOKENS_ROW].version, b"\xc1")
        await asyncio.sleep(3)
        assert caplog.text.count("damaged or unreadable") == 1


async def test_a_row_that_becomes_readable_is_used_at_once(api: Api, file: Path, store: FakeStore) -> None:
    """The version stays the same if the node only lacked an encryption key."""
    token = await api.create("shop")
    row = store.entries[TOKENS_ROW]
    store.entries[TOKENS_ROW] = Entry(row.version, b"\xc1")

    async with serve(file, store) as late:
        store.entries[TOKENS_ROW] = row
        await asyncio.sleep(1.1)
        assert await late.status(token) == 200


async def test_a_revocation_works_after_a_change_by_a_node_whose_clock_is_ahead(api: Api, store: FakeStore) -> None:
    """The store would ignore a row with a lower version."""
    token = await api.create("shop")
    store.entries[TOKENS_ROW] = Entry(version_at(2**47), store.entries[TOKENS_ROW].value)

    (await api.revoke("shop")).raise_for_status()

    assert store.entries[TOKENS_ROW].version > version_at(2**47)
    assert await api.status(token) == 401


async def test_the_creation_of_a_client_that_has_gone_is_dropped(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """The creation could otherwise bring back a token that was revoked since."""
    monkeypatch.setattr("kvcore.node.auth.token_store.get_requester", lambda: Requester(is_gone=True))

    assert (await api.post("shop")).status_code == 503
    assert [token["name"] for token in (await api.listing())["data"]] == ["operator"]
