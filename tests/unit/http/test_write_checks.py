"""`kvcore_check_write`: no way to write misses it."""

import asyncio
import json
import re
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from kvcore.backends.operations import TransactionRequest
from kvcore.config import resolve_mapping
from kvcore.errors import PluginError
from kvcore.http.app import _get_core_litestar
from kvcore.http.routing import KEY_PATH
from kvcore.http.server.fast_path import FastPath
from kvcore.model import Entry, Mutation, version_at
from kvcore.node.instance import Node
from kvcore.node.items import WriteItem
from kvcore.node.runtime import open_node
from kvcore.node.service import KeyValueService
from kvcore.plugin import DeadLetter, Patch, ProposedWrite, RefusedByPluginError, Write, hookimpl
from kvcore.registry import load_plugins
from tests.support.fake_plugins import FakePlugin
from tests.support.fakes import EPOCH_MS
from tests.support.tokens import hash_token
from tests.unit.http.nodes import open_app, serve_node
from tests.unit.http.protocol_harness import ProtocolHarness
from tests.unit.http.test_fast_path import HOST, JSON_TYPE, batch_body, request
from tests.unit.node.test_admin import DeadLetterQueue

SCOPES = {"ada": ["read", "write", "admin"], "bob": ["read", "write"]}
TOKENS = json.dumps([{"name": name, "sha256": hash_token(name).hex(), "scopes": SCOPES[name]} for name in SCOPES])
OLD = version_at(EPOCH_MS - 5000)


class Way(NamedTuple):
    """A request that writes the key "k", which has the value `before`, and the value that the check must see."""

    line: str
    body: bytes | None
    value: bytes | None
    header: str = JSON_TYPE
    condition: str = ""
    refusal: bytes = b"/problems/refused-by-plugin"
    before: bytes = b"1"


PUT = b'{"data":{"key":"k","value":2}}'
OPERATIONS = {b'"put","value":2': b"2", b'"delete"': None, b'"patch","increment":2': b"3"}
WAYS = {
    "PUT /kv": [
        Way("PUT /kv?ack=accepted", PUT, b"2"),
        Way("PUT /kv?ack=stored", PUT, b"2"),
        Way("PUT /kv", PUT, b"2", condition="If-Match: *"),
    ],
    "PUT /kv/{key}": [Way("PUT /kv/k", b"2", b"2")],
    "PUT /raw": [Way("PUT /raw?key=k", b"text", b"text", "Content-Type: text/plain")],
    "DELETE /kv": [Way("DELETE /kv?key=k", None, None), Way("DELETE /kv?key=k", None, None, condition="If-Match: *")],
    "DELETE /kv/{key}": [Way("DELETE /kv/k", None, None)],
    "DELETE /raw": [Way("DELETE /raw?key=k", None, None)],
    "PATCH /kv": [
        Way("PATCH /kv", b'{"data":{"key":"k","increment":2}}', b"3"),
        Way("PATCH /kv", b'{"data":{"key":"k","merge":{"a":1}}}', b'{"a":1}', before=b"{}"),
        Way("PATCH /kv", b'{"data":{"key":"k","ttl":5}}', b"1"),
    ],
    "PATCH /kv/{key}": [
        Way("PATCH /kv/k", b'{"a":1}', b'{"a":1}', "Content-Type: application/merge-patch+json", before=b"{}")
    ],
    "POST /batch": [
        Way("POST /batch", batch_body(("k", operation), atomic=atomic), value)
        for operation, value in OPERATIONS.items()
        for atomic in (False, True)
    ],
    "DELETE /keys": [Way("DELETE /keys?prefix=k", None, None)],
    "POST /history/revert": [Way("POST /history/revert", b'{"key":"k","version":"VERSION"}', b"1")],
    "POST /admin/restore": [
        Way("POST /admin/restore", b'{"entries":[{"key":"k","value":2,"version":"%s"}]}' % OLD.encode(), b"2")
    ],
    "POST /admin/dead-letters/replay": [
        Way("POST /admin/dead-letters/replay", b'{"ids":["1"]}', b"2", refusal=b'"result":"refused"')
    ],
}
WRITE_NO_KEYS = {
    "POST /admin/cache/clear",
    "POST /admin/purge",
    "POST /admin/dead-letters/discard",
    "DELETE /admin/history",
    "POST /admin/tokens",
    "DELETE /admin/tokens",
    "POST /admin/tokens/reset",
}
SKIPS_REFUSED_KEYS = {"POST /undo"}
METHODS_THAT_DO_NOT_WRITE = {"aclose", "read", "read_cached", "scan", "scan_folder"}


class QueueWithLetter(DeadLetterQueue):
    """Has one dead letter, which would write the key "k"."""

    def __init__(self) -> None:
        super().__init__(0)
        self.letters["1"] = DeadLetter("1", Mutation("k", Entry(OLD, b"2")), "refused")


class Guard(FakePlugin):
    """The fakes, and a check that a test can replace. At first it allows everything."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[ProposedWrite] = []
        self.check: Callable[[ProposedWrite], Any] = lambda write: None

    @hookimpl
    def kvcore_queues(self) -> list[Any]:
        return [self.factory("fake", QueueWithLetter)]

    @hookimpl
    def kvcore_check_write(self) -> Callable[[ProposedWrite], Any]:
        def check(write: ProposedWrite) -> Any:
            self.seen.append(write)
            return self.check(write)

        return check


def refuse_k(write: ProposedWrite) -> None:
    """Refuse the key "k", but no prefix."""
    if write.key == "k" and not write.is_prefix:
        raise RefusedByPluginError("k is locked")


@asynccontextmanager
async def open_guarded(check: Callable[[ProposedWrite], Any]) -> AsyncIterator[tuple[Node, Any, Guard]]:
    """Yield a node with a queue and no worker, in which the key "k" has the value 1."""
    guard = Guard()
    async with open_app(guard, queue__backend="fake", auth__tokens=TOKENS) as (node, app):
        await node.service.write([Write("k", b"1")], ack="stored")
        guard.check = check
        yield node, app, guard
        assert not node.tasks.problem


async def prepare(node, guard, key, way):
    """Give a key the value that a way of writing needs, and return its version."""
    check, guard.check = guard.check, lambda write: None
    await node.service.write([Write(key, way.before)], ack="stored")
    guard.check = check
    guard.seen.clear()
    return guard.opened["FakeStore"].entries[key].version


async def is_unchanged(node: Node, guard: Guard, value: bytes = b"1") -> bool:
    """Return True if the cache and the store have this value for "k", and nothing is queued."""
    reads: list[Any] = [await node.service.read(["k"], from_store=from_store) for from_store in (False, True)]
    queue: QueueWithLetter = guard.opened["QueueWithLetter"]
    return (
        all(result.entry and (result.entry.value, result.entry.expires_at_ms) == (value, None) for (result,) in reads)
        and "publish" not in queue.faults.calls
        and "1" in queue.letters
    )


@pytest.mark.parametrize("fast_path", [False, True])
async def test_every_way_to_write_is_refused(fast_path: bool) -> None:
    """The check sees the key, the value and the caller. A new route must be added here."""
    routes = _get_core_litestar().route_handler_method_map
    unsafe = {
        f"{method} {path.replace(KEY_PATH, '/kv/{key}')}"
        for path, handlers in routes.items()
        for method in handlers.keys() - {"GET", "HEAD", "OPTIONS"}
    }
    assert unsafe - WRITE_NO_KEYS - SKIPS_REFUSED_KEYS == WAYS.keys()
    async with open_guarded(refuse_k) as (node, app, guard):
        harness = ProtocolHarness(app=app, connections=1000, memory=node.memory)
        if fast_path:
            harness.connections.fast_path = FastPath(app, node, harness.connections.tasks)
        for way in (way for ways in WAYS.values() for way in ways):
            version = await prepare(node, guard, "k", way)
            headers = tuple(filter(None, (HOST, "Authorization: Bearer ada", way.header, way.condition)))
            body = way.body and way.body.replace(b"VERSION", version.encode())
            _, transport = harness.connect(request(way.line, body, headers))
            while not transport.written or harness.connections.tasks:
                await asyncio.sleep(0.001)  # in virtual time
            assert way.refusal in transport.written, (way, transport.written)
            assert b"'fake' refuses this write: k is locked" in transport.written, way
            assert [(write.key, write.value, write.caller) for write in guard.seen[-1:]] == [("k", way.value, "ada")]
            assert await is_unchanged(node, guard, way.before), way


@pytest.mark.parametrize("fast_path", [False, True])
async def test_every_way_to_write_under_kvcore_needs_the_scope_admin(fast_path: bool) -> None:
    """With that scope, each request gets as far as the check of the plugin."""

    def refuse(write: ProposedWrite) -> None:
        raise RefusedByPluginError("no")

    async with open_guarded(refuse) as (node, app, guard):
        harness = ProtocolHarness(app=app, connections=1000, memory=node.memory)
        if fast_path:
            harness.connections.fast_path = FastPath(app, node, harness.connections.tasks)
        for way in (way for ways in WAYS.values() for way in ways):
            version = await prepare(node, guard, "kvcore/k", way)
            line = re.sub(r"(?<=[/=])k$", "kvcore/k", way.line)
            body = way.body and way.body.replace(b'"k"', b'"kvcore/k"').replace(b"VERSION", version.encode())
            for token, problem in (("bob", b"/problems/forbidden"), ("ada", way.refusal)):
                headers = tuple(filter(None, (HOST, f"Authorization: Bearer {token}", way.header, way.condition)))
                _, transport = harness.connect(request(line, body, headers))
                while not transport.written or harness.connections.tasks:
                    await asyncio.sleep(0.001)  # in virtual time
                assert problem in transport.written, (way, transport.written)


@pytest.mark.parametrize(
    ("prefix", "status"),
    [("", 403), ("k", 403), ("kvcore", 403), ("kvcore/", 403), ("kvcore/a", 403), ("kvcore-", 200), ("ka", 200)],
)
async def test_a_prefix_that_includes_keys_under_kvcore_needs_the_scope_admin(prefix: str, status: int) -> None:
    """That holds for deleting the prefix and for undoing the deletion, but not for listing it."""
    ada, bob = ({"Authorization": f"Bearer {name}"} for name in SCOPES)
    async with serve_node(FakePlugin(), auth__tokens=TOKENS) as (node, client):
        await node.service.write([Write(key, b"1") for key in ("kvcore/a", "kvcore-a", "ka")])
        assert (await client.get("/keys", params={"prefix": prefix}, headers=bob)).status_code == 200
        deleted = (await client.delete("/keys", params={"prefix": prefix}, headers=ada)).json()
        undo = {"id": deleted["data"]["deletion_id"]}
        assert (await client.post("/undo", json=undo, headers=bob)).status_code == status
        assert (await client.post("/undo", json=undo, headers=ada)).status_code == 200
        assert (await client.delete("/keys", params={"prefix": prefix}, headers=bob)).status_code == status
        assert (await client.get("/kv/kvcore/a", headers=bob)).status_code == 200


async def test_every_method_of_the_service_is_checked() -> None:
    """Plugins write through these. A new method must be added here."""
    async with open_guarded(refuse_k) as (node, _, guard):
        service, write = node.service, Write("k", b"2")

        async def serve_write() -> object:
            item = WriteItem(write)
            await service.serve_writes([item], None, "ada")
            return item.result

        calls = {
            "serve_writes": serve_write(),
            "write": service.write([write], caller="ada"),
            "patch": service.patch([Patch("k", 1)], caller="ada"),
            "transact": service.transact([Write("other", b"1"), write], caller="ada"),
            "transact_many": service.transact_many([TransactionRequest([write], caller="ada")]),
            "revert": service.revert("k", guard.opened["FakeStore"].entries["k"].version, caller="ada"),
            "delete_prefix": service.delete_prefix("", limit=10, caller="ada"),
            "restore": service.restore({"k": Entry(OLD, b"2")}, caller="ada"),
        }
        results = await asyncio.gather(*calls.values(), return_exceptions=True)
        assert {type(result[0] if isinstance(result, list) else result) for result in results} == {RefusedByPluginError}
        assert {write.caller for write in guard.seen[1:]} == {"ada"}
        assert await is_unchanged(node, guard)
        assert [item.key for item in (await service.scan("", limit=10)).items] == ["k"]
    assert {name for name in vars(KeyValueService) if name[0] != "_"} - METHODS_THAT_DO_NOT_WRITE == {*calls, "undo"}


async def test_an_undo_skips_the_keys_that_are_refused() -> None:
    """The checks never see the rows of the history."""
    async with open_guarded(lambda write: None) as (node, _, guard):
        deletion_id = (await node.service.delete_prefix("", limit=10)).deletion_id or ""
        guard.check = refuse_k
        result = await node.service.undo(deletion_id, caller="ada")
        assert result.undone == 0
        assert [key.reason for key in result.skipped] == ["refused"]
        assert guard.seen[-1].value == b"1"
        assert guard.seen[-1].caller == "ada"
        assert {write.key for write in guard.seen} == {"", "k"}
        guard.check = lambda write: None
        assert (await node.service.undo(deletion_id)).undone == 1


async def test_an_undo_holds_no_locks_while_plugins_check_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """A page has up to 1,000 keys. Other writes must not wait while each of them is checked."""
    async with open_guarded(lambda write: None) as (node, _, guard):
        deletion_id = (await node.service.delete_prefix("", limit=10)).deletion_id or ""
        history, checks_in_commits = node.service.deletions._store, list[int]()
        transact = history.committer._transact_heavy

        async def count_checks(*arguments: Any) -> None:
            before = len(guard.seen)
            await transact(*arguments)
            checks_in_commits.append(len(guard.seen) - before)

        monkeypatch.setattr(history.committer, "_transact_heavy", count_checks)
        guard.seen.clear()
        assert (await node.service.undo(deletion_id)).undone == 1
        assert len(guard.seen) == 1
        assert set(checks_in_commits) == {0}


@pytest.mark.parametrize("refused", ["the prefix", "a key on a later page", "a queued key"])
async def test_a_refused_deletion_by_prefix_deletes_nothing_and_sets_no_fence(refused: str) -> None:
    """A fence would drop the queued writes that the cache has lost."""

    def check(write: ProposedWrite) -> None:
        key = {"the prefix": "", "a key on a later page": "k", "a queued key": "queued"}[refused]
        if write.value is None and (write.key, write.is_prefix) == (key, not key):
            raise RefusedByPluginError("no")

    async with open_guarded(check) as (node, _, guard):
        await node.service.write([Write("a", b"1")], ack="stored")
        await node.service.write([Write("queued", b"1")], ack="accepted")
        with pytest.raises(RefusedByPluginError):
            await node.service.delete_prefix("", limit=1, ack="stored")
        assert "fence" not in guard.opened["FakeStore"].faults.calls
        assert {item.key for item in (await node.service.scan("", limit=10)).items} >= {"a", "k"}


async def test_a_retry_gets_its_first_result_although_the_check_has_changed() -> None:
    """An applied request is not reported as refused, and a refused one is not applied later."""
    async with open_guarded(lambda write: None) as (node, _, guard):
        operations: list[Any] = [Write("k", b"5"), Patch("k", 1)]
        first = await node.service.transact(operations, idempotency_key=b"applied")
        assert [write.value for write in guard.seen[1:]] == [b"6"]
        guard.check = refuse_k
        assert await node.service.transact(operations, idempotency_key=b"applied") == first
        for _ in range(2):
            with pytest.raises(RefusedByPluginError, match=r"operation 1: .*k is locked"):
                await node.service.transact(operations, idempotency_key=b"refused")
            guard.check = lambda write: None


@pytest.mark.parametrize("bug", [lambda: 1 / 0, sys.exit, lambda: False])
async def test_a_check_that_crashes_refuses_only_its_write(
    bug: Callable[[], object], caplog: pytest.LogCaptureFixture
) -> None:
    """The log names the plugin, and is not flooded."""
    async with open_guarded(lambda write: bug() if write.key == "k" else None) as (node, _, _):
        writes = await node.service.write([Write("k", b"2"), Write("other", b"2")])
        patches = await node.service.patch([Patch("k", 1), Patch("counter", 1)])
    assert [isinstance(result, RefusedByPluginError) for result in [*writes, *patches]] == [True, False, True, False]
    assert caplog.text.count("the plugin 'fake' crashed") == 1


@pytest.mark.parametrize("hooks", [{"kvcore_check_write": lambda: 1 / 0}, {"kvcore_unknown": lambda: None}])
async def test_a_node_does_not_start_without_the_check_of_a_broken_plugin(hooks: dict[str, Any]) -> None:
    """It would accept writes that the plugin refuses."""
    functions = {"kvcore_check_write": lambda: refuse_k} | hooks
    plugin = SimpleNamespace(**{name: hookimpl(function) for name, function in functions.items()})
    plugins = load_plugins(extra=[("bad", plugin)])
    with pytest.raises(PluginError, match="'bad'"):
        async with open_node(resolve_mapping(plugins, {"profile": "memory"}), plugins):
            pass
