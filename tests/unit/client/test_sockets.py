"""Both HTTP libraries on real sockets: what they send, and whether a failure says correctly that nothing was sent."""

import asyncio
import gzip
import math
import os
import select
import socket
import ssl
import struct
import subprocess
import sys
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, BinaryIO

import pytest
import trustme

from deploy.servers.ports import HOST, free_port
from kvcore.client import AsyncClient, Client, Retries
from kvcore.errors import RequestError, SettingsError, UnavailableError
from tests.support.fake_node import VERSION
from tests.unit.client.conftest import SyncAdapter

Connect = Callable[..., Any]
Script = Callable[[socket.socket], object]
Serve = Callable[[Script], int]

WRITTEN = b'{"data":{"key":"k","version":"%s"},"detail":"stored"}' % VERSION.encode()
PROXY_LOGIN = b"proxy-authorization: basic " + b64encode(b"ada:p@ss").lower()


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Connect]:
    """Provide a function that returns a client without retries."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("SSL_CERT")]:
        monkeypatch.delenv(name)
    with asyncio.Runner() as runner, ExitStack() as stack:

        def create(url: str | None, timeout_s: float = 30, deadline_s: float = 30, **options: Any) -> Any:
            options["retries"] = Retries(tries=1, try_timeout_s=timeout_s, deadline_s=deadline_s)
            is_sync = request.param == "sync"
            client: Any = Client(url, **options) if is_sync else SyncAdapter(AsyncClient(url, **options), runner)
            stack.callback(client.close)
            return client

        yield create


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Provide a function that returns the port of a server, which runs a script for one connection."""
    with ExitStack() as stack:

        def start(script: Script) -> int:
            def run() -> None:
                with suppress(OSError):
                    with listener:
                        connection, _ = listener.accept()
                    with connection:
                        connection.settimeout(30)
                        script(connection)

            listener = socket.create_server((HOST, 0))
            listener.settimeout(30)
            port: int = listener.getsockname()[1]
            (thread := threading.Thread(target=run)).start()
            stack.callback(thread.join)
            return port

        yield start


def read_head(file: BinaryIO) -> list[bytes]:
    """Return the lines of the head of a request, in lower case."""
    return [line.lower() for line in iter(lambda: file.readline().strip(), b"")]


def read_request(connection: socket.socket) -> list[bytes]:
    """Read a request, and return its head."""
    with connection.makefile("rb") as file:
        head = read_head(file)
        file.read(sum(int(line[15:]) for line in head if line.startswith(b"content-length:")))
    return head


def respond(
    connection: socket.socket, body: bytes = WRITTEN, status: bytes = b"200 OK", heads: list[list[bytes]] | None = None
) -> None:
    """Read a request, add its head to `heads`, and respond."""
    head = read_request(connection)
    if heads is not None:
        heads.append(head)
    connection.sendall(b"HTTP/1.1 %s\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body))


def get_error(call: Callable[[], object]) -> UnavailableError:
    """Return the error of a call."""
    with pytest.raises(UnavailableError) as raised:
        call()
    return raised.value


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    """Provide a certificate authority."""
    return trustme.CA()


def respond_with_tls(authority: trustme.CA, connection: socket.socket, *, needs_certificate: bool = False) -> None:
    """Respond as `node` and as this machine."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("node", HOST).configure_cert(context)
    if needs_certificate:
        authority.configure_trust(context)
        context.verify_mode = ssl.CERT_REQUIRED
    with context.wrap_socket(connection, server_side=True) as tls:
        respond(tls)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_attempt_that_is_given_up_is_reset(
    connect: Connect, serve: Serve, authority: trustme.CA, scheme: str
) -> None:
    """The node can tell at once, without reading. After a plain close, the kernel would deliver the request late."""
    server_context, context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    authority.issue_cert(HOST).configure_cert(server_context)
    authority.configure_trust(context)
    was_reset = threading.Event()

    def hang(connection: socket.socket) -> None:
        with server_context.wrap_socket(connection, server_side=True) if scheme == "https" else connection as sock:
            poller = select.poll()
            poller.register(sock, select.POLLHUP)  # on Linux, a FIN alone does not cause this
            if poller.poll(10_000):
                was_reset.set()

    client = connect(f"{scheme}://{HOST}:{serve(hang)}", timeout_s=0.3, ssl_context=context)
    get_error(lambda: client.put("k", 1))
    assert was_reset.wait(10)


def test_a_refused_connection_has_changed_nothing(connect: Connect) -> None:
    """The error names the node."""
    url = f"http://{HOST}:{free_port()}"
    error = get_error(lambda: connect(url).put("k", 1))
    assert error.outcome == "not-applied"
    assert str(error).startswith(f"no node responds at {url}")


@pytest.mark.parametrize("ending", ["close", "reset", "half a response", "no HTTP"])
def test_the_library_never_repeats_a_write(connect: Connect, serve: Serve, ending: str) -> None:
    """A hidden retry would find the port closed, and report that nothing was applied."""

    def script(connection: socket.socket) -> None:
        respond(connection)
        read_request(connection)
        if ending == "reset":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif ending != "close":
            connection.sendall(
                b"what?\r\n" if ending == "no HTTP" else b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{"
            )

    client = connect(f"http://{HOST}:{serve(script)}")
    client.put("k", 1)
    assert get_error(lambda: client.put("k", 2)).outcome == "unknown"


@pytest.mark.parametrize("size", [1, 30 << 20], ids=["response", "upload"])
def test_a_frozen_node_is_a_timeout(connect: Connect, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes a node that stops reading a large value."""
    monkeypatch.setattr("kvcore.client._calls.retry._NODE_BYTES_PER_S", 1 << 30)  # otherwise the value gets 15 s more
    with socket.create_server((HOST, 0)) as listener:
        client = connect(f"http://{HOST}:{listener.getsockname()[1]}", timeout_s=0.3)
        error = get_error(lambda: client.put("k", bytes(size)))
    assert error.outcome == "unknown"
    assert str(error).endswith("no response in time")


@pytest.mark.parametrize("part", ["upload", "body"])
def test_a_slow_node_cannot_extend_the_deadline(connect: Connect, serve: Serve, part: str) -> None:
    """It never pauses long enough for a timeout, and would go on for 20 seconds."""

    def drip(connection: socket.socket) -> None:
        if part != "upload":
            read_request(connection)
            connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 9999\r\n\r\n")
        for _ in range(1000):
            if has_ended.wait(0.02):
                return
            if part == "upload":
                received.append(len(connection.recv(1 << 20)))
            else:
                connection.sendall(b"a")

    received: list[int] = []
    has_ended, started_at = threading.Event(), time.monotonic()
    client = connect(f"http://{HOST}:{serve(drip)}", deadline_s=0.3)
    try:
        error = get_error(lambda: client.put("k", bytes(60 << 20 if part == "upload" else 1)))
    finally:
        has_ended.set()
    assert error.outcome == "unknown"
    assert str(error).endswith("no response in time")
    assert time.monotonic() - started_at < 10
    assert sum(received) < 50 << 20


def test_a_time_limit_can_be_infinite(connect: Connect, serve: Serve) -> None:
    """Sockets and timers would refuse it."""
    assert connect(f"http://{HOST}:{serve(respond)}", timeout_s=math.inf, deadline_s=math.inf).put("k", 1)


def test_a_request_has_its_headers_and_a_response_can_be_compressed(connect: Connect, serve: Serve) -> None:
    """A large body has a length, because a node serves chunked ones more slowly."""
    heads: list[list[bytes]] = []
    port = serve(lambda peer: respond(peer, gzip.compress(WRITTEN), b"200 OK\r\ncontent-encoding: gzip", heads))
    client = connect(f"http://{HOST}:{port}/a b", token="secret", headers={"x-tenant": "7"})  # noqa: S106 - made up
    assert client.put("../%2F +", bytes(200_000)).version == VERSION
    assert heads[0][0] == b"put /a%20b/raw?key=../%252f%20%2b http/1.1"
    assert {b"authorization: bearer secret", b"x-tenant: 7", b"content-length: 200000"} <= set(heads[0])


@pytest.mark.parametrize(
    ("rest", "is_complete"),
    [
        (b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n2\r\nbc\r\n0\r\n\r\n", True),
        (b"Connection: close\r\nContent-Length: 3\r\n\r\nabc", True),
        (b"Connection: close\r\nValue-Size: 3\r\n\r\nabc", True),
        (b"Connection: close\r\n\r\nabc", False),  # nothing tells it from the start of a longer value
        (b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n", False),
        (b"Content-Length: 3\r\n\r\nab", False),
        (b"Content-Ty", False),
        (b"", False),
        (b"Content-Encoding: gzip\r\nContent-Length: 3\r\n\r\nabc", False),
        (b"Content-Encoding: gzip\r\nValue-Size: 3\r\n\r\n" + gzip.compress(b"abc", mtime=0), True),
        (b"Content-Encoding: gzip\r\nValue-Size: 3\r\n\r\n" + gzip.compress(b"abc", mtime=0)[:13], False),
    ],
)
def test_a_value_is_complete_or_an_error(connect: Connect, serve: Serve, rest: bytes, is_complete: bool) -> None:
    """A proxy can mark the end of a response in any way that HTTP allows, and can fail before that end."""

    def script(connection: socket.socket) -> None:
        read_request(connection)
        connection.sendall(b'HTTP/1.1 200 OK\r\nETag: "%s"\r\n%s' % (VERSION.encode(), rest))

    client = connect(f"http://{HOST}:{serve(script)}")
    if is_complete:
        assert client.get("k").data == b"abc"
    else:
        get_error(lambda: client.get("k"))


def test_a_refusal_arrives_during_an_upload_over_tls(serve: Serve) -> None:
    """A proxy may respond and close the connection without reading the body."""
    authority = trustme.CA()
    server_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert(HOST).configure_cert(server_context)
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(client_context)

    def script(connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # the close discards what is still unsent
        with server_context.wrap_socket(connection, server_side=True) as secure, secure.makefile("rb") as file:
            read_head(file)
            secure.sendall(b"HTTP/1.1 413 Content Too Large\r\ncontent-length: 0\r\n\r\n")

    client = Client(f"https://{HOST}:{serve(script)}", ssl_context=client_context, retries=Retries(tries=1))
    with client, pytest.raises(RequestError):
        client.put("k", bytes(20 << 20))


def test_a_small_write_leaves_in_one_packet(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """A body in a packet of its own would wake the node a second time."""
    packets: list[bytes] = []
    sendall = socket.socket.sendall

    def record(sock: socket.socket, data: bytes) -> None:
        packets.append(data)
        sendall(sock, data)

    monkeypatch.setattr(socket.socket, "sendall", record)
    with Client(f"http://{HOST}:{serve(respond)}") as client:
        client.put("k", b"value")
    assert packets[0].endswith(b"\r\n\r\nvalue")


@pytest.mark.parametrize(("address", "host"), [("node:80", b"node"), ("[fd00::1]:8000", b"[fd00::1]:8000")])
def test_an_empty_write_has_a_host_and_a_length(
    connect: Connect, serve: Serve, monkeypatch: pytest.MonkeyPatch, address: str, host: bytes
) -> None:
    """Load balancers route by the host, and some refuse a write without a length."""
    heads: list[list[bytes]] = []
    monkeypatch.setenv("HTTP_PROXY", f"http://{HOST}:{serve(lambda peer: respond(peer, heads=heads))}")
    connect(f"http://{address}").put("k", b"")
    assert {b"host: " + host, b"content-length: 0"} <= set(heads[0])


def test_a_redirect_is_not_followed(connect: Connect, serve: Serve) -> None:
    """It could lead the token to another server."""
    port = serve(lambda connection: respond(connection, b"", b"307 Elsewhere\r\nlocation: /other"))
    with pytest.raises(RequestError, match="307"):
        connect(f"http://{HOST}:{port}").put("k", 1)


def test_tls_trusts_only_the_named_authority(
    connect: Connect, serve: Serve, authority: trustme.CA, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A failed handshake has changed nothing, and its error says what to do."""

    def put(script: Script, **options: Any) -> Any:
        return connect(f"https://{HOST}:{serve(script)}", **options).put("k", 1)

    def respond_without_tls(connection: socket.socket) -> None:
        connection.recv(65536)
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    error = get_error(lambda: put(lambda peer: respond_with_tls(authority, peer)))
    assert error.outcome == "not-applied"
    assert "SSL_CERT_FILE" in str(error)
    error = get_error(lambda: put(respond_without_tls))
    assert error.outcome == "not-applied"
    assert "speaks http" in str(error)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    authority.issue_cert("client").configure_cert(context)
    assert put(lambda peer: respond_with_tls(authority, peer, needs_certificate=True), ssl_context=context)

    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    assert put(lambda peer: respond_with_tls(authority, peer))


def test_an_http_proxy_gets_the_whole_url(connect: Connect, serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """It also gets its password, and the key is unchanged."""
    heads: list[list[bytes]] = []
    monkeypatch.setenv("HTTP_PROXY", f"http://ada:p%40ss@{HOST}:{serve(lambda peer: respond(peer, heads=heads))}")
    connect("http://node:8000").put("a/../%", 1)
    assert heads[0][0] == b"put http://node:8000/raw?key=a/../%25 http/1.1"
    assert {b"host: node:8000", PROXY_LOGIN} <= set(heads[0])


def test_https_goes_through_a_tunnel(
    connect: Connect, serve: Serve, authority: trustme.CA, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proxy never sees the token. If it refuses the tunnel, nothing has changed."""
    heads: list[list[bytes]] = []

    def tunnel(connection: socket.socket) -> None:
        heads.append(read_request(connection))
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        respond_with_tls(authority, connection)

    def put(script: Script) -> Any:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ada:p%40ss@{HOST}:{serve(script)}")
        return connect("https://node", token="secret", ssl_context=context).put("k", 1)  # noqa: S106 - made up

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    assert put(tunnel)
    assert heads[0][0].startswith(b"connect node:443")
    assert PROXY_LOGIN in heads[0]
    assert b"secret" not in b"".join(heads[0])
    error = get_error(lambda: put(lambda peer: respond(peer, b"", b"403 Forbidden")))
    assert error.outcome == "not-applied"
    assert "NO_PROXY" in str(error)
    assert "p@ss" not in str(error)


def test_a_proxy_can_use_tls_itself(
    connect: Connect, serve: Serve, authority: trustme.CA, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client checks the certificate of the proxy."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    monkeypatch.setenv("HTTP_PROXY", f"https://{HOST}:{serve(lambda peer: respond_with_tls(authority, peer))}")
    assert connect("http://node", ssl_context=context).put("k", 1)


def test_only_a_client_without_a_url_reads_the_environment(
    connect: Connect, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The token in the environment must not reach a server that the program has chosen."""
    heads: list[list[bytes]] = []
    ports = [serve(lambda peer: respond(peer, heads=heads)) for _ in range(3)]
    monkeypatch.setenv("KVCORE_TOKEN", "from-environment")
    monkeypatch.setenv("KVCORE_URL", f"{HOST}:{ports[0]}")
    connect(None).put("k", 1)
    connect(f"http://{HOST}:{ports[1]}").put("k", 1)
    monkeypatch.setenv("KVCORE_URL", f"http://{HOST}:{ports[2]}")
    connect(None, token="own").put("k", 1)  # noqa: S106 - made up
    tokens = [[line.split()[-1] for line in head if line.startswith(b"authorization")] for head in heads]
    assert tokens == [[b"from-environment"], [], [b"own"]]
    monkeypatch.setenv("KVCORE_URL", "redis://node")
    with pytest.raises(SettingsError, match="KVCORE_URL"):
        connect(None)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_client_imports_nothing_after_its_constructor(scheme):
    """A process that is forked meanwhile would wait for the lock of that module for ever."""
    program = f"""
import contextlib, sys
from kvcore.client import Client, Retries
client = Client("{scheme}://{HOST}:2", retries=Retries(tries=1))
before = set(sys.modules)
for call in (
    lambda: client.get("k"), lambda: client.lock("k"), lambda: client.admin.queue(), lambda: client.mirror("k"),
    lambda: client.watch("k"), client.near_cache_stats, client.memoize(ttl_s=1, name="f")(lambda: 1),
):
    with contextlib.suppress(sys.modules["kvcore.errors"].KvcoreError):
        call()
print(*set(sys.modules) - before)
"""
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, timeout=60).stdout == b"\n"
