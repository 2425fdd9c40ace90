"""A burst of work may be slow itself, but small requests are served meanwhile."""

import asyncio
import json
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any, cast
from unittest.mock import patch

import pytest
import uvloop

from kvcore.backends.operations import Requester, Write
from kvcore.config.settings import LimitSettings
from kvcore.errors import OverloadedError
from kvcore.http.server.fast_path import FastPath
from kvcore.http.server.protocol import HttpProtocol
from kvcore.http.server.uvicorn_adapter import UvicornServer
from kvcore.http.turns import Turns
from kvcore.node.changes.blocks import Encoding
from kvcore.node.instance import Node
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import CURRENT_REQUESTER
from kvcore.node.tuning import TierTuning, Tuning
from kvcore.system.semaphore import WeightedSemaphore
from kvcore.testing.waiting import eventually
from tests.support.idle import expect_idle_at_end
from tests.unit.http.nodes import open_app, serve_node
from tests.unit.http.protocol_harness import CHUNKED, GET, FakeTransport, ProtocolHarness
from tests.unit.http.test_fast_path import open_server
from tests.unit.http.test_memory import encode

KEYS = [f"a/{number:03}" for number in range(500)]
BURSTS = {
    "listings": encode("GET /keys?limit=200"),
    "listings with values": encode("GET /keys?values=true"),
    "folders": encode("GET /keys?delimiter=/"),
    "history": encode("GET /history?key=a/001"),
    "lists of deletions": encode("GET /deletions"),
    "deletions": encode("DELETE /keys?prefix=a/&limit=5"),
    "erasures": encode("DELETE /admin/history?prefix=a/"),
    "batches": encode("POST /batch", {"operations": [{"op": "get", "key": key} for key in KEYS]}),
}


@asynccontextmanager
async def open_filled() -> AsyncIterator[tuple[Node, ProtocolHarness]]:
    """Yield a node that has `KEYS`. Its store is in memory, so no call to the store lets other tasks run."""
    async with open_app() as (node, app):
        await node.service.write([Write(key, b"1") for key in KEYS])
        harness = ProtocolHarness(app=app, connections=1000, memory=node.memory)
        harness.connections.fast_path = FastPath(app, node, harness.connections.tasks)
        yield node, harness


@pytest.mark.parametrize("name", BURSTS)
async def test_a_small_read_overtakes_a_burst(name: str) -> None:
    """The read arrives last. All requests of the burst succeed too, but only a few in each iteration of the loop."""
    async with open_filled() as (_, harness):
        burst = [harness.connect(BURSTS[name])[1] for _ in range(40)]
        _, small = harness.connect(encode("GET /kv/a/001"))
        served_at: dict[FakeTransport, int] = {}
        iteration = 0
        while harness.connections.tasks:
            await asyncio.sleep(0)
            iteration += 1
            served_at = {transport: iteration for transport in (*burst, small) if transport.writes} | served_at

        assert all(transport.count_responses(200) for transport in burst)
        assert max(Counter(map(served_at.get, burst)).values()) <= 8
        assert served_at[small] < served_at[burst[-1]]


@pytest.mark.parametrize("fast_path", [True, False])
async def test_a_burst_of_batches_leaves_space_in_the_batchers(fast_path: bool) -> None:
    """Together, the batches have more keys than may wait for a backend."""
    async with open_server(fast_path=fast_path) as server:
        transports = server.send(*[BURSTS["batches"]] * 22, encode("GET /kv/small"))
        await server.wait_until_idle()
        assert all(b'"status":404' in transport.written for transport in transports)
        assert not any(b'"status":503' in transport.written for transport in transports)


@expect_idle_at_end()
async def test_the_wait_for_a_turn_is_limited() -> None:
    """Waiting requests leave a part of `limits.concurrent_requests` free, and other kinds of work do not wait."""
    turns, loop = Turns(LimitSettings(concurrent_requests=4), Metrics()), asyncio.get_running_loop()

    async def measure_refusal() -> int:
        started_at = loop.time()
        with pytest.raises(OverloadedError):
            await turns.listing(1000).__aenter__()
        return round(loop.time() - started_at)  # of virtual time

    async with turns.listing(1000), turns.listing(1000), turns.listing(10), turns.deletion():
        assert await asyncio.gather(*(measure_refusal() for _ in range(4))) == [14, 14, 14, 0]


@expect_idle_at_end()
async def test_a_client_that_has_given_up_gets_no_turn() -> None:
    """Otherwise its retry would wait behind its own first attempt."""
    turns = Turns(LimitSettings(), Metrics())

    async def wait_and_leave() -> None:
        CURRENT_REQUESTER.set(lambda: Requester(is_gone=True))
        await turns.listing(1000).__aenter__()

    async with turns.listing(1000), turns.listing(1000):
        waiter = asyncio.create_task(wait_and_leave())
        await asyncio.sleep(10)  # in virtual time
    with pytest.raises(OverloadedError):
        await waiter


@pytest.mark.parametrize("iterations", [0, 1])
async def test_a_cancelled_waiter_passes_its_turn_on(iterations: int) -> None:
    """The waiter is cancelled just before or just after it has got the turn."""
    semaphore = WeightedSemaphore(1)
    await semaphore.acquire()
    first, second = asyncio.create_task(semaphore.acquire(5)), asyncio.create_task(semaphore.acquire())
    await asyncio.sleep(0)

    semaphore.release()
    for _ in range(iterations):
        await asyncio.sleep(0)
    first.cancel()

    await asyncio.wait_for(second, timeout=1)
    assert semaphore.is_full


@pytest.mark.parametrize(
    "slow",
    [encode("PUT /kv/a", 1), encode("PATCH /kv", {"data": {"key": "a", "increment": 1}}), encode("GET /keys")],
    ids=["write", "transaction", "listing"],
)
async def test_slow_writes_and_listings_do_not_stop_reads(slow: bytes) -> None:
    """Writes open a circuit breaker of their own, which the health check shows. Listings open none."""
    async with open_server(tuning=Tuning(store=TierTuning(failures=1, recovery_s=600))) as server:
        server.store.faults.always = "hang"
        assert await server.statuses(slow) == [503]
        server.store.faults.heal()

        transaction = encode("POST /batch", {"operations": [{"op": "get", "key": "b"}], "atomic": True})
        assert await server.statuses(encode("GET /kv/b"), transaction) == [404, 200]
        expected = ("closed", [200]) if slow.startswith(b"GET") else ("open", [503])
        assert (server.node.tiers["store"].breaker_state.value, await server.statuses(slow)) == expected


@pytest.mark.parametrize("from_beginning", [False, True])
async def test_watchers_share_a_page_only_with_their_equals(from_beginning: bool) -> None:
    """A page is built once for each prefix and format. The prefix is what the token of a watcher was checked for."""
    keys, join = [*KEYS, "b/1"], Encoding.join
    kinds = [(prefix, values) for prefix in ("", "a/", "a/1", "b/") for values in (True, False)]
    async with serve_node() as (node, client):
        after = "beginning" if from_beginning else (await client.get("/changes")).json()["cursor"]
        await node.service.write([Write(key, b"1") for key in keys])

        async def watch(prefix: str, values: bool) -> None:
            page = (await client.get("/changes", params={"prefix": prefix, "values": values, "after": after})).json()
            assert [change["key"] for change in page["data"]] == [key for key in keys if key.startswith(prefix)]
            assert {"value" in change for change in page["data"]} == {values}

        with patch.object(Encoding, "join", autospec=True, side_effect=join) as spy:
            await asyncio.gather(*(watch(*kind) for kind in kinds * 5))
        assert spy.call_count == len(kinds)
        assert node.memory.used_bytes == 0


async def test_long_pages_are_sent_in_several_iterations() -> None:
    """The clients read at once, so nothing else would interrupt the sending of these 20 MB."""
    async with open_filled() as (node, harness):
        assert node.feed is not None
        after = (await node.feed.read(None, "")).position
        await node.service.write([Write("large", json.dumps("x" * 1_000_000).encode())])
        transports = [harness.connect(encode(f"GET /changes?values=true&after={after}"))[1] for _ in range(20)]
        sent_bytes: list[int] = []

        def measure() -> None:
            sent_bytes.append(sum(len(transport.written) for transport in transports))

        def write(data: bytes) -> None:
            if not transports[0].writes:
                asyncio.get_running_loop().call_soon(measure)
            transports[0].writes.append(data)

        with patch.object(transports[0], "write", write):
            await asyncio.gather(*harness.connections.tasks)
        measure()
        assert sent_bytes[0] < 5_000_000 < 20_000_000 < sent_bytes[1]


@pytest.mark.parametrize(("extension", "count"), [(b"", 20_000), (b";a=b" * 2000, 200)], ids=["tiny", "extensions"])
async def test_costly_chunks_are_parsed_in_several_iterations(extension: bytes, count: int) -> None:
    """The socket is not read meanwhile. The body arrives unchanged, and the next request is served too."""
    body, received = bytes(number % 251 for number in range(count)), bytearray()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        async def record() -> Any:
            event = await receive()
            received.extend(event["body"])
            return event

        await harness.app(scope, record, send)

    harness = ProtocolHarness(app=app)
    chunks = b"".join(b"1%s\r\n%c\r\n" % (extension, byte) for byte in body)
    protocol, transport = harness.connect(CHUNKED + chunks + b"0\r\n\r\n" + GET)
    await asyncio.sleep(0)
    protocol.flow.pause_reading()
    protocol.flow.resume_reading()  # as uvicorn does when the application has caught up
    assert 0 < len(received) < count / 4
    has_resumed_early = transport.reading_enabled
    assert not has_resumed_early

    await harness.finish_requests()
    assert bytes(received) == body
    assert transport.count_responses(200) == 2
    assert transport.reading_enabled
    assert harness.memory.used_bytes == 0


async def test_endless_chunks_after_a_refusal_close_the_connection() -> None:
    """So a client without a token cannot keep the node busy with one request."""
    async with open_server() as server:
        (transport,) = server.send(CHUNKED + b"1\r\nx\r\n" * 40_000)
        while not transport.reading_enabled:
            await asyncio.sleep(0)
        assert transport.written.count(b"HTTP/1.1 4") == 1
        assert transport.is_half_closed


def test_a_burst_of_connections_is_accepted_in_a_few_iterations() -> None:
    """On its own, uvloop would need an iteration for each. All connections get the same options."""

    async def check() -> None:
        harness = ProtocolHarness(connections=100)
        server = UvicornServer(cast("Any", harness.app), HttpProtocol, harness.connections, 1)

        async def has_started() -> bool:
            return server.started

        with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as clients:
            serving = asyncio.create_task(server.serve([listener]))
            await eventually(has_started)
            for _ in range(50):
                clients.enter_context(socket.create_connection(server.address))
            await harness.run()

            assert len(harness.connections.by_activity) == 50
            for connection in harness.connections.by_activity:
                assert connection.client is not None
                assert connection.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

            server.should_exit = True
            await serving

    uvloop.run(check())
