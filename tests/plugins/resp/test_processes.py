"""The port of real processes: TLS, signals, and several nodes."""

import signal
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import apsw
import httpx
import pytest

from deploy.servers.database import Database
from deploy.servers.nodes import running_node
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from kvcore.asgi import create_app
from kvcore.config import resolve_mapping
from kvcore.errors import SettingsError
from kvcore.node.runtime import open_worker, run_plugins
from kvcore.registry import load_plugins
from tests.plugins.resp.wire import Wire, pack, write_tokens
from tests.support.certificates import Authority, node_settings


def is_listening(port: int) -> bool:
    """Return True if a port accepts connections."""
    try:
        with Wire(port):
            return True
    except ConnectionError:
        return False


async def test_a_worker_does_not_listen() -> None:
    """So nodes and workers can share their settings."""
    port = free_port()
    plugins = load_plugins()
    resolved = resolve_mapping(plugins, {"profile": "memory", "plugins": {"resp": {"port": port}}})
    async with open_worker(resolved, plugins) as worker, run_plugins(worker, plugins):
        assert not is_listening(port)


async def test_only_scripts_need_lupa(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names both remedies."""
    monkeypatch.setitem(sys.modules, "lupa", None)
    resp = {"port": free_port()}
    with pytest.raises(SettingsError, match=r"lupa.*plugins\.resp\.scripts"):
        await create_app({"profile": "memory", "plugins": {"resp": resp}}).lifespan().__aenter__()

    async with create_app({"profile": "memory", "plugins": {"resp": resp | {"scripts": False}}}).lifespan():
        assert is_listening(resp["port"])


async def test_nodes_with_different_keys_cannot_share_a_port() -> None:
    """The second node does not start."""
    settings = {"profile": "memory", "plugins": {"resp": {"port": free_port()}}}
    async with create_app(settings).lifespan():
        with pytest.raises(SettingsError, match="'resp': cannot listen on"):
            await create_app(settings).lifespan().__aenter__()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
@pytest.mark.slow
async def test_an_ipv6_socket_takes_ipv4_clients_too(database: Database) -> None:
    """Like `::`, this address takes IPv4 only without IPV6_V6ONLY, but other machines cannot reach it."""
    port = free_port()
    settings = {"http": {"host": "::ffff:127.0.0.1"}, "auth": {"mode": "none"}, "plugins": {"resp": {"port": port}}}
    shared = {**settings, "store": database.url(database.create_database()), "cache": "none"}

    async with create_app(shared).lifespan(), create_app(shared).lifespan():
        assert is_listening(port)
        with pytest.raises(SettingsError, match="'resp': cannot listen on"):
            await create_app({**settings, "profile": "memory"}).lifespan().__aenter__()
    assert not is_listening(port)


@pytest.mark.slow
async def test_mounted_nodes_with_one_database_share_the_port(database: Database) -> None:
    """The processes of `uvicorn --workers 2` have the same settings."""
    port = free_port()
    settings = {"store": database.url(database.create_database()), "cache": "none", "plugins": {"resp": {"port": port}}}
    async with create_app(settings).lifespan(), create_app(settings).lifespan():
        assert is_listening(port)
    assert not is_listening(port)


@pytest.mark.slow
def test_the_port_has_the_tls_of_the_node(tmp_path: Path) -> None:
    """That includes the certificates of clients."""
    port = free_port()
    authority = Authority(tmp_path / "ca.crt")
    context = ssl.create_default_context(cafile=authority.file)
    with running_node(node_settings(tmp_path, authority, clients=authority) | {"plugins.resp.port": str(port)}) as node:
        with Wire(port) as plain:
            assert "PONG" not in plain("PING")
        with Wire(port, context) as stranger, pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
            stranger.read()

        context.load_cert_chain(*authority.issue(tmp_path / "client"))
        value = bytes(10**6)
        with Wire(port, context) as client:
            replies = client.pipeline(("SET", "a", value), *[("GET", "a")] * 20, ("QUIT",))
            assert replies == ["+OK", *[value] * 20, "+OK"]

        # The node judges 32 KiB of records at once. If this process stalls, TCP splits the records into two reads, so
        # they must be more than twice that size.
        with Wire(port, context) as flooder:
            node.signal(signal.SIGSTOP)  # so that the records arrive together
            for byte in pack("ECHO", bytes(5000)):
                flooder.socket.send(bytes([byte]))
            node.signal(signal.SIGCONT)
            assert flooder.read() == ""
        assert "Traceback" not in node.log_tail()


@pytest.mark.slow
def test_a_stopping_node_finishes_its_commands(tmp_path: Path) -> None:
    """The command waits for a lock until the port is closed. Its result survives a restart, and so a crash."""
    port = free_port()
    file = str(tmp_path / "kv.db")
    settings = {"plugins.resp.port": str(port), "store.sqlite.path": file}
    with running_node(settings) as node, Wire(port) as idle, Wire(port) as busy, closing(apsw.Connection(file)) as lock:
        lock.set_busy_timeout(5000)
        lock.execute("BEGIN IMMEDIATE")
        busy.socket.sendall(pack("PING") + pack("INCR", "a"))
        assert busy.read() == "+PONG"

        node.signal(signal.SIGTERM)
        assert idle.read() == ""
        assert not is_listening(port)
        lock.execute("ROLLBACK")
        assert busy.read() == 1
        assert node.wait() == 0

    for count in (2, 3):
        with running_node(settings), Wire(port) as client:
            assert client("INCR", "a") == count


@pytest.mark.slow
def test_a_stopping_node_does_not_reset_a_client_that_still_sends(tmp_path: Path) -> None:
    """A reset would destroy the replies that the client has not read."""
    port = free_port()
    settings = {"plugins.resp.port": str(port), "store.sqlite.path": str(tmp_path / "kv.db")}
    with running_node(settings) as node, Wire(port) as client:
        for step in range(100):
            client.socket.sendall((pack("INCR", "a") + pack("ECHO", bytes(1000))) * 10)
            if step == 30:
                node.signal(signal.SIGTERM)
            time.sleep(0.02)  # the pace of the client
        acknowledged = sum(isinstance(reply, int) for reply in iter(client.read, ""))

    with running_node(settings), Wire(port) as client:
        assert int(client("GET", "a")) == acknowledged


@pytest.mark.linux
def test_a_paused_node_drops_the_writes_of_clients_that_have_left() -> None:
    """The clients may have written newer values through another node."""
    port = free_port()
    with running_node({"plugins.resp.port": str(port)}) as node, Wire(port) as client:
        client("SET", "kept", 1)
        node.signal(signal.SIGSTOP)
        for payload in (
            pack("SET", "a", 1),
            pack("INCR", "b") * 3,
            pack("MSET", *range(40)),
            pack("MULTI") + pack("INCR", "c") + pack("EXEC"),
            pack("EVAL", "redis.call('INCR', KEYS[1])", 1, "d"),
            pack("FLUSHDB"),
        ):
            with Wire(port) as leaver:
                leaver.socket.sendall(payload)
        node.signal(signal.SIGCONT)

        def have_ended() -> bool:
            _, metrics = node.get("/metrics")
            return 'command="flushdb"} 1' in metrics and "kvcore_resp_connections 1" in metrics

        wait_until(have_ended, timeout_s=10, what="the commands have ended")
        assert client("KEYS", "*") == [b"kept"]


@pytest.mark.slow
def test_the_status_shows_the_traffic_and_its_token(tmp_path: Path) -> None:
    """`kvctl status` and the console show this document."""
    port = free_port()
    file = write_tokens(tmp_path / "tokens.toml", root=(["admin"], ""), app=(["read"], "redis/"))
    with running_node({"plugins.resp.port": str(port), "auth.file": file}) as node, Wire(port) as client:

        def is_shown() -> bool:
            client.pipeline(("AUTH", "app"), ("GET", "a"), ("DEL", "a"))
            cluster = httpx.get(f"{node.url}/admin/cluster", auth=("", "root"), trust_env=False).json()["data"]
            refused = [token["name"] for token in cluster["tokens"] if token["refusals_per_s"]]
            return refused == ["app"] and cluster["metrics"]["requests_per_s"]["reads"] > 0

        wait_until(is_shown, timeout_s=20, what="the status shows the commands")


@pytest.mark.slow
def test_commands_are_atomic_across_nodes(database: Database) -> None:
    """No client sees half of a transaction, and a scan continues on the other node."""
    ports = [free_port(), free_port()]
    settings = {"store": database.url(database.create_database()), "cache": "none"}

    def transfer(port: int) -> list[Any]:
        with Wire(port) as client:
            return [client.pipeline(("MULTI",), ("INCR", "a"), ("DECR", "b"), ("EXEC",))[-1] for _ in range(50)]

    with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        for port in ports:
            stack.enter_context(running_node(settings | {"plugins.resp.port": str(port)}))
        replies = [reply for replies in pool.map(transfer, ports * 4) for reply in replies]
        assert sorted(replies) == [[count, -count] for count in range(1, 401)]

        first, second = (stack.enter_context(Wire(port)) for port in ports)
        cursor, _ = first("SCAN", 0, "COUNT", 1)
        assert second("SCAN", cursor) == [b"0", [b"b"]]
