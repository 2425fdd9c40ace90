"""Requests on a node whose memory budget is full: large ones wait or get 503, and small ones are served."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from kvcore.http.routes import batch
from kvcore.node.memory import MemoryReservation, NoRoomError
from kvcore.node.service import Write
from tests.unit.http.nodes import serve_node
from tests.unit.http.protocol_harness import CLOSE
from tests.unit.http.test_fast_path import Server, open_server

LARGE = json.dumps({"text": "x" * 300_000}).encode()
RENEW = {"op": "patch", "key": "large", "ttl": None}
COUNT = {"op": "patch", "key": "counter", "increment": 1}
GET = {"op": "get", "key": "large"}


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, because large bodies and files are read in threads."""
    return "asyncio"


def encode(line: str, body: Any = None) -> bytes:
    """Return a request."""
    head = f"{line} HTTP/1.1\r\nHost: localhost\r\n".encode()
    if body is None:
        return head + b"\r\n"
    data = json.dumps(body).encode()
    return head + b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(data), data)


REQUESTS = {
    "read": encode("GET /kv/large"),
    "read of a version": encode(f"GET /kv/large?min_version={'0' * 11}1{'0' * 12}"),
    "write": encode("PUT /kv/other", "x" * 100_000),
    "patch": encode("PATCH /kv", {"data": {"key": "large", "ttl": None}}),
    "batch of gets": encode("POST /batch", {"operations": [GET]}),
    "batch of patches": encode("POST /batch", {"operations": [RENEW]}),
    "many operations": encode("POST /batch", {"operations": [{"op": "get", "key": str(n)} for n in range(200)]}),
    "transaction": encode("POST /batch", {"operations": [COUNT, GET], "atomic": True}),
    "listing": encode("GET /keys?values=true"),
}
TRANSACTIONS = ("patch", "batch of patches", "transaction")


async def fill(server: Server) -> MemoryReservation:
    """Write a large value, and take all the room for large requests."""
    await server.node.service.write([Write("large", LARGE)])
    holder = MemoryReservation(server.node.memory)
    assert holder.take(server.node.memory.spare_bytes)
    return holder


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("name", [name for name in REQUESTS if name not in TRANSACTIONS])
async def test_large_requests_wait_for_room(name: str, fast_path: bool) -> None:
    """They hold no values meanwhile, and each takes effect once."""
    async with open_server(fast_path=fast_path) as server:
        holder = await fill(server)
        transports = server.send(*[REQUESTS[name]] * 3)
        for small in (encode("PUT /kv/small", 1), encode("PATCH /kv", {"data": {"key": "small", "increment": 1}})):
            (transport,) = server.send(small)
            while not transport.written:
                await asyncio.sleep(0)
            assert transport.count_responses(200) == 1
        assert not any(transport.written for transport in transports)
        assert server.node.memory.reserved_bytes - holder.size_bytes < len(LARGE)
        holder.close()
        await server.wait_until_idle()
        assert [transport.count_responses(200) for transport in transports] == [1] * 3
        assert not any(b'"status":503' in transport.written for transport in transports)


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("name", [name for name in REQUESTS if name not in TRANSACTIONS])
async def test_a_request_that_finds_no_room_is_refused(name: str, fast_path: bool) -> None:
    """It has changed nothing, and the requests behind it do not wait as long again."""
    async with open_server(fast_path=fast_path, limits__read_deadline_s="0.05") as server:
        holder = await fill(server)
        before = dict(server.store.entries)
        (transport,) = server.send(REQUESTS[name] * 2)
        await server.wait_until_idle()
        holder.close()
        assert transport.count_responses(503) == transport.written.count(b"HTTP/1.1 ") == 1
        assert all(part in transport.written for part in (b"\r\nretry-after: 1\r\n", b'"not-applied"', CLOSE))
        assert server.store.entries == before


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("name", TRANSACTIONS)
async def test_a_transaction_whose_response_does_not_fit_is_refused(name: str, fast_path: bool) -> None:
    """It has changed nothing. The refusal is not saved, so a retry with the same idempotency key succeeds."""
    header = b"" if name == "batch of patches" else b"Idempotency-Key: first\r\n"
    request = REQUESTS[name].replace(b"Host:", header + b"Host:")
    async with open_server(fast_path=fast_path) as server:
        holder = await fill(server)
        before = dict(server.store.entries)
        (refused,) = server.send(request)
        await server.wait_until_idle()
        holder.close()
        assert all(part in refused.written for part in (b'"status":503', b'"not-applied"'))
        assert server.store.entries == before
        (retry,) = server.send(request)
        await server.wait_until_idle()
        assert retry.count_responses(200) == 1
        assert b'"status":503' not in retry.written


async def test_a_group_parses_only_the_batches_that_have_room() -> None:
    """Many requests together have more room than one, but their operations must not all get it in turn."""
    async with open_server() as server:
        holder = await fill(server)
        transports = server.send(*[REQUESTS["many operations"]] * 20)
        await server.harness.run()
        assert server.node.memory.reserved_bytes == holder.size_bytes
        holder.close()
        await server.wait_until_idle()
        assert all(transport.count_responses(200) for transport in transports)


@pytest.mark.parametrize("path", ["/docs/assets/swagger-ui-bundle.js", "/docs/assets/swagger-ui.css"])
async def test_a_large_response_that_was_not_reserved_needs_room_too(path: str) -> None:
    """This holds for any route, and under another server."""
    async with serve_node() as (node, client):
        holders = [MemoryReservation(node.memory) for _ in range(2)]
        for holder in holders:
            holder.add(node.memory.max_reserved_bytes // 2)
        response = await client.get(path)
        assert (response.status_code, response.headers["retry-after"]) == (503, "1")
        holders[0].close()
        assert (await client.get(path)).status_code == 200
        assert node.memory.used_bytes == holders[1].size_bytes


async def test_a_list_of_ids_is_too_short_to_fill_the_memory() -> None:
    """Parsed, 8 MiB of short ids would take 100 MB."""
    async with serve_node() as (_, client):
        response = await client.post("/admin/dead-letters/discard", json={"ids": ["ab"] * 200_000})
        assert (response.status_code, response.json()["limit_bytes"]) == (413, 512 << 10)


def test_a_batch_is_not_refused_as_a_whole_if_a_write_may_have_been_applied() -> None:
    """The refusal would say `not-applied`."""
    error = NoRoomError(1)
    assert batch._refuse_without_room([error, error]) is not None
    assert batch._refuse_without_room([error, error.after(may_have_applied=True)]) is None
