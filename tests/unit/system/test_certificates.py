"""Which certificates kvcore's connections accept."""

import http.client
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPSServer

import pytest
import requests

from deploy.servers.ports import HOST
from kvcore.client._endpoint.certificates import TlsContext, get_default_context
from kvcore.system.certificates import load_tls_context
from kvcore_tracing_otel.exporter import _build_session
from kvcore_tracing_otel.settings import OtelSettings
from tests.support.certificates import Authority, issue_without_key_identifier


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Yield the port of a server whose certificate is like that of Memorystore, and the file of its CA."""
    ca_file, pem = issue_without_key_identifier(tmp_path_factory.mktemp("certificates"))
    with HTTPSServer((HOST, 0), BaseHTTPRequestHandler, certfile=pem) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server.server_port, str(ca_file)
        server.shutdown()
        thread.join()


def connect(kind, host, port, ca_file, monkeypatch):
    if kind == "collector":
        with _build_session(OtelSettings()) as session:
            session.get(f"https://{host}:{port}", verify=ca_file, timeout=10)
        return

    monkeypatch.setenv("SSL_CERT_FILE", ca_file if kind == "variable" else "")
    contexts = {
        "backend": lambda: load_tls_context("cache.redis", ca_file, None, None),
        "variable": get_default_context,
        "client": lambda: TlsContext(ca_file=ca_file),
        "strict": lambda: ssl.create_default_context(cafile=ca_file),
    }
    connection = http.client.HTTPSConnection(host, port, context=contexts[kind](), timeout=10)
    try:
        connection.connect()
    finally:
        connection.close()


@pytest.mark.parametrize("kind", ["backend", "variable", "client", "collector"])
def test_a_certificate_needs_its_chain_and_its_name_but_no_key_identifier(server, kind, monkeypatch, tmp_path):
    port, ca_file = server
    refusal = ssl.SSLCertVerificationError, requests.exceptions.SSLError
    with pytest.raises(refusal, match="Authority Key Identifier"):
        connect("strict", HOST, port, ca_file, monkeypatch)

    connect(kind, HOST, port, ca_file, monkeypatch)

    with pytest.raises(refusal, match=r"mismatch|doesn't match"):
        connect(kind, "localhost", port, ca_file, monkeypatch)
    with pytest.raises(refusal, match="issuer"):
        connect(kind, HOST, port, str(Authority(tmp_path / "other.crt").file), monkeypatch)
