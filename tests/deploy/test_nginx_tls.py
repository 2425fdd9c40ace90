"""NGINX with a certificate: TLS, HTTP/2, and the same rules as without."""

import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from tests.deploy.fake_node import FakeNode
from tests.deploy.proxy import request_head, running_proxy, send_raw
from tests.support.fixtures import require_tool

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def plain_port() -> int:
    """Return the port for plain HTTP."""
    return free_port()


@pytest.fixture(scope="module")
def proxy(node: FakeNode, certificate: Path, plain_port: int) -> Iterator[NginxProxy]:
    """Provide an NGINX that speaks TLS and treats every client as external."""
    files = {"certificate": str(certificate), "key": str(certificate.with_name("key.pem"))}
    with running_proxy(node.address, internal=(), redirect_from=(f"{HOST}:{plain_port}",), **files) as proxy:
        yield proxy


@pytest.mark.parametrize(
    ("version", "ciphers", "is_accepted"),
    [
        ("TLSv1_3", "ALL", True),
        ("TLSv1_2", "ALL", True),
        ("TLSv1_1", "ALL", False),
        ("TLSv1_2", "AES128-GCM-SHA256", False),
        ("TLSv1_2", "ECDHE-ECDSA-AES128-SHA", False),
    ],
    ids=["TLS 1.3", "TLS 1.2", "TLS 1.1", "no forward secrecy", "CBC"],
)
@pytest.mark.filterwarnings("ignore:ssl.TLSVersion:DeprecationWarning")  # old versions are tried on purpose
def test_only_current_tls_is_accepted(
    proxy: NginxProxy, certificate: Path, version: str, ciphers: str, is_accepted: bool
) -> None:
    """Clients get TLS 1.2 or 1.3 with safe ciphers, and HTTP/2 if they offer it; anything older is refused."""
    context = ssl.create_default_context(cafile=str(certificate))
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.maximum_version = ssl.TLSVersion[version]
    context.set_ciphers(f"{ciphers}:@SECLEVEL=0")
    context.set_alpn_protocols(["h2", "http/1.1"])
    with socket.create_connection((HOST, proxy.port), timeout=60) as plain:
        if is_accepted:
            with context.wrap_socket(plain, server_hostname=HOST) as connection:
                assert connection.selected_alpn_protocol() == "h2"
        else:
            with pytest.raises(ssl.SSLError, match=r"(?i)alert (protocol version|handshake failure)"):
                context.wrap_socket(plain, server_hostname=HOST)


@pytest.mark.parametrize("version", ["2", "1.1"])
@pytest.mark.parametrize(
    ("path", "status"), [("/kv/a//b%2F..%2e?ttl=60", "200"), ("/%61dmin", "404"), ("/kv/..%2fadmin", "404")]
)
def test_requests_have_the_same_rules_over_tls(
    node: FakeNode, proxy: NginxProxy, certificate: Path, version: str, path: str, status: str
) -> None:
    """A node gets path and body as they were sent, /admin is closed, and browsers get the HSTS header."""
    before = len(node.requests)
    curl = require_tool("curl")
    options = ["--silent", "--include", "--path-as-is", f"--http{version}", "--cacert", str(certificate)]
    options += ["--write-out", "\n%{http_version} %{http_code}", "--request", "PUT", "--data-binary", "x" * 100_000]
    command = [curl, *options, f"https://{HOST}:{proxy.port}{path}"]
    response = subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout
    assert response.endswith(f"\n{version} {status}")
    assert "strict-transport-security: max-age=63072000" in response.lower()
    assert [(request.line.decode(), len(request.body)) for request in node.requests[before:]] == (
        [(f"PUT {path} HTTP/1.1", 100_000)] if status == "200" else []
    )


def test_plain_http_is_redirected(node: FakeNode, proxy: NginxProxy, plain_port: int) -> None:
    """Plain HTTP is redirected on the port for that, refused on the port for TLS, and never reaches a node."""
    before = len(node.requests)
    request = request_head(b"PUT /kv/a//b%2F?ttl=60 HTTP/1.1", b"Content-Length: 0")
    redirected = send_raw(plain_port, request)
    assert redirected.status == 308
    assert redirected.headers["location"] == "https://kv.example.com/kv/a//b%2F?ttl=60"
    assert send_raw(proxy.port, request).problem == "malformed-http"
    assert len(node.requests) == before
