"""Requests on a node whose memory budget is full: large ones wait or get 503, and small ones are served."""

import asyncio
import json
import re
from contextlib import ExitStack
from typing import Any

import pytest

from kvcore.backends.operations import Write
from kvcore.http.routes import batch
from kvcore.node.memory import MemoryClaim, NoMemoryError
from tests.unit.http.nodes import serve_node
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


WAITING = ("write", "many operations")
"""These know their size before they load anything."""


async def fill(server: Server) -> MemoryClaim:
    """Write a large value, and take all the memory for large requests."""
    await server.node.service.write([Write("large", LARGE)])
    holder = MemoryClaim(server.node.memory, is_group=True)
    holder.add(server.node.memory.max_bytes * 7 // 8)
    return holder


def fill_half(server: Server) -> ExitStack:
    """Take all the memory for bodies, including both reserves. `close` frees it."""
    memory, holders = server.node.memory, ExitStack()
    while memory.used_bytes < memory.half_bytes:
        holder = MemoryClaim(memory)
        holder.is_batch = not memory.fits_reserve(0)
        holder.add(memory.max_medium_bytes)
        holders.callback(holder.close)
    return holders


async def check_small_requests(server: Server) -> None:
    """Check that small requests are served."""
    increment = {"data": {"key": "small", "increment": 1}}
    for small in (
        encode("PUT /kv/medium", "x" * 25_000),
        encode("GET /kv/medium"),
        encode("PUT /kv/small", 1),
        encode("PATCH /kv", increment),
    ):
        (transport,) = server.send(small)
        while not transport.written:
            await asyncio.sleep(0)
        assert transport.count_responses(200) == 1


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("name", WAITING)
async def test_requests_of_a_known_size_wait_for_memory(name: str, fast_path: bool) -> None:
    """They hold only their input meanwhile, and small requests are served."""
    async with open_server(fast_path=fast_path) as server:
        holder = fill_half(server)
        transports = server.send(*[REQUESTS[name]] * 3)
        await check_small_requests(server)
        assert not any(transport.written for transport in transports)
        assert server.node.memory.used_bytes - server.node.memory.half_bytes < 3 * 110_000
        holder.close()
        await server.wait_until_idle()
        assert [transport.count_responses(200) for transport in transports] == [1] * 3
        assert not any(b'"status":503' in transport.written for transport in transports)


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("name", WAITING)
async def test_the_wait_for_memory_has_a_deadline(name: str, fast_path: bool) -> None:
    """The request has changed nothing."""
    async with open_server(fast_path=fast_path, limits__read_deadline_s="0.05") as server:
        holder = fill_half(server)
        (transport,) = server.send(REQUESTS[name])
        await server.wait_until_idle()
        holder.close()
        assert transport.count_responses(503) == 1
        assert all(part in transport.written for part in (b"\r\nretry-after: 1\r\n", b'"not-applied"'))
        assert not server.store.entries


@pytest.mark.parametrize("in_process", [True, False])
@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("name", [name for name in REQUESTS if name not in TRANSACTIONS + WAITING])
async def test_a_read_whose_values_do_not_fit_is_refused(name: str, fast_path: bool, in_process: bool) -> None:
    """It does not wait. Small requests are served, and the read succeeds once there is memory."""
    async with open_server(fast_path=fast_path, in_process=in_process, limits__read_deadline_s="600") as server:
        holder = await fill(server)
        transports = server.send(*[REQUESTS[name]] * 3)
        await server.wait_until_idle()
        for transport in transports:
            assert transport.count_responses(503) == 1
            assert all(part in transport.written for part in (b"\r\nretry-after: 1\r\n", b'"not-applied"'))
        await check_small_requests(server)
        holder.close()
        (retry,) = server.send(REQUESTS[name])
        await server.wait_until_idle()
        assert retry.count_responses(200) == 1
        assert len(retry.written) > len(LARGE)


@pytest.mark.parametrize("fast_path", [True, False])
async def test_the_retry_of_a_committed_transaction_is_never_called_not_applied(fast_path: bool) -> None:
    """Only its response does not fit. A client that believed `not-applied` would count a second time."""
    request = REQUESTS["transaction"].replace(b"Host:", b"Idempotency-Key: first\r\nHost:")
    async with open_server(fast_path=fast_path) as server:
        (await fill(server)).close()
        (first,) = server.send(request)
        await server.wait_until_idle()
        holder = MemoryClaim(server.node.memory, is_group=True)
        holder.add(server.node.memory.max_bytes * 7 // 8)
        (retry,) = server.send(request)
        await server.wait_until_idle()
        holder.close()
        assert first.count_responses(200) == 1
        assert retry.count_responses(503) == 1
        assert b'"outcome":"unknown"' in retry.written
        assert server.store.entries["counter"].value == b"1"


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


@pytest.mark.parametrize("path", ["/docs/assets/swagger-ui-bundle.js", "/docs/assets/swagger-ui.css"])
async def test_any_large_response_needs_memory(path: str) -> None:
    """This holds for any route, and under another server."""
    async with serve_node() as (node, client):
        node.memory.add(node.memory.max_bytes * 7 // 8)
        response = await client.get(path)
        assert response.status_code == 503
        assert response.headers["retry-after"] == "1"
        node.memory.add(-node.memory.max_bytes * 7 // 8)
        assert (await client.get(path)).status_code == 200
        assert node.memory.used_bytes == 0


async def test_a_list_of_ids_is_too_short_to_fill_the_memory() -> None:
    """Parsed, 8 MiB of short ids would take 100 MB."""
    async with serve_node() as (_, client):
        response = await client.post("/admin/dead-letters/discard", json={"ids": ["ab"] * 200_000})
        assert response.status_code == 413, response.text
        assert response.json()["limit_bytes"] == 512 << 10


def test_a_batch_is_not_refused_as_a_whole_if_a_write_may_have_been_applied() -> None:
    """The refusal would say `not-applied`."""
    error = NoMemoryError()
    assert batch._refuse_without_memory([error, error]) is not None
    assert batch._refuse_without_memory([error, error.after(may_have_applied=True)]) is None


@pytest.mark.parametrize("fast_path", [True, False])
@pytest.mark.parametrize("name", REQUESTS)
async def test_a_few_large_transfers_leave_memory_for_ordinary_requests(name: str, fast_path: bool) -> None:
    """Slow uploads and downloads hold all the memory for large requests, and another upload waits in the queue."""
    async with open_server(fast_path=fast_path) as server:
        await server.node.service.write([Write("large", LARGE)])
        holder, upload = MemoryClaim(server.node.memory, is_group=True), MemoryClaim(server.node.memory)
        holder.add(server.node.memory.full_bytes)
        waiting = asyncio.create_task(upload.wait_for(16 << 20))

        (transport,) = server.send(REQUESTS[name])
        await server.wait_until_idle()
        assert transport.count_responses(200) == 1
        assert b'"status":503' not in transport.written
        assert not waiting.done()

        holder.close()
        await waiting
        upload.close()


async def test_the_status_names_an_exhausted_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """The metrics and the console work meanwhile, although they are too large for a small request."""
    monkeypatch.setattr("kvcore.http.routes.health.generate_latest", lambda _: b"#" * 300_000)
    async with serve_node() as (node, client):
        node.become_ready()
        holder = MemoryClaim(node.memory, is_group=True)
        holder.add(node.memory.half_bytes)
        assert not (await node.health()).problems
        node.memory.refuse()
        assert (await node.health()).status == "degraded"

        holder.add(node.memory.max_bytes)
        assert (await client.get("/metrics")).status_code == 200
        script = re.findall(r"console/\w+/", (await client.get("/")).text)[0] + "codemirror.js"
        assert (
            len((await client.get(f"/{script}")).raise_for_status().content) < 1000
        )  # a text area instead of the editor
        (problem,) = (await client.get("/admin/cluster")).json()["data"]["problems"]
        assert "limits.buffered_bytes" in problem

        holder.close()
        assert (await node.health()).status == "healthy"
