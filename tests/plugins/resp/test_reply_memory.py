"""Replies that are too short for the memory budget to refuse do not add up, however many connections ask for them."""

import asyncio
import tracemalloc
from collections.abc import Iterator
from typing import Any

import pytest

from kvcore_resp.memory import UNCOUNTED_BYTES, ScriptLoan, ScriptPool
from kvcore_resp.replies import CommandError, encode
from kvcore_resp.scripts import build_commands
from tests.plugins.resp.test_connections import BUDGET_BYTES, Client, Port, port, settle
from tests.plugins.resp.wire import pack
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend", "port")

MIB = 1 << 20
SCRIPT = "local s = ARGV[1] for i = 1, 8 do s = s .. s end return {redis.call('INCR', KEYS[1]), s}"
EVAL = pack("EVAL", SCRIPT, 1, "count", "x" * 250)
COMMANDS = {
    "script": EVAL,
    "transaction": pack("MULTI") + EVAL + pack("EXEC"),
    "many errors": pack("EVAL", "local t = {} for i = 1, 10 do t[i] = {err = ''} end return t", 0),
    "error of the compiler": pack("EVAL", f"return 1 '{'x' * 5000}'", 0),
}


@pytest.fixture
def traced() -> Iterator[None]:
    """Trace the memory during the test."""
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.fixture
def pool(port: Port, monkeypatch: pytest.MonkeyPatch) -> ScriptPool:
    """Let the port run scripts, which never count as slow, and provide their pool."""
    monkeypatch.setattr("kvcore_resp.storage.QUICK_S", 600)
    commands = build_commands()
    port.server.commands = {**port.server.commands, **commands}
    port.server.metrics.commands.update(dict.fromkeys(commands, 0))
    return port.server.storage.script_pool


@pytest.mark.usefixtures("traced")
@pytest.mark.parametrize("separator", "\f\v\x1c\x85\u2028\n")
def test_an_error_with_many_lines_takes_about_the_memory_of_its_text(separator: str) -> None:
    """An object for each line would take 8 MiB."""
    encode(CommandError(f"\ufffd{separator}" * 100_000), 2)

    _, peak_bytes = tracemalloc.get_traced_memory()
    assert peak_bytes < 3 * MIB


@pytest.mark.parametrize("name", COMMANDS)
async def test_scripts_take_turns_if_their_pool_is_full(
    port: Port, pool: ScriptPool, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script with a tiny reply does not wait for them."""
    turn = asyncio.Semaphore(1)
    monkeypatch.setattr(port.server.storage, "_overflow_turn", turn)
    pool.free_bytes = 0
    waiting, modest = await port.connect(), await port.connect()

    async with turn:
        assert await waiting.send(COMMANDS[name]) == []
        assert await modest.send(pack("EVAL", "return 1", 0)) == [1]
    assert await waiting.send()


async def test_each_script_takes_effect_once_and_gives_its_memory_back(port: Port, pool: ScriptPool) -> None:
    """Only 16 of the 40 replies fit into the pool."""
    pool.free_bytes = MIB

    replies = await port.send_together(*[EVAL] * 40)

    assert sorted(replies) == [[[count, b"x" * 64_000]] for count in range(1, 41)]
    assert pool.free_bytes == MIB


def test_a_script_that_runs_after_its_timeout_takes_nothing() -> None:
    """The pool would otherwise shrink for good."""
    with ScriptLoan(ScriptPool()) as loan:
        assert loan.take(MIB)
    assert not loan.take(MIB)


@pytest.mark.slow
async def test_a_round_frees_the_values_of_its_first_transactions_before_its_last_commit(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All values together would count as twice the budget."""
    await port.cache(medium=bytes(48_000))
    clients = [await port.connect() for _ in range(1000)]
    sizes: list[int] = []
    used_bytes: list[int] = []
    add = port.memory.add

    def observe(size_bytes: int) -> None:
        add(size_bytes)
        used_bytes.append(port.memory.used_bytes)

    def discard(_: Client, data: Any) -> None:
        sizes.append(len(data))

    monkeypatch.setattr(port.memory, "add", observe)
    monkeypatch.setattr(Client, "write", discard)
    for client in clients:
        client.connection.data_received(pack("GETEX", "medium"))
    await settle()

    assert max(used_bytes) < BUDGET_BYTES
    assert sum(sizes) == len(clients) * len(encode(bytes(48_000), 2))


async def test_a_connection_that_is_closed_for_memory_holds_little_of_its_reply(port: Port) -> None:
    """Its transport keeps the data until the round has served all other connections."""
    await port.cache(medium=bytes(60_000))
    stalled = await port.connect(is_stalled=True)

    with port.others as others:
        others.add(BUDGET_BYTES)
        await stalled.send(pack("GET", "medium"))

    assert stalled.is_lost
    assert stalled.get_write_buffer_size() <= UNCOUNTED_BYTES
