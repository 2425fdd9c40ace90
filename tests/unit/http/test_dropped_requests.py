"""Requests are dropped at each stage of their way, so that `tests/support/idle.py` sees what they leave behind."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvcore.backends.operations import Write
from kvcore.node.memory import SMALL_BYTES
from kvcore.node.tuning import TierTuning, Tuning
from tests.unit.http.test_fast_path import Server, open_server
from tests.unit.http.test_memory import LARGE, REQUESTS, encode, fill_half

PAYLOADS = (
    *REQUESTS.values(),
    encode("GET /kv/" + "k" * 20_000),
    encode("GET /changes?after=beginning&values=true"),
    encode("POST /batch", {"operations": [{"op": "unknown", "key": "a"}] * 200}),  # refused once it has its memory
    *[encode("GET /keys")] * 4,  # more listings than there are turns
)
_PAST_ALL_TIMEOUTS_S = 100


@pytest.fixture(params=["client leaves", "timeout"])
def ending(request: pytest.FixtureRequest) -> str:
    """Provide each reason for which requests are dropped."""
    return str(request.param)


@asynccontextmanager
async def open_narrow_server(fast_path: bool) -> AsyncIterator[Server]:
    """Yield a server with a large value. Its batchers call the store for one item at a time, so other items wait."""
    async with open_server(fast_path=fast_path, tuning=Tuning(store=TierTuning(in_flight=1, batch=1))) as server:
        await server.node.service.write([Write("large", LARGE)])
        yield server


async def send_and_drop(server: Server, ending: str, *, missing_bytes: int = 0, unread_bytes: int = 0) -> None:
    """Send each request twice, let the requests go as far as they can, and then end their connections."""
    earlier_bytes = server.node.memory.used_bytes
    connections = [server.harness.connect(payload[: len(payload) - missing_bytes]) for payload in PAYLOADS * 2]
    for _, transport in connections:
        transport.unread_bytes = unread_bytes

    await asyncio.sleep(0.1)  # virtual time
    assert server.node.memory.used_bytes > earlier_bytes + SMALL_BYTES

    if ending == "timeout":
        server.harness.advance(_PAST_ALL_TIMEOUTS_S)
        await asyncio.sleep(_PAST_ALL_TIMEOUTS_S)  # virtual time

    for protocol, _ in connections:
        protocol.connection_lost(None)


@pytest.mark.parametrize("fast_path", [True, False])
class TestNothingStaysCounted:
    """On the fast path, and in the application."""

    async def test_while_the_request_arrives(self, fast_path: bool, ending: str) -> None:
        """The last byte of the head or of the body is missing."""
        async with open_narrow_server(fast_path) as server:
            await send_and_drop(server, ending, missing_bytes=1)

    async def test_while_it_waits_for_memory(self, fast_path: bool, ending: str) -> None:
        """Other requests hold all the memory for bodies."""
        async with open_narrow_server(fast_path) as server:
            with fill_half(server):
                await send_and_drop(server, ending)

    async def test_while_it_waits_for_the_store(self, fast_path: bool, ending: str) -> None:
        """The first calls hang, and the other requests wait in a batcher or for their turn."""
        async with open_narrow_server(fast_path) as server:
            server.cache.slots.clear()
            server.store.faults.always = "hang"
            await send_and_drop(server, ending)

    async def test_while_the_response_is_sent(self, fast_path: bool, ending: str) -> None:
        """The client reads nothing."""
        async with open_narrow_server(fast_path) as server:
            await send_and_drop(server, ending, unread_bytes=len(LARGE))
