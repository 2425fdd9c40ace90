"""Cases of TLS that need control over time or over the listener. tests/api/test_tls.py has the others."""

import asyncio
import hmac
import socket
import ssl
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
import uvloop
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvcore.client import TlsContext
from kvcore.config.settings import HttpSettings
from kvcore.http.server.tls import HttpsProtocol, load_tls
from kvcore.http.server.uvicorn_adapter import UvicornServer
from tests.support.certificates import Authority
from tests.support.kvctl import kvctl
from tests.unit.http.protocol_harness import GET, PUT, FakeTransport, ProtocolHarness


@pytest.fixture
def create_protocol(tmp_path: Path) -> partial[HttpsProtocol]:
    """Provide the factory of connections. Their CA is in `ca.crt`."""
    cert_file, key_file = Authority(tmp_path / "ca.crt").issue(tmp_path / "node")
    tls = load_tls(HttpSettings(tls_cert_file=str(cert_file), tls_key_file=str(key_file)))
    assert tls is not None
    return partial(HttpsProtocol, tls=tls)


class Peer:
    """A client that has finished its handshake."""

    def __init__(
        self,
        harness: ProtocolHarness,
        create_protocol: partial[HttpsProtocol],
        ca_file: Path,
        context: ssl.SSLContext | None = None,
    ) -> None:
        self.protocol = create_protocol(harness.config, harness.connections, {}, cast("Any", harness.clock))
        self.transport = FakeTransport()
        self.protocol.connection_made(self.transport)
        self._incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.received = b""
        self.tls = (context or TlsContext(ca_file=ca_file)).wrap_bio(
            self._incoming, self.outgoing, server_hostname="kvcore"
        )
        for _ in range(2):
            self.read()
            self.protocol.data_received(self.outgoing.read())

    def encrypt(self, data: bytes) -> bytes:
        """Return the records for some data."""
        self.tls.write(data)
        return self.outgoing.read()

    def read(self) -> bytes:
        """Return what the node has sent since the last call."""
        self._incoming.write(self.transport.written)
        self.received += self.transport.written
        self.transport.writes.clear()
        data = b""
        with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            while part := self.tls.read():
                data += part
        return data


@pytest.mark.parametrize(("bytes_per_s", "status"), [(200, b"200"), (20, b"408")])
async def test_a_part_of_a_record_is_progress(
    create_protocol: partial[HttpsProtocol], tmp_path: Path, bytes_per_s: int, status: bytes
) -> None:
    """The record takes longer than the timeout of a body, so only the speed decides."""
    harness = ProtocolHarness()
    peer = Peer(harness, create_protocol, tmp_path / "ca.crt")
    peer.protocol.data_received(peer.encrypt(PUT % 8000))
    record = peer.encrypt(bytes(8000))
    for start in range(0, len(record), bytes_per_s):
        peer.protocol.data_received(record[start : start + bytes_per_s])
        harness.advance()
    await harness.finish_requests()
    assert peer.read().startswith(b"HTTP/1.1 " + status)


async def test_a_client_that_has_ended_its_side_gets_its_response(
    create_protocol: partial[HttpsProtocol], tmp_path: Path
) -> None:
    """The node closes after that response."""
    harness = ProtocolHarness()
    peer = Peer(harness, create_protocol, tmp_path / "ca.crt")
    request = peer.encrypt(GET)
    with suppress(ssl.SSLWantReadError):
        peer.tls.unwrap()
    peer.protocol.data_received(request + peer.outgoing.read())
    await harness.finish_requests()
    assert peer.read().endswith(b"ok")
    assert peer.transport.close_state == "closed"


async def test_an_invalid_record_ends_the_connection(create_protocol: partial[HttpsProtocol], tmp_path: Path) -> None:
    """The request in progress gets no response, and frees its memory."""
    harness = ProtocolHarness(paused=True)
    peer = Peer(harness, create_protocol, tmp_path / "ca.crt")
    peer.protocol.data_received(peer.encrypt(GET))
    peer.protocol.data_received(peer.encrypt(GET)[:-8] + bytes(8))
    await harness.finish_requests()
    assert peer.transport.is_half_closed
    assert harness.memory.used_bytes == 0
    with pytest.raises(ssl.SSLError, match="BAD_RECORD_MAC"):
        peer.read()


def test_a_connection_accepted_during_the_drain_has_tls(
    create_protocol: partial[HttpsProtocol], tmp_path: Path
) -> None:
    """The application sees the scheme."""
    harness, schemes = ProtocolHarness(), list[str]()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        schemes.append(scope["scheme"])
        await harness.app(scope, receive, send)

    async def send_request() -> None:
        client, accepted = socket.socketpair()
        await UvicornServer(app, create_protocol, harness.connections, shutdown_s=1).serve_accepted(accepted)
        context = TlsContext(ca_file=tmp_path / "ca.crt")
        reader, writer = await asyncio.open_connection(sock=client, ssl=context, server_hostname="kvcore")
        writer.write(GET)
        await reader.readuntil(b"ok")
        writer.close()
        await writer.wait_closed()

    uvloop.run(send_request())  # virtual time does not wait for sockets
    assert schemes == ["https"]


async def test_a_second_handshake_closes_the_connection(
    create_protocol: partial[HttpsProtocol], tmp_path: Path
) -> None:
    """Otherwise a client that reads nothing could make the node keep an alert for each message of four bytes."""
    context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    context.maximum_version, context.keylog_filename = ssl.TLSVersion.TLSv1_2, str(tmp_path / "keys")
    context.set_ciphers("ECDHE+AES128+AESGCM")
    peer = Peer(ProtocolHarness(), create_protocol, tmp_path / "ca.crt", context)
    server_random = peer.received[11:43]
    was_stopped = peer.protocol.reader.is_stopped

    # Python cannot renegotiate, so derive the client's key and encrypt the record by hand (RFC 5246 and RFC 5288).
    client_random, secret = map(bytes.fromhex, (tmp_path / "keys").read_text().split()[-2:])
    seed = chained = b"key expansion" + server_random + client_random
    keys = b""
    for _ in range(2):
        chained = hmac.digest(secret, chained, "sha256")
        keys += hmac.digest(secret, chained + seed, "sha256")
    number, header, empty_hello = (1).to_bytes(8), b"\x16\x03\x03", b"\x01\0\0\0"
    sealed = AESGCM(keys[:16]).encrypt(keys[32:36] + number, empty_hello, number + header + (4).to_bytes(2))
    peer.protocol.data_received(header + (8 + len(sealed)).to_bytes(2) + number + sealed)
    assert not was_stopped
    assert peer.protocol.reader.is_stopped
    with pytest.raises(ssl.SSLError, match="NO_RENEGOTIATION"):  # so the record itself was valid
        peer.read()


@pytest.mark.parametrize("setting", ["tls_key_file", "tls_client_ca_file"])
def test_half_a_configuration_does_not_fall_back_to_plain_http(setting: str) -> None:
    """The operator expects TLS."""
    result = kvctl("config", "check", "--profile=memory", f"--set=http.{setting}=file")
    assert result.exit_code == 1, result.output
    assert f"http.{setting} needs" in result.stderr


async def test_tiny_records_are_decrypted_in_several_iterations(
    create_protocol: partial[HttpsProtocol], tmp_path: Path
) -> None:
    """Other connections are served in between, and the request still succeeds."""
    harness = ProtocolHarness()
    peer = Peer(harness, create_protocol, tmp_path / "ca.crt")
    peer.protocol.data_received(peer.encrypt(PUT % 5000) + b"".join(peer.encrypt(b"x") for _ in range(5000)))
    assert peer.protocol.reader.declared_bytes > 4000

    await harness.finish_requests()
    assert peer.read().startswith(b"HTTP/1.1 200")
