"""What a connection may hold, how long it may take, how it ends, and how it shares the node with other connections.

The clients have no sockets and the time is virtual, so each limit is checked at its exact byte or second.
"""

import asyncio
import io
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvcore.http.server.gateway import _OPERATIONS, NodeGateway
from kvcore.plugin import RefusedByPluginError, RequestError, SettingsError, UnavailableError
from kvcore_resp.commands import COMMANDS, KeyCommand, SessionCommand
from kvcore_resp.connection import Connection
from kvcore_resp.memory import CALL_BYTES, SMALL_BYTES, UNCOUNTED_BYTES
from kvcore_resp.metrics import RespMetrics
from kvcore_resp.operations import KeyOperation
from kvcore_resp.parser import WORD_BYTES
from kvcore_resp.replies import MissingFeatureError
from kvcore_resp.server import Server as RespServer
from tests.plugins.resp.wire import Wire, pack, with_settings
from tests.support.fakes import Fault
from tests.unit.http.test_fast_path import TOKENS, Server, open_server
from tests.unit.node.conftest import anyio_backend

__all__ = ("anyio_backend",)

BUDGET_BYTES = 32 << 20
HEAD_S, BODY_S, SEND_S = 2, 3, 5
BIG = bytes(100_000)
PING, HOLD = pack("PING"), pack("HOLD")
"""`HOLD` is a command of these tests. It runs until `Port.release` is called."""
REVOKED = "-NOAUTH the token has expired or was revoked"
TOO_SLOW = "-REFUSED the rest of the command or transaction takes too long; nothing was changed"


async def settle() -> None:
    """Let the node do all that it can do without waiting. The clock of the port does not notice a microsecond."""
    await asyncio.sleep(1e-6)


class Client(asyncio.Transport):
    """A client, and the node's transport to it. While `is_stalled`, the replies stay in the buffer of the transport."""

    def __init__(self, connection: Connection) -> None:
        super().__init__({"peername": ("192.0.2.1", 1), "socket": Mock(["fileno", "setsockopt"], fileno=lambda: -1)})
        self.connection = connection
        self.is_stalled = self.is_paused = self.has_eof = self.is_lost = False
        self._is_closing = self._has_blocked = False
        self._unread_bytes, self._max_unread_bytes = 0, 64 << 10
        self._written = b""
        connection.connection_made(self)

    async def send(self, *parts: bytes) -> list[Any]:
        """Send parts one by one, and return the replies that the node has written since the last call."""
        for part in parts:
            assert not self.is_paused
            self.connection.data_received(part)
            await settle()
        await settle()

        file, self._written = io.BytesIO(self._written), b""
        source: Any = SimpleNamespace(makefile=lambda _: file)
        return list(iter(Wire(source).read, ""))

    def read(self, size_bytes: int = BUDGET_BYTES) -> None:
        """Take replies from the buffer."""
        self._unread_bytes = max(0, self._unread_bytes - size_bytes)
        if self._has_blocked and not self._unread_bytes:
            self._has_blocked = self.is_stalled = False
            self.connection.resume_writing()

    def shut_down(self) -> None:
        """Close the client's sending side."""
        if not self.connection.eof_received():
            self.close()

    async def count_open_seconds(self, each_second: Callable[[], object] = lambda: None) -> int | None:
        """Return after how many seconds the node ends the connection, or None if the connection stays open."""
        for seconds in range(1, 13):
            each_second()
            await asyncio.sleep(1)
            if self.has_eof or self.is_lost:
                return seconds
        return None

    def write(self, data: Any) -> None:
        assert not self.has_eof
        self._written += data
        self._unread_bytes += len(data) if self.is_stalled else 0
        if self._unread_bytes > self._max_unread_bytes and not self._has_blocked:
            self._has_blocked = True
            self.connection.pause_writing()

    def write_eof(self) -> None:
        self.has_eof = True

    def get_write_buffer_size(self) -> int:
        return self._unread_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._max_unread_bytes = high or 0

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._is_closing = True
        if not self._unread_bytes:
            self.abort()

    def abort(self) -> None:
        if not self.is_lost:
            self.is_lost = self._is_closing = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)


class Port:
    """A Redis port on fakes. `service` and `gateway` record their calls, and `others` claims memory for others."""

    def __init__(self, server: Server) -> None:
        node = server.node
        self.store = server.store
        self.memory = node.memory
        self.real_service = node.service
        self.service = Mock(wraps=node.service)
        self.gateway: Any = NodeGateway(node, server.harness.config.app)  # type: ignore[arg-type]  # the middleware
        self.gateway.listen = Mock(return_value=nullcontext(node.settings.limits.connections))  # type: ignore[method-assign]
        for name in ("authenticate", "count_request", "count_traffic"):
            setattr(self.gateway, name, Mock(wraps=getattr(self.gateway, name)))
        self.others = self.gateway.serving(None)
        self.tasks: list[asyncio.Task[None]] = []
        self.listening = AsyncExitStack()
        self._is_released = asyncio.Event()

        context = Mock(service=self.service, start_task=lambda job: self.tasks.append(asyncio.create_task(job())))
        refusal = KeyOperation((), lambda _: RefusedByPluginError("not today"))
        commands: dict[bytes, KeyCommand | SessionCommand] = {
            **COMMANDS,
            b"hold": SessionCommand(1, "listing", lambda *_: self._is_released.wait()),
            b"refuse": KeyCommand(1, "write", lambda _: refusal),
        }
        self.server = RespServer(context, self.gateway, node.settings, commands, "redis/", None)
        self.closed = self.server.metrics.closed

    async def connect(self, name: str = "all", *, is_stalled: bool = False) -> Client:
        """Return a new client, which has sent the token with this name, unless the name is empty."""
        client = Client(Connection(self.server))
        if name:
            assert await client.send(pack("AUTH", name)) == ["+OK"]
        client.is_stalled = is_stalled
        return client

    async def send_together(self, *payloads: bytes) -> list[list[Any]]:
        """Let new clients send in one iteration of the event loop, and return the replies of each client."""
        clients = [await self.connect() for _ in payloads]
        self.service.reset_mock()
        for client, payload in zip(clients, payloads, strict=True):
            client.connection.data_received(payload)
        return [await client.send() for client in clients]

    async def cache(self, **values: bytes) -> None:
        """Store values, and bring them into the cache."""
        client = await self.connect()
        for key, value in values.items():
            assert await client.send(pack("SET", key, value), pack("GET", key)) == ["+OK", value]

    def release(self) -> None:
        """Let `HOLD` reply with 1."""
        self._is_released.set()


@pytest.fixture
async def port(tables: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Port]:
    """Provide a port that checks its timeouts at each whole second, the first time in one second."""
    loop = asyncio.get_running_loop()
    clock = SimpleNamespace(monotonic=lambda: round(loop.time(), 3))
    for module in ("connection", "rounds", "server"):
        monkeypatch.setattr(f"kvcore_resp.{module}.time", clock)

    settings: dict[str, Any] = {"auth__tokens": TOKENS, "limits__buffered_bytes": str(BUDGET_BYTES)}
    for name, seconds in (("head", HEAD_S), ("body", BODY_S), ("send", SEND_S)):
        settings[f"http__{name}_timeout_s"] = str(seconds)

    async with open_server(in_process=True, **settings | tables) as server:
        await asyncio.sleep(2 - loop.time() % 1)
        port = Port(server)
        async with port.listening:
            await port.listening.enter_async_context(port.server.listen(6379))
            await settle()
            yield port
            for task in port.tasks:
                task.cancel()
        await settle()


def echo(size_bytes: int) -> bytes:
    """Return an `ECHO` that has this size by the count of the parser."""
    return pack("ECHO", bytes(size_bytes - 2 * WORD_BYTES - len("ECHO")))


def begin_upload(size_bytes: int) -> bytes:
    """Return a `SET` up to the beginning of its value."""
    return pack("SET", "a", bytes(size_bytes))[: -size_bytes - 2]


# --- backpressure and memory ------------------------------------------------------------------------------------------


async def test_no_command_runs_until_the_client_has_read_its_replies(port: Port) -> None:
    """Meanwhile the client may send an eighth of the budget, because many clients read only after a whole pipeline."""
    client = await port.connect(is_stalled=True)
    pipeline = pack("EXISTS", "k" * 30_000) * 150
    max_bytes = BUDGET_BYTES // 8

    assert await client.send(PING, pipeline[:max_bytes]) == ["+PONG"]
    assert port.memory.used_bytes == max_bytes
    assert await client.send(pipeline[max_bytes : max_bytes + 1]) == []
    assert client.is_paused

    client.read()
    assert await client.send() + await client.send(pipeline[max_bytes + 1 :]) == [0] * 150
    assert port.memory.used_bytes == 0


async def test_the_node_reads_little_while_a_command_runs(port: Port) -> None:
    """The input waits in the kernel instead."""
    client = await port.connect()
    command = echo(2 * UNCOUNTED_BYTES)
    await client.send(HOLD, command[:UNCOUNTED_BYTES])
    assert port.memory.used_bytes == 0

    await client.send(command[UNCOUNTED_BYTES : UNCOUNTED_BYTES + 1])
    assert client.is_paused
    assert port.memory.used_bytes == UNCOUNTED_BYTES + 1 + 2 * (CALL_BYTES + WORD_BYTES + len("HOLD"))

    port.release()
    assert await client.send() == [1]
    assert len(await client.send(command[UNCOUNTED_BYTES + 1 :])) == 1


async def test_input_counts_in_the_budget_until_it_has_its_reply_or_its_client_is_lost(port: Port) -> None:
    """Parsed words count twice. Commands that have their replies leave no trace in the count."""
    two_words = b"*3" + echo(20_000)[2:]
    header = b"$20000\r\n"
    watched_key_bytes = sys.getsizeof("redis/0/100") + 128  # with its version
    for parts, size_bytes in (
        ([b"*1\r\n" + header.ljust(UNCOUNTED_BYTES)], 0),
        ([b"*1\r\n" + header.ljust(UNCOUNTED_BYTES + 1)], UNCOUNTED_BYTES + 1),
        ([two_words], 40_000),
        ([b"*3" + echo(5000)[2:], header.ljust(5000)], 15_000),
        ([two_words, b"$1\r\na\r\n"], 0),
        ([pack("MULTI"), echo(20_000)], 2 * (CALL_BYTES + 20_000)),
        ([pack("MULTI"), echo(20_000), pack("DISCARD")], 0),
        ([pack("WATCH", *range(100, 200))], 2 * 100 * watched_key_bytes),
        ([HOLD + echo(20_000)], 2 * (2 * CALL_BYTES + WORD_BYTES + len("HOLD") + 20_000)),
        ([begin_upload(SMALL_BYTES)], 0),
        ([begin_upload(len(BIG))], 2 * len(BIG) + UNCOUNTED_BYTES),
        ([begin_upload(len(BIG)), BIG[1:]], 2 * len(BIG) + UNCOUNTED_BYTES),
        ([begin_upload(len(BIG)), BIG, b"\r\n"], 0),
    ):
        client = await port.connect()
        await client.send(pack("GET", f"missing-{port.server.metrics.opened}"), PING, *parts)
        assert port.memory.used_bytes == size_bytes, parts[0][:30]

        client.abort()
        await settle()
        assert port.memory.used_bytes == 0, parts[0][:30]


async def test_a_large_reply_counts_in_the_budget_until_its_last_byte_is_read(port: Port) -> None:
    """The transport keeps the whole reply until then."""
    framing_bytes = len(b"$8000\r\n\r\n")
    for size_bytes, counted_bytes in ((UNCOUNTED_BYTES, 0), (UNCOUNTED_BYTES + 1, UNCOUNTED_BYTES + 1)):
        client = await port.connect(is_stalled=True)
        await client.send(pack("ECHO", bytes(size_bytes - framing_bytes)))
        client.read(size_bytes - 1)
        assert port.memory.used_bytes == counted_bytes

        client.read(1)
        assert port.memory.used_bytes == 0


async def test_an_exhausted_budget_closes_the_connections_that_need_more(port: Port) -> None:
    """While a command runs, its client gets no error, because it would take the error for the reply."""
    await port.cache(medium=bytes(20_000), big=BIG)
    sending, busy, modest, shrinking = [await port.connect() for _ in range(4)]
    stalled = await port.connect(is_stalled=True)
    await shrinking.send(HOLD + echo(20_000))

    with port.others as others:
        others.add(BUDGET_BYTES)
        (error,) = await sending.send(echo(20_000)[:-9])
        assert error.startswith("-TRYAGAIN other requests use all the memory (limits.buffered_bytes)")
        assert await busy.send(HOLD, echo(20_000)) == []
        assert busy.has_eof
        await stalled.send(pack("GET", "medium"))
        assert stalled.is_lost

        assert await modest.send(pack("GET", "medium")) == [bytes(20_000)]
        errors = await modest.send(pack("GET", "big"), pack("MGET", "big"))
        assert [error[:9] for error in errors] == ["-TRYAGAIN"] * 2

        port.release()
        assert len(await shrinking.send()) == 2
    assert await busy.send() == []
    assert not busy.is_lost
    assert port.closed == {"memory": 3}


async def test_an_upload_waits_for_memory_until_the_deadline_of_reads(port: Port) -> None:
    """The node reads nothing from the client meanwhile."""
    early, late = await port.connect(), await port.connect()
    with port.others as others:
        others.add(BUDGET_BYTES)
        await early.send(begin_upload(len(BIG)))
        await asyncio.sleep(7.5)  # the default of `limits.read_deadline_s` without a queue
        assert "limits.buffered_bytes" in (await early.send())[0]
        assert not early.is_paused  # or the node would not notice when the client closes its side
        assert port.closed == {"memory": 1}

        await late.send(begin_upload(len(BIG)))
        assert late.is_paused

    await settle()
    assert await late.send(BIG + b"\r\n") == ["+OK"]


# --- timeouts ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("payload", "seconds"),
    [
        pytest.param(PING, None, id="idle"),
        pytest.param(HOLD + b"*1", None, id="waits for the node"),
        pytest.param(b"*1", BODY_S + 1, id="half a header"),
        pytest.param(b"*2\r\n$3\r\nGET\r\n", BODY_S + 1, id="half a command"),
        pytest.param(pack("MULTI") + echo(SMALL_BYTES - CALL_BYTES), None, id="small transaction"),
        pytest.param(pack("MULTI") + echo(SMALL_BYTES - CALL_BYTES + 1), BODY_S + 1, id="large transaction"),
    ],
)
async def test_only_a_client_that_keeps_the_node_waiting_times_out(
    port: Port, payload: bytes, seconds: int | None
) -> None:
    """The time before the command does not count. However much has arrived, it gains only the current second."""
    client = await port.connect()
    await asyncio.sleep(BODY_S + 1)
    await client.send(payload)

    assert await client.count_open_seconds() == seconds
    assert await client.send() == ([TOO_SLOW] if seconds else [])
    assert port.closed == ({"timeout": 1} if seconds else {})


@pytest.mark.parametrize(("bytes_per_s", "body_s", "send_s"), [(512, 2 * BODY_S, 2 * SEND_S), (1024, None, None)])
async def test_a_transfer_needs_a_kilobyte_per_second(
    port: Port, bytes_per_s: int, body_s: int | None, send_s: int | None
) -> None:
    """At half of that rate, the timeouts take twice as long."""
    await port.cache(big=BIG)
    sender, reader = await port.connect(), await port.connect(is_stalled=True)
    await asyncio.sleep(1)
    parts = iter([begin_upload(SMALL_BYTES).ljust(bytes_per_s), *[bytes(bytes_per_s)] * 20])
    assert await sender.count_open_seconds(lambda: sender.connection.data_received(next(parts))) == body_s

    await reader.send(pack("GET", "big"))
    assert await reader.count_open_seconds(lambda: reader.read(bytes_per_s)) == (send_s and send_s + 1)


async def test_the_timeout_of_a_command_begins_when_the_node_is_ready_for_it(port: Port) -> None:
    """Until then, one client has left its replies unread, and the other has waited for memory."""
    stalled, uploading = await port.connect(is_stalled=True), await port.connect()
    await stalled.send(PING + b"*1")
    await asyncio.sleep(0.5)
    with port.others as others:
        others.add(BUDGET_BYTES)
        await uploading.send(begin_upload(len(BIG)))
        await asyncio.sleep(1.5)
    stalled.read()

    seconds = await asyncio.gather(stalled.count_open_seconds(), uploading.count_open_seconds())
    assert list(seconds) == [BODY_S, BODY_S]


async def test_a_client_that_reads_nothing_times_out(port: Port, caplog: pytest.LogCaptureFixture) -> None:
    """The log explains the case in which the client and the node wait for each other."""
    for payload, warnings in ((echo(2000), 0), (bytes(BUDGET_BYTES // 8 + 1), 1)):
        client = await port.connect(is_stalled=True)
        await client.send(PING, payload)
        assert await client.count_open_seconds() == SEND_S + 1
        assert caplog.text.count("closed 192.0.2.1, which sends a long pipeline without reading") == warnings
    assert port.closed == {"timeout": 2}


async def test_a_client_has_little_time_and_few_attempts_to_send_a_token(port: Port) -> None:
    """Other commands gain it no time, and any error counts as an attempt."""
    client = await port.connect("")
    assert await client.count_open_seconds(lambda: client.connection.data_received(PING)) == HEAD_S

    client = await port.connect("")
    assert len(await client.send(pack("HELLO", 4) * 70)) == 64
    assert port.closed == {"no-token": 2}


async def test_a_command_before_the_token_may_have_ten_kibibytes(port: Port) -> None:
    """The error for a longer command names the cause."""
    client = await port.connect("")
    allowed, refused = await client.send(echo(10 << 10), echo((10 << 10) + 1))
    assert allowed.startswith("-NOAUTH")
    assert "longer than 10240 bytes; before AUTH" in refused


@with_settings(auth__tokens="[]", limits__connections="1")
async def test_a_node_without_tokens_expects_none(port: Port) -> None:
    """So a client without a token neither gives way to a new client nor times out. Keepalive finds out if it dies."""
    client = await port.connect("")
    await port.connect("")
    assert await client.count_open_seconds() is None
    client.get_extra_info("socket").setsockopt.assert_called_once_with(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


# --- closing ----------------------------------------------------------------------------------------------------------


async def test_the_node_gives_a_client_a_second_to_close_its_side(port: Port) -> None:
    """Closing with unread input would reset the connection. The input is discarded, and gains the client no time."""
    polite, rude = await port.connect(), await port.connect()
    await polite.send(pack("MULTI"), echo(20_000))
    await asyncio.sleep(2)
    for client in (polite, rude):
        (error,) = await client.send(b"nonsense" * 200, BIG)
        assert "before AUTH" not in error
        assert client.has_eof
        assert not client.is_lost
    assert port.memory.used_bytes == 0

    polite.shut_down()
    assert polite.is_lost

    for _ in range(2):  # the first second is gained by the input before the error
        assert not rude.is_lost
        await rude.send(BIG)
        await asyncio.sleep(1)
    assert rude.is_lost
    assert port.closed == {"protocol": 2}


async def test_quit_inside_a_transaction_discards_the_transaction(port: Port) -> None:
    """The `EXEC` has arrived already."""
    (replies,) = await port.send_together(pack("MULTI") + pack("INCR", "a") + pack("QUIT") + pack("EXEC"))
    assert replies == ["+OK", "+QUEUED", "+OK"]


async def test_eight_empty_lines_may_precede_each_command(port: Port) -> None:
    """A ninth closes the connection."""
    lines = b"\n" * 8
    allowed, refused = await port.send_together(lines + PING + lines + b"PING\n" + lines + PING, lines + b"\n" + PING)
    assert allowed == ["+PONG"] * 3
    assert [reply[:8] for reply in refused] == ["-REFUSED"]


async def test_a_client_that_closes_its_side_gets_its_replies(port: Port, caplog: pytest.LogCaptureFixture) -> None:
    """Its writes are dropped. The log does not have that error, because no program can have hidden it."""
    client, idle = await port.connect(), await port.connect()
    await client.send(HOLD + pack("SET", "a", 1))
    client.shut_down()
    idle.shut_down()
    assert idle.is_lost

    port.release()
    _, error = await client.send()
    assert "the write was dropped" in error
    assert client.is_lost
    assert "Redis client" not in caplog.text
    assert port.closed == {}


@pytest.mark.parametrize("has_begun", [False, True])
async def test_the_command_of_a_lost_client_is_cancelled_but_counts_as_traffic(port: Port, *, has_begun: bool) -> None:
    """Otherwise a flood of such commands would have no name."""
    client = await port.connect()
    port.gateway.count_traffic.reset_mock()
    client.connection.data_received(HOLD)
    if has_begun:
        await settle()

    client.abort()
    await settle()
    assert [(grant.name, count) for (grant, count), _ in port.gateway.count_traffic.call_args_list] == [("all", 1)]
    assert not port.server._scheduler.tasks


async def test_a_stopping_node_replies_to_what_has_arrived(port: Port) -> None:
    """No command waits for the store any longer. A client that still sends is not reset, and its input is ignored."""
    idle, busy = await port.connect(), await port.connect()
    await busy.send(HOLD + pack("SET", "a", 1), PING)
    await asyncio.sleep(1.5)
    port.store.faults.always = "before"
    *_, drain = port.gateway.listen.call_args.args
    draining = asyncio.create_task(drain())
    await settle()
    assert idle.has_eof

    port.release()
    await busy.send(PING)
    assert busy.has_eof
    assert port.server.metrics.commands[b"ping"] == 1

    for seconds in (0.5, 1, 1.5, 2):
        await asyncio.sleep(0.5)
        await busy.send(PING)
        assert idle.is_lost == (seconds > 1)
    assert not draining.done()

    busy.shut_down()
    await asyncio.wait_for(draining, 0.1)


async def test_the_port_ends_all_connections_and_commands_when_it_closes(port: Port) -> None:
    """They have had their time while the node was stopping."""
    client = await port.connect()
    await client.send(HOLD + echo(20_000))
    port.service.read_cached.side_effect = lambda _: asyncio.sleep(60)
    await port.send_together(pack("MGET", "a"))

    await asyncio.wait_for(port.listening.aclose(), 1)
    assert client.is_lost
    assert port.closed == {}
    assert port.memory.used_bytes == 0


async def test_the_port_does_not_open_with_an_invalid_prefix(port: Port) -> None:
    """Otherwise every command would fail."""
    server = RespServer(Mock(), port.gateway, port.server.settings, COMMANDS, "\0", 10)
    with pytest.raises(SettingsError, match=r"plugins\.resp\.prefix"):
        await server.listen(6379).__aenter__()


@with_settings(limits__connections="3")
async def test_at_the_limit_a_new_client_replaces_a_silent_or_an_idle_client(port: Port) -> None:
    """A client that had a reply within the last second, or that waits for a reply, keeps its place."""
    await port.cache(a=b"1")
    await asyncio.sleep(1)
    (await port.connect("")).abort()  # a client that has left has no place to give
    await settle()
    busy, silent = await port.connect(), await port.connect("")
    await busy.send(HOLD)
    reader = await port.connect()
    assert silent.is_lost

    await asyncio.sleep(0.5)
    writer = await port.connect()  # replaces the client that has filled the cache
    await asyncio.sleep(1)
    await reader.send(pack("GET", "a"))
    refused = await port.connect("")
    assert await refused.send() == ["-ERR max number of clients reached"]
    assert refused.is_lost

    await asyncio.sleep(0.25)
    Client(Connection(port.server))
    assert len(port.server.metrics.connections) == 3
    assert [client.is_lost for client in (busy, reader, writer)] == [False, False, True]
    assert port.closed == {"connections": 4}


async def test_a_revoked_token_closes_its_connections_within_a_second(port: Port) -> None:
    """The client of a running command gets no error, because that command may take effect."""
    idle, busy, active, switching = [await port.connect() for _ in range(4)]
    anonymous, other = await port.connect(""), await port.connect("read")
    await busy.send(HOLD)
    grant = await port.gateway.authenticate("read")

    async def authenticate(name: str) -> object:
        await asyncio.sleep(0.25)
        return grant if name == "read" else None

    port.gateway.authenticate = authenticate
    await active.send(PING + echo(20_000))
    await asyncio.sleep(0.5)
    assert await active.send() == [REVOKED]
    assert port.memory.used_bytes == 0

    await asyncio.sleep(0.5)
    switching.connection.session.state.token = grant.name  # as if its `AUTH` had ended during the check
    await asyncio.sleep(0.5)
    assert [await idle.send(), await busy.send()] == [[REVOKED], []]
    assert [client.is_lost for client in (idle, busy, switching, anonymous, other)] == [True, True, False, False, False]
    assert port.closed == {"revoked": 3}


async def test_a_token_that_cannot_be_checked_closes_only_connections_that_send(port: Port) -> None:
    """If only the next command were refused, the rest of a pipeline could run without its `MULTI`."""
    idle, active = await port.connect(), await port.connect()
    port.gateway.authenticate = AsyncMock(side_effect=UnavailableError("down"))

    assert await active.send(pack("MULTI") + echo(20_000)) == ["-TRYAGAIN down; nothing was changed"]
    assert port.memory.used_bytes == 0
    assert await idle.count_open_seconds() is None
    assert port.closed == {"auth-outage": 1}


async def test_a_bug_closes_the_connections_that_it_meets(port: Port, caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise they would wait for ever."""
    port.service.read_cached.side_effect = KeyError
    replies = await port.send_together(pack("MGET", "a") + echo(20_000), pack("MGET", "b"), PING)

    assert replies == [[], [], ["+PONG"]]
    assert port.closed == {"bug": 2}
    assert port.memory.used_bytes == 0
    assert "serving Redis clients failed" in caplog.text


# --- rounds -----------------------------------------------------------------------------------------------------------


def list_call_sizes(method: Mock) -> list[int]:
    """Return the number of keys or requests in each call to the service."""
    return [len(call.args[0]) for call in method.call_args_list]


async def test_commands_that_arrive_together_share_their_calls(port: Port) -> None:
    """A transaction with more than ten keys does not, and neither does a read that the cache cannot serve."""
    await port.cache(a=b"1")
    await port.send_together(*[pack("GET", "a")] * 3, *[pack("MGET", "a")] * 2, pack("MGET", "a", "b", "c"))
    assert list_call_sizes(port.service.read_cached) == [3, 5]
    assert list_call_sizes(port.service.read) == [3]

    await port.send_together(pack("SET", "a", 1), pack("DEL", *range(10)), pack("DEL", *range(11)))
    assert sorted(list_call_sizes(port.service.transact_many)) == [1, 2]


async def test_long_pipelines_share_the_commands_of_a_round(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each connection gets at least one command into a round. Long commands count as several."""
    monkeypatch.setattr("kvcore_resp.rounds._MAX_BATCH_CALLS", 4)
    monkeypatch.setattr("kvcore_resp.rounds._MAX_ROUND_CALLS", 6)
    long_key = "k" * (2048 - CALL_BYTES - 2 * WORD_BYTES - len("MGET"))
    await port.cache(**{"a": b"1", long_key: b"1"})

    for clients, key, sizes in ((1, "a", [4, 2]), (3, "a", [9, 9]), (7, "a", [7] * 6), (1, long_key, [2, 2, 2])):
        await port.send_together(*[pack("MGET", key) * 6] * clients)
        assert list_call_sizes(port.service.read_cached) == sizes


async def test_a_late_round_serves_only_short_pipelines(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first connection is always served, so each round makes progress."""
    await port.cache(a=b"1")
    long, short = pack("MGET", "a") * 100, pack("MGET", "a") * 2
    for parsing_s, sizes in ((0, [202]), (-1, [102, 100])):
        monkeypatch.setattr("kvcore_resp.rounds._MAX_PARSING_S", parsing_s)
        await port.send_together(long, long, short)
        assert list_call_sizes(port.service.read_cached) == sizes


@pytest.mark.parametrize(("name", "max_bytes"), [("GET", len(BIG)), ("MGET", len(BIG) + 100)])
async def test_a_full_round_postpones_only_large_replies(
    port: Port, name: str, max_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The postponed connections return one by one, and their token is checked again."""
    await port.cache(big=BIG, small=bytes(SMALL_BYTES))
    monkeypatch.setattr("kvcore_resp.rounds._MAX_ROUND_REPLY_BYTES", max_bytes)
    keys = ["big"] * 5 + ["small", "missing"]
    clients = [await port.connect() for _ in keys]
    port.gateway.authenticate = AsyncMock(side_effect=[await port.gateway.authenticate("all"), None, None, None])

    for client, key in zip(clients, keys, strict=True):
        client.connection.data_received(pack(name, key))
    are_postponed = [await client.send() == [REVOKED] for client in clients]
    assert are_postponed == [False, False, True, True, True, False, False]
    assert port.gateway.authenticate.call_count == 4


async def test_a_full_round_postpones_a_command_that_has_left_its_batch(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a command may have a large reply too. Here it has left its batch because of an invalid option."""
    monkeypatch.setattr("kvcore_resp.rounds._MAX_ROUND_REPLY_BYTES", 0)
    grant = await port.gateway.authenticate("all")
    port.gateway.authenticate = AsyncMock(side_effect=[grant] * 4 + [None])  # three clients log in, and one round

    replies = await port.send_together(PING, pack("SET", "a", 1, "X"), PING)
    assert replies == [["+PONG"], [REVOKED], ["+PONG"]]


@pytest.mark.parametrize(
    ("fault", "commands", "attempts"), [("before", 3, 1), ("after", 3, 1), ("full", 1, 1), ("full", 3, 4)]
)
async def test_a_failed_batch_is_tried_one_by_one_only_if_that_can_help(
    port: Port, fault: Fault, commands: int, attempts: int
) -> None:
    """In an outage, it would only add to the load."""
    port.server.storage.outage.wait_s = 0
    port.store.faults.always = fault
    (replies,) = await port.send_together(pack("INCR", "a") * commands)
    assert [reply[0] for reply in replies] == ["-"] * commands
    assert port.service.transact_many.call_count == attempts


async def test_a_lone_get_of_a_cached_key_obeys_transactions_and_grants(port: Port) -> None:
    """It also counts as a command if it is refused."""
    await port.cache(a=b"1")
    client, writer = await port.connect(), await port.connect("write")
    assert await client.send(pack("MULTI"), pack("GET", "a"), pack("EXEC")) == ["+OK", "+QUEUED", [b"1"]]
    assert (await writer.send(pack("GET", "a")))[0].startswith("-NOPERM")

    await client.send(pack("GET", "a"))
    assert port.server.metrics.commands[b"get"] == 4


@with_settings(limits__token_rate_per_s="0.001", limits__token_burst="2")  # noqa: S106 - no passwords
async def test_a_lone_get_counts_once_for_the_rate_limit(port: Port) -> None:
    """A miss takes another path than a hit."""
    client = await port.connect()
    replies = await client.send(*[pack("GET", key) for key in "abc"])
    assert [reply[:9] for reply in replies] == ["$-1", "$-1", "-TRYAGAIN"]


def gets(*keys: str) -> bytes:
    """Return a pipeline of `GET`s."""
    return b"".join(pack("GET", key) for key in keys)


async def test_a_run_of_cached_gets_needs_no_calls(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs of any length share the lone `GET`'s read of the cache, and each `GET` counts as a command and a request."""
    await port.cache(a=b"1", b=b"")
    clients = [await port.connect() for _ in range(3)]
    monkeypatch.delattr("kvcore_resp.connection.CommandCall")
    port.service.reset_mock()
    port.server.metrics.commands[b"get"] = 0
    durations = port.gateway._monitor.durations(_OPERATIONS["read"], 200)
    requests_before = sum(durations.buckets().values())

    for client, payload in zip(clients, [gets("a"), gets(*"ab" * 8), gets(*"ba" * 150)], strict=True):
        client.connection.data_received(payload)

    assert [await client.send() for client in clients] == [[b"1"], [b"1", b""] * 8, [b"", b"1"] * 150]
    assert [len(keys) for (keys,), _ in port.service.read_cached.call_args_list] == [1 + 16 + 256, 44]
    assert port.server.metrics.commands[b"get"] == 317
    assert sum(durations.buckets().values()) - requests_before == 317


@with_settings(limits__token_rate_per_s="0.001", limits__token_burst="12")  # noqa: S106 - no passwords
async def test_each_get_of_a_run_counts_once_for_the_rate_limit(port: Port) -> None:
    """The first run has misses, and the second one reaches the limit."""
    client = await port.connect()
    assert await client.send(gets(*"abcde")) == ["$-1"] * 5
    assert [reply[:9] for reply in await client.send(gets(*"abcde" * 2))] == ["$-1"] * 7 + ["-TRYAGAIN"] * 3


async def test_a_run_counts_in_the_budget_while_it_waits_for_the_cache(port: Port) -> None:
    """Its keys have left the input buffer by then."""
    is_released = asyncio.Event()

    async def read_later(keys: list[str]) -> Any:
        await is_released.wait()
        return await port.real_service.read_cached(keys)

    client = await port.connect()
    payload = gets(*["k" * 900] * 100)
    await client.send(payload)  # the cache learns that the key is missing
    port.service.read_cached = read_later
    assert await client.send(payload) == []
    assert port.memory.used_bytes > 2 * len(payload)

    is_released.set()
    assert await client.send() == ["$-1"] * 100
    assert port.memory.used_bytes == 0


async def test_the_values_of_a_run_must_fit_the_budget_together(port: Port) -> None:
    """Each value is small, but a client that reads nothing must not get a large reply out of a full budget."""
    await port.cache(a=bytes(SMALL_BYTES // 2))
    client = await port.connect(is_stalled=True)
    with port.others as claim:
        claim.add(BUDGET_BYTES - 4 * SMALL_BYTES)
        await client.send(gets(*"a" * 20))
        assert client.get_write_buffer_size() < 4 * SMALL_BYTES
    client.abort()


# --- metrics and the log ----------------------------------------------------------------------------------------------


async def test_a_request_is_recorded_with_its_kind_and_duration(port: Port, caplog: pytest.LogCaptureFixture) -> None:
    """The log also has the errors inside the reply to `EXEC`, and the error that ends a connection."""
    await port.cache(a=b"1")
    client = await port.connect()
    port.gateway.count_request.reset_mock()
    asyncio.get_running_loop().call_later(2, port.release)
    await client.send(HOLD)
    await asyncio.sleep(2)
    await client.send(pack("GET", "a"), pack("MULTI") + pack("REFUSE") + pack("EXEC"), b"nonsense")

    requests = [(kind, seconds) for (kind, _, _, seconds, _), _ in port.gateway.count_request.call_args_list]
    assert requests == [("listing", 2), ("read", 0), ("batch", 0)]
    assert "REFUSED not today" in caplog.text
    assert "REFUSED this port of kvcore is for Redis clients" in caplog.text


async def test_connections_are_numbered_and_counted(port: Port) -> None:
    """`redis-cli --stat` shows the count."""
    _, second = await port.connect(), await port.connect()
    number, statistics = await second.send(pack("CLIENT", "ID"), pack("INFO", "stats"))
    assert number == 2
    assert b"total_connections_received:2\r\n" in statistics


def test_clients_cannot_flood_the_log_or_the_metrics(caplog: pytest.LogCaptureFixture) -> None:
    """Each has room for a hundred kinds of errors. Known commands are still counted after that."""
    metrics = RespMetrics([], [])
    names = ["x" + "a" * (number // 10) + "b" * (number % 10 + 1) for number in range(105)]
    for name in names * 2:
        metrics.count_error(MissingFeatureError("unknown command", name.encode()))
        metrics.count_error(RequestError(name))

    *_, unknown, _ = metrics.collect()
    counts = {sample.labels["command"]: sample.value for sample in unknown.samples}
    assert counts == dict.fromkeys(names[:100], 2) | {"other": 10}
    assert caplog.text.count("logged once") == 100


def test_the_log_has_only_the_beginning_of_a_long_error(caplog: pytest.LogCaptureFixture) -> None:
    """A message may repeat the text of a client without quoting it."""
    RespMetrics([], []).count_error(RequestError("z" * 100_000))
    assert 100 < len(caplog.messages[0]) < 400
