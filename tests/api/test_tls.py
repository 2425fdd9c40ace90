"""TLS on real nodes: the clients, renewal, and the limits."""

import asyncio
import gc
import json
import re
import signal
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from http.client import HTTPResponse
from pathlib import Path
from typing import Any, Final

import httpx
import pytest
from cryptography.hazmat.primitives import serialization

from deploy.servers.nodes import NodeProcess, running_node, running_worker
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Retries, TlsContext
from kvcore.contrib.django import KvcoreCache
from kvcore.contrib.litestar import KvcoreStore
from kvcore.errors import RequestError, SettingsError, UnavailableError
from kvcore.system.reloading import reload_all
from tests.support.adapters import get_client_ports
from tests.support.certificates import Authority, node_settings, replace_file
from tests.support.fixtures import require_tool
from tests.support.kvctl import kvctl

ONCE: Final = Retries(tries=1)
LIVE: Final = b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n"
GET_LARGE: Final = b"GET /raw?key=large HTTP/1.1\r\nHost: localhost\r\n\r\n"
LARGE: Final = bytes(range(256)) * 4000
BEGUN_HANDSHAKE: Final = b"\x16\x03\x01\x00\x04\x01\x02\x00\x00"
"""A record with the first bytes of a ClientHello of 128 KiB."""

Put = Callable[[str, ssl.SSLContext | None], object]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """Provide the CA of the nodes and their clients."""
    return Authority(tmp_path_factory.mktemp("tls") / "ca.crt")


@pytest.fixture(scope="module")
def client_files(authority: Authority) -> tuple[Path, Path]:
    """Provide a client certificate and its key."""
    return authority.issue(authority.file.with_name("client"))


@pytest.fixture(scope="module")
def context(authority: Authority, client_files: tuple[Path, Path]) -> TlsContext:
    """Provide the context of a client that the nodes let in."""
    return TlsContext(ca_file=authority.file, cert_file=client_files[0], key_file=client_files[1])


@pytest.fixture(scope="module")
def tls_node(authority: Authority) -> Iterator[NodeProcess]:
    """Provide a node that requires a client certificate."""
    with running_node(node_settings(authority.file.parent, authority, clients=authority)) as node:
        yield node


@pytest.fixture(params=["sync", "async"])
def put(request: pytest.FixtureRequest) -> Put:
    """Provide a function that writes a key with a new client."""

    def put_sync(url: str, context: ssl.SSLContext | None) -> None:
        with Client(url, ssl_context=context, retries=ONCE) as client:
            client.put("large", LARGE)

    async def put_async(url: str, context: ssl.SSLContext | None) -> None:
        async with AsyncClient(url, ssl_context=context, retries=ONCE) as client:
            await client.put("large", LARGE)

    return put_sync if request.param == "sync" else lambda url, context: asyncio.run(put_async(url, context))


def https(node: NodeProcess) -> str:
    """Return the URL of a node."""
    return f"https://{node.address}"


def connect(node: NodeProcess) -> socket.socket:
    """Open a connection without a handshake."""
    return socket.create_connection((HOST, node.port), timeout=30)


def shake_hands(node: NodeProcess, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
    """Open a connection with TLS. It sends no SNI, because it names an address."""
    return context.wrap_socket(connect(node), server_hostname=HOST, session=session, suppress_ragged_eofs=False)


def exchange(connection: socket.socket, request: bytes = LIVE) -> tuple[int, bytes]:
    """Send a request, and return the status and the body of its response."""
    connection.sendall(request)
    with HTTPResponse(connection) as response:
        response.begin()
        return response.status, response.read()


def is_served(node: NodeProcess, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> bool:
    """Return False if TLS fails on a new connection."""
    with suppress(ssl.SSLError), shake_hands(node, context, session) as connection:
        return exchange(connection)[0] == 200
    return False


def read_metric(node: NodeProcess, context: ssl.SSLContext, name: str) -> float:
    """Return the value of a metric, whose name includes its labels."""
    with Client(https(node), ssl_context=context) as client:
        match = re.search(rf"^{re.escape(name)} (\S+)", client.metrics(), re.MULTILINE)
    return float(match[1]) if match else 0


def count_limit_hits(node: NodeProcess, context: ssl.SSLContext, limit: str) -> float:
    """Return how often a limit was hit."""
    return read_metric(node, context, f'kvcore_http_limited_total{{limit="{limit}"}}')


# --- clients ----------------------------------------------------------------------------------------------------------


def test_a_client_writes_reads_and_watches(tls_node: NodeProcess, context: TlsContext, put: Put) -> None:
    """A large value arrives unchanged."""
    with Client(https(tls_node), ssl_context=context) as client:
        cursor = client.changes().cursor
        put(https(tls_node), context)
        value = client.get("large")
        assert value is not None
        assert value.data == LARGE
        assert next(client.watch(after=cursor)).key == "large"


def test_closing_a_client_does_not_wait_for_the_node(tls_node: NodeProcess, context: TlsContext) -> None:
    """A wait for the node's end of TLS would leave the socket open when the event loop ends."""

    async def read() -> None:
        async with AsyncClient(https(tls_node), ssl_context=context) as client:
            await client.get("absent")
            tls_node.pause()

    try:
        asyncio.run(read())
    finally:
        tls_node.resume()
    gc.collect()  # a ResourceWarning fails the test


def test_errors_say_what_to_do(
    tls_node: NodeProcess, authority: Authority, context: TlsContext, put: Put, tmp_path: Path
) -> None:
    """None of these writes was applied, and none leaves an error in the log of the node."""
    cert_file, key_file = Authority(tmp_path / "other.crt").issue(tmp_path / "stranger")
    stranger = TlsContext(ca_file=authority.file, cert_file=cert_file, key_file=key_file)
    lines = tls_node.lines
    for url, used_context, hint in (
        (https(tls_node), None, "SSL_CERT_FILE"),
        (f"https://localhost:{tls_node.port}", context, "use a name"),
        (https(tls_node), TlsContext(ca_file=authority.file), "requires a client certificate"),
        (https(tls_node), stranger, "http.tls_client_ca_file"),
    ):
        with pytest.raises(UnavailableError, match=hint) as raised:
            put(url, used_context)
        assert raised.value.outcome == "not-applied"
    with pytest.raises(RequestError, match="https://"):
        put(tls_node.url, None)
    assert tls_node.lines == lines


def test_a_plain_context_decides_what_is_verified(
    tls_node: NodeProcess, authority: Authority, client_files: tuple[Path, Path], put: Put
) -> None:
    """The authority and the host name are checked, unless the context itself says otherwise."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_cert_chain(*client_files)
    with pytest.raises(UnavailableError, match="cannot be trusted"):
        put(https(tls_node), context)

    context.load_verify_locations(authority.file)
    with pytest.raises(UnavailableError, match="use a name or an address from the subjectAltName"):
        put(f"https://localhost:{tls_node.port}", context)

    context.check_hostname = False
    put(f"https://localhost:{tls_node.port}", context)


def test_the_default_authorities_vouch_only_for_their_names(
    tls_node: NodeProcess, authority: Authority, put: Put, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SSL_CERT_FILE comes before SSL_CERT_DIR. A `ca_file` replaces both."""
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    for context in (None, TlsContext()):
        with pytest.raises(UnavailableError, match="use a name or an address from the subjectAltName"):
            put(f"https://localhost:{tls_node.port}", context)

    with pytest.raises(UnavailableError, match="cannot be trusted"):
        put(https(tls_node), TlsContext(ca_file=Authority(tmp_path / "other.crt").file))


def test_a_client_uses_a_replaced_file(tls_node: NodeProcess, authority: Authority, put: Put, tmp_path: Path) -> None:
    """It takes a new certificate, and stops trusting a removed authority."""
    other, ca_file = Authority(tmp_path / "other.crt"), tmp_path / "trusted.crt"
    replace_file(ca_file, authority.pem)
    cert_file, key_file = other.issue(tmp_path / "client")
    context = TlsContext(ca_file=ca_file, cert_file=cert_file, key_file=key_file)

    authority.issue(tmp_path / "client")
    reload_all()
    put(https(tls_node), context)

    replace_file(ca_file, other.pem)
    reload_all()
    with pytest.raises(UnavailableError, match="cannot be trusted"):
        put(https(tls_node), context)


async def test_the_adapters_take_a_context(tls_node: NodeProcess, context: TlsContext) -> None:
    """Both reach a node that requires a client certificate."""
    cache = KvcoreCache(https(tls_node), {"OPTIONS": {"ssl_context": context}})
    cache.set("a", 1)
    assert cache.get("a") == 1
    store = KvcoreStore(https(tls_node), ssl_context=context)
    async with store:
        await store.set("a", "1")
        assert await store.get("a") == b"1"


def test_kvctl_takes_options_and_variables(
    tls_node: NodeProcess, authority: Authority, client_files: tuple[Path, Path]
) -> None:
    """The options work before and after any command that uses a node."""
    cert_file, key_file = map(str, client_files)
    url = ("--url", https(tls_node))
    options = ("--ca-file", authority.file, "--client-cert-file", cert_file, "--client-key-file", key_file)
    assert kvctl("put", "greeting", "hello", *url, *options).exit_code == 0
    assert kvctl("cache", "stats", *url, *options).exit_code == 0
    assert kvctl("status", *url, *options).exit_code == 0
    assert kvctl("doctor", *url, *options).exit_code == 0
    refused = kvctl("get", "greeting", *url, *options[:2])
    assert refused.exit_code == 1, refused.output
    assert "--client-cert-file" in refused.stderr
    variables: dict[str, Any] = {"KVCORE_CLIENT_CERT_FILE": cert_file, "KVCORE_CLIENT_KEY_FILE": key_file}
    assert kvctl("get", "greeting", *url, SSL_CERT_FILE=str(authority.file), **variables).stdout.strip() == "hello"


def test_the_node_shows_its_scheme(tls_node: NodeProcess, context: TlsContext) -> None:
    """The start-up lines and the cluster view have it, and the node knows its own pages."""
    assert f"{https(tls_node)}/health" in "".join(tls_node.lines)
    with Client(https(tls_node), ssl_context=context) as client:
        assert [process.scheme for process in client.admin.cluster().processes] == ["https"]
    with httpx.Client(base_url=https(tls_node), verify=context, trust_env=False) as browser:
        assert browser.put("/kv/page", content=b"1", headers={"Origin": https(tls_node)}).is_success
        assert browser.put("/kv/page", content=b"1", headers={"Origin": "https://example.com"}).status_code == 403


def test_pipelined_requests_end_cleanly(tls_node: NodeProcess, context: TlsContext) -> None:
    """All responses arrive, followed by the end of TLS. Without that end, reading would raise an error."""
    with shake_hands(tls_node, context) as connection, connection.makefile("rb") as file:
        connection.sendall(LIVE * 3 + LIVE.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        assert file.read().count(b"HTTP/1.1 200 ") == 4


def test_a_client_can_ask_for_short_records(
    tls_node: NodeProcess, context: TlsContext, authority: Authority, client_files: tuple[Path, Path]
) -> None:
    """OpenSSL then takes only a part of each write."""
    with Client(https(tls_node), ssl_context=context) as client:
        client.put("large", LARGE)
    cert_file, key_file = map(str, client_files)
    command = [require_tool("openssl"), "s_client", "-quiet"]
    command += ["-maxfraglen", "512", "-cert", cert_file, "-cert_chain", cert_file, "-key", key_file, tls_node.address]
    request = GET_LARGE.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")
    output = subprocess.run(command, input=request, capture_output=True, check=True, timeout=30).stdout
    assert output.partition(b"\r\n\r\n")[2] == LARGE


# --- settings ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [("serve", "--port", "0"), ("config", "check")], ids=lambda command: command[0])
@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"key": "node.key"}, "http.tls_key_file needs"),
        ({"client_ca": "node.crt"}, "http.tls_client_ca_file needs"),
        ({"cert": "node.crt"}, "private key"),
        ({"cert": "missing.crt", "key": "node.key"}, "missing.crt cannot be read"),
        ({"cert": "node.crt", "key": "missing.key"}, "missing.key cannot be read"),
        ({"cert": "node.crt", "key": "other.key"}, "does not belong"),
        ({"cert": "node.crt", "key": "encrypted.key"}, "is encrypted"),
        ({"cert": "node.crt", "key": "node.key", "client_ca": "node.key"}, "http.tls_client_ca_file: "),
    ],
    ids=str,
)
@pytest.mark.slow
def test_bad_settings_stop_the_start(
    authority: Authority, tmp_path: Path, command: tuple[str, ...], files: dict[str, str], expected: str
) -> None:
    """The message names the mistake."""
    authority.issue(tmp_path / "other")
    key = serialization.load_pem_private_key(authority.issue(tmp_path / "node")[1].read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    encrypted = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    (tmp_path / "encrypted.key").write_bytes(encrypted)
    arguments = [*command, "--profile=memory", *(f"--set=http.tls_{kind}_file={name}" for kind, name in files.items())]
    result = subprocess.run(
        ["kvctl", *arguments], cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60
    )
    assert result.returncode == 1, result.stderr
    assert expected in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.slow
def test_a_worker_uses_the_same_settings(authority: Authority, context: TlsContext, tmp_path: Path) -> None:
    """Its port gets tokens too. It serves that port while its servers are down."""
    nowhere = f"{HOST}:{free_port()}"
    servers = {"store": f"postgres://a@{nowhere}/a", "queue": f"amqp://a:b@{nowhere}", "cache": "none"}
    settings = node_settings(tmp_path, authority, clients=authority) | {"profile": "production"} | servers
    with running_worker(settings) as worker:
        assert f"{https(worker)}/health" in "".join(worker.lines)
        assert is_served(worker, context)
        assert not is_served(worker, TlsContext(ca_file=authority.file))


def test_a_client_refuses_bad_files(client_files: tuple[Path, Path], tmp_path: Path) -> None:
    """It does so at once, and never repeats a key that was given instead of its path."""
    cert_file, key_file = client_files
    cases: list[tuple[dict[str, Any], str]] = [
        ({"key_file": key_file}, "needs its certificate"),
        ({"ca_file": tmp_path / "missing.crt"}, "missing.crt cannot be read"),
        (
            {"cert_file": cert_file, "key_file": key_file.read_text()},
            "^give the path of the key file, not its content$",
        ),
    ]
    for files, expected in cases:
        with pytest.raises(SettingsError, match=expected):
            TlsContext(**files)


# --- renewal ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_all_certificates_are_replaced_under_load(tmp_path: Path) -> None:
    """The node and its clients move to another authority, and no request fails. Each has a new connection."""
    old, new = Authority(tmp_path / "old.crt"), Authority(tmp_path / "new.crt")
    trusted = tmp_path / "trusted.crt"
    trusted.write_bytes(old.pem + new.pem)
    cert_file, key_file = old.issue(tmp_path / "client")
    renewed = TlsContext(ca_file=trusted, cert_file=cert_file, key_file=key_file)
    only_old, only_new = (
        TlsContext(ca_file=trusted, cert_file=files[0], key_file=files[1])
        for files in (old.issue(tmp_path / "of-old"), new.issue(tmp_path / "of-new"))
    )
    trusts_new = TlsContext(ca_file=new.file, cert_file=tmp_path / "of-new.crt", key_file=tmp_path / "of-new.key")
    options: dict[str, Any] = {"ssl_context": renewed, "retries": ONCE, "headers": {"Connection": "close"}}
    counts, stop = {"sync": 0, "async": 0}, threading.Event()

    def load_sync(url: str) -> None:
        with Client(url, **options) as client:
            while not stop.is_set():
                client.increment("sync")
                counts["sync"] += 1

    async def load_async(url: str) -> None:
        async with AsyncClient(url, **options) as client:
            while not stop.is_set():
                await client.increment("async")
                counts["async"] += 1
        while get_client_ports(node.port):  # asyncio ends TLS in the background, and needs its loop for that
            await asyncio.sleep(0.01)

    def wait_under_load(condition: Callable[[], bool], what: str) -> None:
        wait_until(condition, timeout_s=5, what=what)
        before = dict(counts)
        wait_until(
            lambda: any(load.done() for load in loads) or all(counts[name] > before[name] + 10 for name in counts),
            timeout_s=30,
            what="more requests have succeeded",
        )

    with running_node(node_settings(tmp_path, old, clients=old)) as node, ThreadPoolExecutor() as pool:
        loads = [pool.submit(load_sync, https(node)), pool.submit(asyncio.run, load_async(https(node)))]
        try:
            wait_under_load(lambda: not is_served(node, only_new), "the node does not know the new CA")
            replace_file(tmp_path / "clients.crt", old.pem + new.pem)
            wait_under_load(lambda: is_served(node, only_new), "the node trusts both")
            with shake_hands(node, renewed) as connection:
                first_context = connection.context
            new.issue(tmp_path / "client")

            def has_client_renewed() -> bool:
                with shake_hands(node, renewed) as connection:
                    return connection.context is not first_context

            wait_under_load(has_client_renewed, "the clients have their new certificate")
            new.issue(tmp_path / "node")
            wait_under_load(lambda: is_served(node, trusts_new), "the node has its new certificate")
            replace_file(tmp_path / "clients.crt", new.pem)
            wait_under_load(lambda: not is_served(node, only_old), "the node refuses the old CA")
        finally:
            stop.set()
        for load in loads:
            load.result()
        with Client(https(node), ssl_context=trusts_new) as client:
            assert {key: value.json() for key, value in client.get_many(counts).items()} == counts


@pytest.mark.slow
def test_half_a_pair_keeps_the_old_certificate(authority: Authority, context: TlsContext, tmp_path: Path) -> None:
    """The log says why. With the other half, SIGHUP switches at once."""
    other = Authority(tmp_path / "other.crt")
    cert_file, key_file = other.issue(tmp_path / "next")
    with running_node(node_settings(tmp_path, authority)) as node:
        cert_file.replace(tmp_path / "node.crt")

        def has_logged() -> bool:
            assert is_served(node, context)
            return "does not belong" in "".join(node.lines)

        wait_until(has_logged, timeout_s=5, what="the node has refused the pair")
        key_file.replace(tmp_path / "node.key")
        node.signal(signal.SIGHUP)
        wait_until(lambda: "SIGHUP: reloaded /" in "".join(node.lines), timeout_s=30, what="the node has reloaded")
        assert is_served(node, TlsContext(ca_file=other.file))


@pytest.mark.slow
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda version: version.name)
def test_a_removed_authority_cannot_resume(
    authority: Authority, client_files: tuple[Path, Path], tmp_path: Path, version: ssl.TLSVersion
) -> None:
    """A resumed session has no check of the client certificate."""
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(*client_files)
    context.maximum_version = version
    with running_node(node_settings(tmp_path, authority, clients=authority)) as node:
        with shake_hands(node, context) as connection:
            exchange(connection)
            session = connection.session
        with shake_hands(node, context, session) as connection:
            assert exchange(connection)[0] == 200
            assert connection.session_reused
            session = connection.session
        replace_file(tmp_path / "clients.crt", Authority(tmp_path / "other.crt").pem)
        wait_until(lambda: not is_served(node, context), timeout_s=5, what="the node refuses the old CA")
        assert not is_served(node, context, session)


# --- limits -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_slow_clients_are_disconnected(authority: Authority, context: TlsContext, tmp_path: Path) -> None:
    """These never begin a handshake, never end it, never end a head, or never read."""
    timeouts = {"http.head_timeout_s": "1", "http.send_timeout_s": "2"}
    with running_node(node_settings(tmp_path, authority) | timeouts) as node, ExitStack() as stack:
        with Client(https(node), ssl_context=context) as client:
            client.put("large", LARGE)
        silent, begun = (stack.enter_context(connect(node)) for _ in range(2))
        begun.sendall(BEGUN_HANDSHAKE)
        idle, slow, deaf = (stack.enter_context(shake_hands(node, context)) for _ in range(3))
        deaf.sendall(GET_LARGE * 20)
        wait_until(
            lambda: read_metric(node, context, "kvcore_http_buffered_bytes") > len(LARGE),
            timeout_s=30,
            what="the unread response counts",
        )
        assert exchange(slow, LIVE[:-2])[0] == 408
        assert silent.recv(1) == b""
        assert begun.recv(1) == b""
        wait_until(lambda: count_limit_hits(node, context, "send-timeout") == 1, timeout_s=30, what="a reader is gone")
        assert count_limit_hits(node, context, "head-timeout") == 3
        assert exchange(idle)[0] == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "value", "limit"),
    [("limits.connections", 10, "connections"), ("limits.buffered_bytes", 8 << 20, "buffered-bytes")],
)
def test_stalled_handshakes_do_not_block_others(
    authority: Authority, context: TlsContext, tmp_path: Path, setting: str, value: int, limit: str
) -> None:
    """Each limit allows ten of them. The node ends the others long before their timeout."""
    settings = node_settings(tmp_path, authority) | {setting: str(value), "http.head_timeout_s": "600"}
    with running_node(settings) as node, ExitStack() as stack:
        for _ in range(40):
            stack.enter_context(connect(node)).sendall(BEGUN_HANDSHAKE)
        assert count_limit_hits(node, context, limit) >= 30
        stack.close()
        wait_until(
            lambda: read_metric(node, context, "kvcore_http_buffered_bytes") < 100_000,
            timeout_s=30,
            what="the memory is free",
        )


@pytest.mark.slow
def test_a_draining_node_serves_a_late_handshake(authority: Authority, context: TlsContext, tmp_path: Path) -> None:
    """An event stream ends properly, a connection from before the port closed is served, and a silent one is closed."""
    with (
        running_node(node_settings(tmp_path, authority) | {"http.drain_s": "0.2"}) as node,
        httpx.Client(base_url=https(node), verify=context, trust_env=False, timeout=30) as client,
        client.stream("GET", "/changes", headers={"Accept": "text/event-stream"}) as stream,
        connect(node) as late,
        connect(node),
    ):

        def is_port_closed() -> bool:
            with socket.socket() as probe:
                probe.settimeout(0.1)
                return probe.connect_ex((HOST, node.port)) != 0

        lines = stream.iter_lines()
        client.put("/kv/watched", content=b"1").raise_for_status()
        event = next(line for line in lines if "watched" in line)
        assert json.loads(event.removeprefix("data:"))["key"] == "watched"
        node.signal(signal.SIGTERM)
        wait_until(is_port_closed, timeout_s=30, what="the port is closed", max_delay_s=0.02)
        with context.wrap_socket(late, server_hostname=HOST) as connection:
            assert exchange(connection)[0] == 200
        list(lines)
        assert node.wait() == 0
        assert "Traceback" not in "".join(node.lines)
