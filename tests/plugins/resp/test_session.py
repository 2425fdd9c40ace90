"""What commands cost and where their limits lie. A session runs them in virtual time, without a connection."""

import asyncio
import time
from collections.abc import AsyncIterator
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from kvcore.backends.authenticator import UNRESTRICTED
from kvcore.config.settings import HistorySettings
from kvcore.http.server.gateway import NodeGateway
from kvcore.plugin import Grant, OverloadedError, UnavailableError, UnreadableValueError
from kvcore_resp.commands import COMMANDS
from kvcore_resp.memory import CALL_BYTES, ENTRY_BYTES, key_bytes, watched_bytes
from kvcore_resp.parser import WORD_BYTES
from kvcore_resp.replies import Reply, encode
from kvcore_resp.scripts import build_commands
from kvcore_resp.server import Server
from kvcore_resp.session import NO_TOKEN, CommandCall
from kvcore_resp.storage import RespCaller
from tests.plugins.resp.test_scripts import digest
from tests.plugins.resp.wire import Words
from tests.unit.http.test_fast_path import open_server
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend",)

REPLY_BYTES = 100_000
COMMAND_BYTES = REPLY_BYTES + 65_536 + 1024
"""The largest value always fits a command, even with the longest key and a low `limits.batch_bytes`."""
LARGE = "x" * (32 << 10)
DOWN = UnavailableError("down", outcome="not-applied")


class Client:
    """A session. `claimed_bytes` is the memory that its last command held at the end."""

    def __init__(self, port: Server) -> None:
        self.port = port
        self.grant = UNRESTRICTED
        self.claimed_bytes = 0
        self.session = port.open_session("10.0.0.1")
        self.state = self.session.state

    def build_call(self, command: str | Words) -> CommandCall:
        """Return the call for a line, or for its words."""
        words = [str(word).encode() for word in (command.split() if isinstance(command, str) else command)]
        name = words[0].lower()
        return CommandCall(name, self.port.commands.get(name), words, sum(map(len, words)))

    async def __call__(self, *commands: str | Words | CommandCall) -> str:
        """Run commands. Return the last reply in RESP2, with spaces for the line breaks."""
        reply: Reply = None
        for command in commands:
            with self.port.storage.gateway.serving(self.state.requester) as claim:
                caller = RespCaller(self.grant, claim, self.state.requester)
                call = command if isinstance(command, CommandCall) else self.build_call(command)
                reply = await self.session.execute(call, caller)
                self.claimed_bytes = claim.size_bytes
        return " ".join(encode(reply, 2).decode().split())


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    """Provide a client of a node with low limits, which does not wait during an outage."""
    async with open_server(
        limits__batch_operations="3",
        limits__batch_bytes=str(REPLY_BYTES),
        limits__max_value_bytes=str(REPLY_BYTES),
        limits__page_bytes=str(REPLY_BYTES - 1),
    ) as server:
        node = server.node
        context: Any = SimpleNamespace(service=node.service)
        gateway = NodeGateway(node, server.harness.config.app)  # type: ignore[arg-type]  # it is the middleware
        yield Client(Server(context, gateway, node.settings, COMMANDS | build_commands(), "redis/", 0))


def spy(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> Mock:
    """Record the calls of a method."""
    method = getattr(owner, name)
    mock = Mock(side_effect=method)
    monkeypatch.setattr(owner, name, mock)
    return mock


# --- pipelines and transactions ---------------------------------------------------------------------------------------


async def test_a_batch_has_all_commands_that_can_go_together(client: Client) -> None:
    """The bar is where the batch ends."""
    client.port.storage.history = HistorySettings(prefixes=("redis/0/kept",))
    for pipeline in (
        "SET a 1, SET a 2 | SET kept 1",
        "GET a, GET kept | PING",
        "GET a, GET b, GET c | GET d",
        "GET a | SET b 1",
        "SET a 1, GET a, INCR a | GET a",
        "SET a 1, SET a 2, DEL a | DEL a",
        "INCR a | SET a 1, GET b",
        "GET a | PING, GET b",
        "GET a | GET, GET b",
        f"SET a {LARGE[4:]} | SET b {LARGE[3:]}, GET b",
        f"GET {'a' * 999}, GET \N{GRINNING FACE}{'a' * 200} | GET \N{GRINNING FACE}{'a' * 999}, GET b",
    ):
        calls = list(map(client.build_call, pipeline.replace("|", ",").split(",")))
        operations, has_writes = client.session.admit_batch(calls, UNRESTRICTED)

        assert len(operations) == 1 + pipeline.partition("|")[0].count(","), pipeline[:40]
        assert has_writes == (not pipeline.startswith("GET")), pipeline[:40]

    wide = client.build_call(f"GET \N{GRINNING FACE}{'a' * 999}")
    client.session.admit_batch([wide], UNRESTRICTED)
    assert wide.operation is None, "nothing counts the memory of these wide keys"


async def test_a_refused_command_is_not_checked_again(client: Client) -> None:
    """A second check would count for the rate limits again. Only a missing script gets another chance."""
    refused, missing = client.build_call("GET a"), client.build_call(f"EVALSHA {'0' * 40} 0")
    client.session.admit_batch([refused], NO_TOKEN)
    client.session.admit_batch([missing], UNRESTRICTED)

    assert (await client(refused)).startswith("-NOAUTH")
    assert missing.refusal is None
    assert missing.runs_alone


async def test_what_counts_for_the_rate_limits(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A command counts once, even if it has to wait for a later run."""
    check_rate = spy(monkeypatch, client.port.storage.gateway, "check_rate")
    for commands, requests in {
        "PING, SELECT 0, MULTI, GET a, DISCARD": 0,
        "GET a, DBSIZE, NOSUCH": 3,
        "MULTI, SCRIPT EXISTS a, GET a, EXEC": 2,
        f"ECHO {LARGE[4:]}": 0,
        f"MULTI, ECHO {LARGE}, ECHO {LARGE}, EXEC": 2,
    }.items():
        check_rate.reset_mock()
        await client(*commands.split(","))
        assert check_rate.call_count == requests, commands[:40]

    check_rate.reset_mock()
    calls = [client.build_call("GET a")]
    for _ in range(2):
        client.session.admit_batch(calls, UNRESTRICTED)
    check_rate.assert_called_once_with(UNRESTRICTED, "10.0.0.1")

    client.grant = NO_TOKEN
    await client("QUIT")
    check_rate.assert_called_with(None, "10.0.0.1")


async def test_only_a_large_command_is_checked_in_a_thread(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread would slow small commands down."""
    run_in_executor = spy(monkeypatch, asyncio.get_running_loop(), "run_in_executor")

    assert await client(("SET", "a", LARGE[4:])) == "+OK"
    assert run_in_executor.call_count == 0

    assert await client(("SET", "a", LARGE[3:])) == "+OK"
    assert run_in_executor.call_count == 1


async def test_each_limit_allows_its_own_value(client: Client) -> None:
    """One more is refused."""
    half = "x" * (REPLY_BYTES // 2)
    watch_bytes = watched_bytes(["redis/0/a"])
    await client(("MSET", "a", half, "b", half, "c", 1))

    def fill(size_bytes: int) -> list[str]:
        return ["WATCH a", "MULTI", "PING", "ECHO " + "x" * (size_bytes - watch_bytes - CALL_BYTES - len("PINGECHO"))]

    limits: list[tuple[list[Any], list[Any], str]] = [
        (["MGET a b"], ["MGET a b c"], "limits.page_bytes"),
        (["MGET a x y b"], ["MGET a x y b c"], "limits.page_bytes"),
        (["EXISTS a b c"], ["MGET a a c"], "limits.page_bytes"),
        (["EXISTS a x y b c"], ["MGET a b c"], "limits.page_bytes"),
        (["MULTI", "MGET a a", "EXEC"], ["MULTI", "MGET a a c", "EXEC"], "limits.page_bytes"),
        (fill(COMMAND_BYTES), fill(COMMAND_BYTES + 1), "limits.batch_bytes"),
        (["WATCH a b", "WATCH b c"], ["WATCH a b", "WATCH c d"], "at most 3 keys"),
        (["WATCH a a a"], ["WATCH a a a a"], "at most 3 keys"),
        (["WATCH a b", "MULTI", "DEL a c"], ["WATCH a b", "MULTI", "GET c", "GET d"], "at most 3 keys"),
        (["SCRIPT EXISTS a b c"], ["SCRIPT EXISTS a b c d"], "at most 3 keys"),
        ([("SCRIPT", "LOAD", " " * 16_384)], [("SCRIPT", "LOAD", " " * 16_385)], "16384 bytes"),
        ([("CLIENT", "SETNAME", "a" * 1024)], [("CLIENT", "SETNAME", "a" * 1025)], "1024 bytes"),
        ([("KEYS", "a" * 1024)], [("KEYS", "a" * 1025)], "1024 bytes"),
        ([("SCAN", "0" * 20)], [("SCAN", "0" * 21)], "invalid cursor"),
        ([("SELECT", 2**31 - 1)], [("SELECT", 2**31)], "out of range"),
    ]
    for allowed, refused, error in limits:
        assert not (await Client(client.port)(*allowed)).startswith("-"), str(allowed)[:60]
        assert error in await Client(client.port)(*refused), str(refused)[:60]


async def test_a_failed_transaction_keeps_no_commands(client: Client) -> None:
    """They would never run."""
    assert await client("MULTI", "GET a", "NOSUCH", "GET a") == "+QUEUED"
    assert client.state.multi.size_bytes == 0


async def test_exec_checks_the_grant_again(client: Client) -> None:
    """The token may have lost a scope since its commands were queued."""
    for command, reply in (("GET a", "*1 $-1"), ("PING", "*1 +PONG"), ("SET a 1", "-NOPERM")):
        client.grant = UNRESTRICTED
        await client("MULTI", command)

        client.grant = Grant("reader", frozenset({"read"}))
        assert (await client("EXEC")).startswith(reply)


async def test_only_a_write_can_have_an_unknown_outcome(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A script without keys cannot write."""
    monkeypatch.setattr(
        client.port.storage.service, "transact_many", AsyncMock(return_value=[UnavailableError("lost")])
    )

    assert (await client(("EVAL", "return 1", 1, "a"))).startswith("-UNCERTAIN")
    assert (await client(("EVAL", "return 1", 0))).startswith("-TRYAGAIN")
    assert await client("MULTI", "PING", "EXEC") == "*1 +PONG"


async def test_a_read_gets_the_error_of_the_service(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error can concern one key, or the whole call."""
    read = AsyncMock(side_effect=[[DOWN], OverloadedError("busy")])
    monkeypatch.setattr(client.port.storage.service, "read", read)

    assert await client("GET a") == "-TRYAGAIN down; nothing was changed"
    assert await client("GET a") == "-TRYAGAIN busy; nothing was changed"


async def test_a_read_stops_once_its_reply_is_too_large(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part of three keys fits a reply, and the third part is never read."""
    await client(*(("SET", name, "x" * (REPLY_BYTES // 3)) for name in range(9)))
    read = spy(monkeypatch, client.port.storage.service, "read")

    assert "limits.page_bytes" in await client(("MGET", *range(9)))
    assert read.call_count == 2


async def test_a_command_claims_the_memory_of_its_reply(client: Client) -> None:
    """A value counts as often as the reply has it."""
    size_bytes = 30_000
    await client(("SET", "a", "x" * size_bytes))

    copies_by_commands: list[tuple[list[Any], int]] = [
        (["GET a"], 1),
        (["MGET a a a"], 3),
        (["MULTI", "MGET a a", "EXEC"], 1),  # a small reply always fits
        (["MULTI", "MGET a a a", "EXEC"], 1),
        (["MULTI", *[("ECHO", "x" * size_bytes)] * 3, "EXEC"], 0),  # the connection counts what it has received
        ([("EVAL", "return {ARGV[1], ARGV[1], ARGV[1]}", 0, "x" * size_bytes)], 3),
        ([("WATCH", "x" * size_bytes)], 1),
        (["WATCH a"], 0),
    ]
    for commands, copies in copies_by_commands:
        await client("UNWATCH", *commands)
        assert client.claimed_bytes // size_bytes == copies, str(commands)[:60]

    await client("UNWATCH", ("SET", "a", "x" * 1000), "MULTI", ("MGET", *"a" * 90), "EXEC")
    assert client.claimed_bytes >= 90_000

    await client("EXISTS b c d e")
    assert client.claimed_bytes == key_bytes(["redis/0/b"] * 4) + 4 * ENTRY_BYTES


# --- listings ---------------------------------------------------------------------------------------------------------


async def test_a_listing_holds_only_its_names(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each page is freed, and the limit of the reply covers all pages together."""
    monkeypatch.setattr("kvcore_resp.listings._PAGE_KEYS", 2)
    names = [letter * (REPLY_BYTES // 5 - len("$1\r\n\r\n")) for letter in "abcde"]
    await client(*(("SET", name, 1) for name in names))

    assert await client("KEYS *") == "*5 " + " ".join(f"${len(name)} {name}" for name in names)
    assert client.claimed_bytes == REPLY_BYTES + 5 * WORD_BYTES

    _, _, cursor, length, *_ = (await client("SCAN 0 COUNT 99")).split()
    assert length == "*2"
    assert names[2] in await client(("SCAN", cursor, "COUNT", 1))
    assert "use SCAN" in await client("SET f 1", "KEYS *")


@pytest.mark.parametrize(("page_keys", "matching_s", "pauses"), [(1, 0, 2), (1000, 1, 3), (1000, 0.003, 1)])
async def test_a_long_listing_lets_others_run_and_ends_with_its_client(
    client: Client, page_keys: int, matching_s: float, pauses: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A listing is long if it has several pages, or if its pattern is slow."""
    await client("MSET a 1 b 1 c 1")
    monkeypatch.setattr("kvcore_resp.listings._PAGE_KEYS", page_keys)
    monkeypatch.setattr("kvcore_resp.listings.time", SimpleNamespace(monotonic=count(0, matching_s).__next__))
    pause = AsyncMock()
    monkeypatch.setattr("kvcore_resp.listings.asyncio", SimpleNamespace(sleep=pause))

    assert await client("KEYS [b]") == "*1 $1 b"
    assert pause.await_args_list == [((0,),)] * pauses

    client.state.requester.is_gone = True
    assert "the listing was stopped" in await client("KEYS [b]")


async def test_flushdb_admits_the_pages_that_it_has_deleted(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only an error in the first page has changed nothing."""
    pages = [DOWN, SimpleNamespace(after="a"), DOWN]
    monkeypatch.setattr(client.port.storage.service, "delete_prefix", AsyncMock(side_effect=pages))

    assert await client("FLUSHDB") == "-TRYAGAIN down; nothing was changed"
    assert await client("FLUSHDB") == "-UNCERTAIN down; the write may have been applied"


async def test_flushdb_holds_one_page_at_a_time(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a large database would use up the memory budget."""
    monkeypatch.setattr("kvcore_resp.listings._PAGE_KEYS", 1)
    await client(*(("SET", letter * 10_000, 1) for letter in "abcde"))

    assert await client("FLUSHDB") == "+OK"
    assert client.claimed_bytes < 30_000


async def test_a_cursor_that_was_not_stored_is_not_returned(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever has happened to the cursor, the keys of the client are unchanged."""
    await client("MSET a 1 b 1")
    monkeypatch.setattr(client.port.storage.service, "write", AsyncMock(return_value=[UnavailableError("lost")]))
    assert await client("SCAN 0 COUNT 1") == "-TRYAGAIN lost; nothing was changed"


# --- scripts ----------------------------------------------------------------------------------------------------------


async def test_a_slow_script_starts_again_only_after_a_quick_one(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each `ECHO` takes 0.9 ms here, so the first attempt of a slow script ends after three calls."""
    echo = Mock(return_value=b"")
    clock = SimpleNamespace(thread_time=lambda: 10**6 + 0.0009 * echo.call_count)
    monkeypatch.setattr("kvcore_resp.allowance.time", clock)
    monkeypatch.setitem(COMMANDS, b"echo", replace(COMMANDS[b"echo"], in_script=echo))

    def script(calls: int) -> Words:
        return ("EVAL", f"for i = 1, {calls} do redis.call('ECHO', 1) end return 1", 1, "a")

    steps: list[tuple[list[Any], int, str]] = [
        ([script(10)], 3 + 10, ":1"),
        (["INCR a", script(10)], 10, ":1"),
        (["MULTI", script(10), script(1), "EXEC"], 11, "*2"),
        ([script(99)], 56, "-REFUSED a script, or all scripts"),
        (["MULTI", script(30), script(30), "EXEC"], 56, "-REFUSED a script, or all scripts"),
        ([script(2), script(10)], 2 + 3 + 10, ":1"),
    ]
    for commands, calls, reply in steps:
        echo.reset_mock()
        assert (await client(*commands)).startswith(reply), commands
        assert echo.call_count == calls, commands


async def test_slow_scripts_take_turns(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other writes of the same clients do not."""
    monkeypatch.setattr("kvcore_resp.storage.MAX_S", 10)
    service = client.port.storage.service
    transact_many = service.transact_many

    async def take_a_second(requests: Any) -> Any:
        await asyncio.sleep(1)  # virtual time
        return await transact_many(requests)

    monkeypatch.setattr(service, "transact_many", take_a_second)
    clients = [Client(client.port) for _ in range(3)]
    for each in clients:
        each.state.requester.has_slow_scripts = True

    loop = asyncio.get_running_loop()
    for command, duration_s in ((("INCR", "a"), 1), (("EVAL", "return 1", 1, "a"), 3)):
        started_at = loop.time()
        await asyncio.gather(*(each(command) for each in clients))
        assert round(loop.time() - started_at) == duration_s


async def test_a_node_keeps_the_scripts_that_it_has_used_last(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """It asks the store, and not the cache, only for the others. A damaged script counts as missing."""
    monkeypatch.setattr("kvcore_resp.scripts._MAX_KEPT_SCRIPTS", 2)
    first, second, third = (f"return {number}" for number in range(3))
    await client(("SCRIPT", "LOAD", first), ("SCRIPT", "LOAD", second), ("EVALSHA", digest(first), 0))
    await client(("SCRIPT", "LOAD", third))
    read = spy(monkeypatch, client.port.storage.service, "read")

    assert await client(("SCRIPT", "EXISTS", digest(first), digest(third), "no digest")) == "*3 :1 :1 :0"
    read.assert_not_called()

    assert await client(("SCRIPT", "EXISTS", digest(second), digest(second))) == "*2 :1 :1"
    assert [call.kwargs["from_store"] for call in read.call_args_list] == [True]

    read.side_effect = AsyncMock(return_value=[UnreadableValueError("damaged")])
    assert await client(("SCRIPT", "EXISTS", digest(first))) == "*1 :0"


# --- replies ----------------------------------------------------------------------------------------------------------


async def test_the_replies_that_differ_from_those_of_redis(client: Client) -> None:
    """The comparison cannot check them."""
    replies: dict[str | Words, str] = {
        "NOSUCH a b c d": "-UNSUPPORTED unknown command 'NOSUCH', with args beginning with: 'a' 'b' 'c'",
        "x" * 65: f"-UNSUPPORTED unknown command '{'x' * 64}'",
        "COMMAND": "*0",
        "COMMAND INFO get": "-UNSUPPORTED unknown subcommand 'INFO', or wrong number of arguments",
        ("EVAL", "redis.call('KEYS', '*')", 0): "-UNSUPPORTED kvcore does not allow 'KEYS' in a script",
        ("EVAL", "return cjson", 0): "-UNSUPPORTED the scripts of kvcore do not have cjson",
        "INFO clients memory": "$78 # Clients connected_clients:0 blocked_clients:0 # Memory used_memory:0",
    }
    for command, reply in replies.items():
        assert await client(command) == reply

    assert await client("INFO everything") == await client("INFO")
    assert await client("CLIENT ID") != await Client(client.port)("CLIENT ID")

    client.grant = Grant("shop", frozenset({"read"}), ("shop",))
    assert (await client("GET a")).endswith("kvctl whoami lists); check the number of the database too")


async def test_times_have_their_units(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """`TTL` rounds to the nearest second, and a key is gone at the moment of its expiry."""
    now_s = int(time.time())
    monkeypatch.setattr("kvcore_resp.handshake.time", SimpleNamespace(time_ns=lambda: now_s * 10**9 + 999_999_999))
    assert await client("TIME") == f"*2 $10 {now_s} $6 999999"

    assert await client("MULTI", "SET a 1 PX 1499", "TTL a", "PEXPIRE a 0", "EXISTS a", "EXEC") == "*4 +OK :1 :1 :0"
