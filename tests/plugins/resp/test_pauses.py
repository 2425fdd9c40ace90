"""A pause keeps the order and the memory of a connection. The clients have no sockets, and the time is virtual."""

import asyncio
from typing import Any
from unittest.mock import DEFAULT

import pytest

from kvcore.plugin import UnavailableError
from tests.plugins.resp.test_connections import BUDGET_BYTES, Client, Port, port, settle
from tests.plugins.resp.wire import Words, pack
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend", "port")

DOWN = UnavailableError("down", outcome="not-applied")
WRITES = pack("SET", "filler", bytes(30_000)) * 8
"""About as much as the event loop reads at once."""


def stop_writes(port: Port) -> None:
    """Let all transactions fail."""

    async def fail(requests: list[object]) -> list[UnavailableError]:
        return [DOWN] * len(requests)

    port.service.transact_many.side_effect = fail


async def send_while_read(client: Client, max_bytes: int) -> int:
    """Send writes until the node stops reading, and return how many were sent."""
    count = 0
    while not client.is_paused and count < 8 * max_bytes // len(WRITES):
        client.connection.data_received(WRITES)
        count += 8
        await settle()
    return count


@pytest.mark.parametrize("step", [1, 2, 3, 7])
async def test_after_a_pause_all_keys_are_read_again(port: Port, step: int) -> None:
    """Some keys fail at first, and then all change. With so many keys, no order of a set hides a mix-up of values."""
    names = [f"key{number}" for number in range(40)]
    failing = {f"redis/0/{name}" for name in names[::step]}
    writer, reader = await port.connect(), await port.connect()
    await writer.send(*(pack("SET", name, "old") for name in names))

    async def read_some(keys: list[str], **options: Any) -> list[Any]:
        results = await port.real_service.read(keys, **options)
        return [DOWN if key in failing else result for key, result in zip(keys, results, strict=True)]

    port.service.read.side_effect = read_some
    reads = [pack("GET", "unseen"), *(pack("GET", name) for name in names), pack("MGET", *names)]
    assert await reader.send(b"".join(reads)) == []

    await writer.send(*(pack("SET", name, name) for name in names))
    failing.clear()
    await asyncio.sleep(1)

    values = [name.encode() for name in names]
    assert await reader.send() == ["$-1", *values, values]


async def test_a_repeated_read_holds_its_values_only_once(port: Port) -> None:
    """Otherwise the attempts of one pause would fill the budget."""
    await port.cache(big=bytes(10**6))
    client = await port.connect()
    port.store.faults.always = "before"

    assert await client.send(pack("MGET", "big", "unseen")) == []
    await asyncio.sleep(9)
    assert port.memory.used_bytes < 2 * 10**6


async def test_the_node_reads_on_during_a_pause_and_sees_the_close(port: Port) -> None:
    """The abandoned pipeline does not replace the newer value."""
    abandoned, newer = await port.connect(), await port.connect()
    stop_writes(port)
    await abandoned.send(pack("SET", "a", "old"))

    await send_while_read(abandoned, 3 * 10**6)
    assert not abandoned.is_paused
    abandoned.abort()

    port.service.transact_many.side_effect = None
    assert await newer.send(pack("SET", "a", "new")) == ["+OK"]
    await asyncio.sleep(2)
    assert await newer.send(pack("GET", "a")) == [b"new"]


async def test_a_connection_that_cannot_be_read_to_its_end_does_not_wait(port: Port) -> None:
    """All connections share half of the budget. The others go on waiting, and no connection is closed."""
    first, second, small = [await port.connect() for _ in range(3)]
    stop_writes(port)
    for client in (first, second, small):
        await client.send(pack("SET", "a", 1))

    first_count = await send_while_read(first, BUDGET_BYTES // 4)
    second_count = await send_while_read(second, BUDGET_BYTES)
    assert BUDGET_BYTES // 2 <= port.memory.used_bytes <= BUDGET_BYTES // 2 + len(WRITES)
    first.abort()  # the second connection has lost its place in the pause, even if there is room again

    await asyncio.sleep(0.1)
    replies = await second.send()
    assert replies == ["-TRYAGAIN down; nothing was changed"] * second_count  # the last command has been read in full
    assert first_count + second_count > BUDGET_BYTES // 2 // 31_000
    assert not second.is_paused
    assert not port.closed

    port.service.transact_many.side_effect = None
    await asyncio.sleep(1)
    assert await small.send() == await second.send() == ["+OK"]
    assert port.server.paused_input.used_bytes == 0


async def test_a_nearly_full_budget_closes_no_connection_that_waits(port: Port) -> None:
    """Its first command fails instead. By then, the node has read the connection to its end, so the others wait."""
    client = await port.connect()
    stop_writes(port)
    await client.send(pack("SET", "a", 1))

    with port.others as claim:
        claim.add(BUDGET_BYTES * 15 // 16)
        await send_while_read(client, BUDGET_BYTES)
        assert client.is_paused
        await asyncio.sleep(0.1)

    port.service.transact_many.side_effect = None
    await asyncio.sleep(1)
    assert await client.send() == ["-TRYAGAIN down; nothing was changed", *["+OK"] * 8]
    assert not port.closed


@pytest.mark.parametrize("token", ["all", ""])
async def test_many_waiting_connections_stay_within_the_budget(port: Port, token: str) -> None:
    """Each of them reads once before it can stop. As without a pause, the whole budget is the limit."""
    clients = [await port.connect(token) for _ in range(200)]
    stop_writes(port)
    if not token:
        port.gateway.authenticate.side_effect = DOWN

    for client in clients:
        await client.send(pack("SET", "a", 1) if token else pack("AUTH", "guess"))
    for client in clients:
        client.connection.data_received(WRITES)

    assert port.memory.used_bytes <= BUDGET_BYTES + len(WRITES)
    assert (port.server.paused_input.used_bytes > 0) == bool(token)


async def test_a_connection_that_was_read_to_its_end_keeps_waiting(port: Port) -> None:
    """Another connection uses up the memory for the pause later."""
    early, greedy = await port.connect(), await port.connect()
    stop_writes(port)
    await early.send(pack("SET", "a", 1), WRITES)
    await greedy.send(pack("SET", "a", 1))
    await asyncio.sleep(3)

    await send_while_read(greedy, BUDGET_BYTES)
    assert early.connection.requester.read_on
    assert early.connection.requester.read_on()


@pytest.mark.parametrize(("command", "ends_outage"), [(("SET", "b", 1), True), (("SETNX", "a", 2), False)])
async def test_a_command_ends_an_outage_only_if_it_has_written(
    port: Port, command: Words, *, ends_outage: bool
) -> None:
    """A store may decide a transaction although it can commit nothing."""
    client = await port.connect()
    await client.send(pack("SET", "a", 1))
    stop_writes(port)
    await client.send(pack(*command))
    await asyncio.sleep(8)

    port.service.transact_many.side_effect = None
    await asyncio.sleep(1)
    assert await client.send() == ["+OK" if ends_outage else 0]

    stop_writes(port)
    await client.send(pack("SET", "c", 1))
    await asyncio.sleep(3)
    assert await client.send() == ([] if ends_outage else ["-TRYAGAIN down; nothing was changed"])


@pytest.mark.parametrize("command", [("AUTH", "all"), ("HELLO", 2, "AUTH", "default", "all")])
async def test_a_token_waits_until_the_node_knows_the_stored_tokens(port: Port, command: Words) -> None:
    """The commands behind the token wait too."""
    client = await port.connect("")
    port.gateway.authenticate.side_effect = [*[DOWN] * 15, *[DEFAULT] * 99]

    assert await client.send(pack(*command) + pack("PING")) == []
    await asyncio.sleep(8)
    assert (await client.send())[1:] == ["+PONG"]


async def test_a_client_without_a_token_takes_neither_the_memory_nor_the_time_of_a_pause(port: Port) -> None:
    """Its tokens cannot be checked for a long time, for example because the stored tokens are damaged."""
    stranger, client = await port.connect(""), await port.connect()

    def refuse_guess(token: str) -> object:
        if token == "guess":  # noqa: S105 - it is not a password
            raise DOWN
        return DEFAULT

    port.gateway.authenticate.side_effect = refuse_guess
    await stranger.send(pack("AUTH", "guess"))
    await asyncio.sleep(9)
    assert await send_while_read(stranger, BUDGET_BYTES) == 8
    assert port.server.paused_input.used_bytes == 0

    stop_writes(port)
    await client.send(pack("SET", "a", 1))
    await asyncio.sleep(9)
    assert await client.send() == []


@pytest.mark.parametrize(
    ("is_failover", "configured_s", "wait_s"), [(True, None, 20), (False, None, 10), (True, 3, 3), (False, 30, 30)]
)
async def test_by_default_a_command_waits_longer_for_a_failover(port, is_failover, configured_s, wait_s):
    client = await port.connect()
    if configured_s:
        port.server.storage.outage.wait_s = configured_s
    error = UnavailableError("down", outcome="not-applied", is_failover=is_failover)

    async def fail(requests):
        return [error] * len(requests)

    port.service.transact_many.side_effect = fail
    assert await client.send(pack("INCR", "a")) == []
    await asyncio.sleep(wait_s - 0.5)
    assert await client.send() == []
    await asyncio.sleep(1)
    assert await client.send() == ["-TRYAGAIN down; nothing was changed"]
