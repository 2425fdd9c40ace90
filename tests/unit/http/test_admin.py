"""The administration: dead letters, the queue, restoring entries, and what holds for all of its operations."""

import logging
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

import kvcore_queue_memory
from kvcore.backends.factory import BackendFactory
from kvcore.backends.queue import DeadLetter
from kvcore.hookspecs import hookimpl
from kvcore.model import ZERO, Entry, Mutation, version_at
from kvcore.node.instance import Node
from tests.support.fake_plugins import FakePlugin
from tests.support.fakes import EPOCH_MS
from tests.support.tokens import bearer, new_token, write_token_file
from tests.unit.http.nodes import serve_node

OLD = version_at(EPOCH_MS - 86_400_000)


class MemoryQueuePlugin(FakePlugin):
    """Provides a queue that keeps dead letters, too."""

    @hookimpl
    def kvcore_queues(self) -> Iterable[BackendFactory[Any]]:
        return [*super().kvcore_queues(), kvcore_queue_memory.FACTORY]


@asynccontextmanager
async def serve_with_worker(**settings: Any) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    """Yield a node with a worker, a queue in memory and a fake store, and a client."""
    async with serve_node(MemoryQueuePlugin(), queue__backend="memory", worker__in_node="true", **settings) as (
        node,
        client,
    ):
        yield node, client


def add_dead_letters(node: Node, *letters: DeadLetter) -> None:
    """Put dead letters into the queue."""
    node.tiers["queue"].backend._dead_letters.update({letter.id: letter for letter in letters})


def status_and_type(response: httpx.Response) -> tuple[int, str]:
    """Return the status and the type of a refusal."""
    return response.status_code, response.json()["type"]


async def list_documented_requests(client: httpx.AsyncClient, method: str) -> list[tuple[str, Any]]:
    """Return the paths of a method in the OpenAPI document, each with an example of its body."""
    schema = (await client.get("/docs/openapi.json")).json()
    operations = {path: methods[method] for path, methods in schema["paths"].items() if method in methods}

    def example(operation: dict[str, Any]) -> Any:
        return operation["requestBody"]["content"]["application/json"]["example"]

    requests = [
        (path, example(operations[path]) if method == "post" else None) for path in operations if "{" not in path
    ]
    assert requests
    return requests


async def test_every_post_is_read_strictly() -> None:
    """A web page can make a browser send other content types, so only JSON is accepted."""
    async with serve_with_worker() as (_, client):
        for path, example in await list_documented_requests(client, "post"):
            for content_type in ("text/plain", "application/x-www-form-urlencoded", ""):
                response = await client.post(path, content=b"{}", headers={"content-type": content_type})
                assert status_and_type(response) == (415, "/problems/unsupported-media-type"), path
            for body in ("", "[]", "null", '{"unknown": 1}', '{"ids": []}', '{"entries": []}', '{"operations": []}'):
                response = await client.post(path, content=body, headers={"content-type": "application/json"})
                assert response.status_code == 400, path
            condition = {"if-none-match": '"a"' if path == "/history/revert" else "*"}  # a revert is a write of one key
            for response in (
                await client.post(path, json=example, headers=condition),
                await client.post(f"{path}?unknown=1", json=example),
            ):
                assert status_and_type(response) == (400, "/problems/invalid-request"), path


async def test_every_administration_request_is_checked_and_not_cached(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each change is logged once, with who has asked for it."""
    caplog.set_level(logging.INFO, logger="kvcore.admin")
    token = new_token()
    async with serve_with_worker(auth__file=str(write_token_file(tmp_path, operator=token))) as (_, client):
        client.headers.update(bearer(token))
        for method in ("get", "post"):
            # In this order, the reset of the tokens comes before there is a token that it would refuse to remove.
            for path, example in sorted(await list_documented_requests(client, method), reverse=True):
                if not path.startswith("/admin/"):
                    continue
                caplog.clear()
                response = await client.request(method, path, json=example)
                assert response.status_code == 200, path
                assert response.headers["cache-control"] == "no-store", path
                lines = [record.getMessage() for record in caplog.records if record.name == "kvcore.admin"]
                assert ["operator" in line for line in lines] == [True] * (method == "post"), path
                response = await client.request(method, path, json=example, headers={"if-match": "*"})
                assert status_and_type(response) == (400, "/problems/invalid-request"), path


async def test_a_change_that_fails_is_logged_too(caplog: pytest.LogCaptureFixture) -> None:
    """It may have been done in part."""
    caplog.set_level(logging.INFO, logger="kvcore.admin")
    async with serve_with_worker() as (node, client):
        node.tiers["cache"].backend.faults.always = "before"
        response = await client.post("/admin/cache/clear", json={})
    assert status_and_type(response) == (503, "/problems/unavailable")
    (line,) = [record.getMessage() for record in caplog.records if record.name == "kvcore.admin"]
    assert "UnavailableError" in line


async def test_the_queue_shows_its_depth_and_lag() -> None:
    """What a queue does not know is null."""
    async with serve_with_worker() as (node, client):
        add_dead_letters(node, DeadLetter("1", Mutation("k", Entry(OLD)), "refused"))
        assert (await client.get("/admin/queue/lag")).json()["data"]["lag_s"] > 0
        channel = {"waiting": 0, "unacked": 0, "consumers": 1}
        expected = {"channels": {"writes": channel, "refreshes": channel}, "dead_letters": 1}
        assert (await client.get("/admin/queue")).json() == {"data": expected}
    async with serve_node(FakePlugin(), queue__backend="fake") as (_, client):
        stats = (await client.get("/admin/queue")).json()["data"]
        assert stats["channels"]["writes"]["consumers"] is None
        assert stats["dead_letters"] is None


async def test_a_write_that_the_store_refuses_can_be_replayed() -> None:
    """Only a queued one is listed, with its reason and value. It is gone when it is stored."""
    async with serve_with_worker() as (node, client):
        store = node.tiers["store"].backend
        store.rejected_values.add(b"[1]")
        refused = await client.put("/kv?ack=stored", json={"data": {"key": "key", "value": [1]}})
        assert status_and_type(refused) == (400, "/problems/rejected-by-store")
        await node.tiers["queue"].backend.probe(Mutation("key", Entry(OLD, b"[1]")))
        (line,) = (await client.get("/admin/dead-letters")).json()["data"]
        assert line["key"] == "key"
        assert line["reason"] == "poison"
        assert line["size"] == 3
        letter = (await client.get(f"/admin/dead-letters/{line['id']}")).json()["data"]
        assert letter == line | {"value": [1]}
        store.rejected_values.clear()
        replayed = await client.post("/admin/dead-letters/replay", json={"ids": [line["id"], "unknown"]})
        results = [{"id": line["id"], "key": "key", "result": "stored"}]
        assert replayed.json() == {"data": {"replayed": 1, "results": results}}
        assert store.entries["key"].version == line["version"]
        assert (await client.get("/admin/dead-letters")).json() == {"data": []}


@pytest.mark.parametrize(
    ("mutation", "expected"),
    [
        (Mutation("k", Entry(OLD, b"\xff", "image/png")), {"op": "put", "media_type": "image/png", "value_base64": "/w=="}),
        (Mutation("k", Entry(OLD, b"{not json")), {"media_type": "application/json", "value_base64": "e25vdCBqc29u"}),
        (Mutation("k", Entry(OLD, b"null")), {"value": None, "expires_at": None}),
        (Mutation("k", Entry(OLD)), {"op": "delete", "media_type": None, "size": 0}),
        (Mutation("k", Entry(OLD, b"1", expires_at_ms=0)), {"expires_at": "1970-01-01T00:00:00Z", "value": 1}),
    ],
)  # fmt: skip
async def test_a_dead_letter_shows_what_it_carries(mutation: Mutation, expected: dict[str, Any]) -> None:
    """A value is shown as JSON only if it is valid JSON. A delete has no value."""
    async with serve_with_worker() as (node, client):
        add_dead_letters(node, DeadLetter("1", mutation, "refused"))
        letter = (await client.get("/admin/dead-letters/1")).json()["data"]
    values = {"value", "value_base64"}
    assert {name: letter[name] for name in letter.keys() & (expected.keys() | values)} == expected


async def test_a_dead_letter_may_have_any_id() -> None:
    """The id is taken from the path as it was sent, and only percent-decoded."""
    ids = ["a/0", "/a", "a//b", "a/", "..", "a b?c#d%25", "ключ", "null", "\0"]
    async with serve_with_worker() as (node, client):
        add_dead_letters(
            node, *(DeadLetter(letter_id, Mutation("k", Entry(OLD, b"1")), "refused") for letter_id in ids)
        )
        for letter_id in ids:
            encoded = "".join(f"%{byte:02X}" for byte in letter_id.encode())
            response = await client.get(
                httpx.URL("http://localhost", raw_path=f"/admin/dead-letters/{encoded}".encode())
            )
            assert response.json()["data"]["id"] == letter_id


async def test_the_oldest_dead_letters_are_listed_and_discarded_first() -> None:
    """`limit` is from 1 to 1000."""
    async with serve_with_worker() as (node, client):
        add_dead_letters(node, *(DeadLetter(str(n), Mutation(f"k{n}", Entry(OLD, b"1")), "refused") for n in range(5)))
        letters = (await client.get("/admin/dead-letters?limit=3")).json()["data"]
        assert [letter["key"] for letter in letters] == ["k0", "k1", "k2"]
        for limit in ("0", "1001"):
            assert (await client.get(f"/admin/dead-letters?limit={limit}")).status_code == 400
        discarded = await client.post("/admin/dead-letters/discard", json={"ids": [letter["id"] for letter in letters]})
        assert discarded.json() == {"data": {"discarded": 3}}
        assert [letter["key"] for letter in (await client.get("/admin/dead-letters")).json()["data"]] == ["k3", "k4"]


@pytest.mark.parametrize(
    "change",
    [
        {"version": ZERO},
        {"version": None},
        {"expires_at": "2030-01-01T00:00:00"},
        {"value_base64": "AA=="},
        {"media_type": "image/png"},
        {"key": "other"},
        {"ttl": 60},
    ],
    ids=str,
)
async def test_an_invalid_entry_is_refused_with_its_position(change: dict[str, Any]) -> None:
    """The request is refused as a whole, and nothing is restored."""
    async with serve_node(FakePlugin()) as (node, client):
        entries = [{"key": key, "value": 1, "version": OLD} for key in ("other", "key")]
        response = await client.post("/admin/restore", json={"entries": [entries[0], entries[1] | change]})
        assert status_and_type(response) == (400, "/problems/invalid-request")
        assert "$.entries[1]" in response.json()["detail"]
        assert not node.tiers["store"].backend.entries
