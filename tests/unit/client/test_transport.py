"""How a client reaches a node in a corporate network: proxies and certificates."""

import os
from pathlib import Path

import httpx
import pytest

from kvcore.client import Client, Retries
from kvcore.errors import RequestError, SettingsError, UnavailableError
from tests.support.fake_node import FakeNode

PROXY = "http://proxy:3128"


@pytest.fixture(autouse=True)
def _no_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start without proxies."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("url", "variables", "expected"),
    [
        ("http://node", {}, None),
        ("http://node", {"HTTP_PROXY": PROXY}, PROXY),
        ("http://node", {"http_proxy": "proxy:3128 "}, PROXY),
        ("http://node", {"HTTPS_PROXY": PROXY}, None),
        ("https://node", {"ALL_PROXY": PROXY}, PROXY),
        ("http://node", {"HTTP_PROXY": PROXY, "NO_PROXY": "*"}, None),
        ("http://kv.example.com", {"HTTP_PROXY": PROXY, "NO_PROXY": "localhost, .example.com"}, None),
        ("http://kv.example.com", {"HTTP_PROXY": PROXY, "NO_PROXY": "*.Example.com"}, None),
        ("http://kv.example.com", {"HTTP_PROXY": PROXY, "NO_PROXY": "ample.com"}, PROXY),
        ("http://node:8000", {"HTTP_PROXY": PROXY, "NO_PROXY": "node:8000"}, None),
        ("http://node:8000", {"HTTP_PROXY": PROXY, "NO_PROXY": "node:8001"}, PROXY),
        ("http://10.1.2.3:8000", {"HTTP_PROXY": PROXY, "NO_PROXY": "10.0.0.0/8"}, None),
        ("http://[fd00::1]:8000", {"HTTP_PROXY": PROXY, "NO_PROXY": "[fd00::1]"}, None),
        ("http://[fd00::1]:8000", {"HTTP_PROXY": PROXY, "NO_PROXY": "[::1],fd00::2"}, PROXY),
        ("http://127.0.0.1:8000", {"HTTP_PROXY": PROXY, "ALL_PROXY": "nonsense://"}, None),
        ("http://localhost:8000", {"HTTP_PROXY": PROXY}, None),
        ("http://[::1]:8000", {"HTTP_PROXY": PROXY}, None),
    ],
    ids=str,
)
def test_the_proxy_is_that_of_the_environment(
    monkeypatch: pytest.MonkeyPatch, node: FakeNode, url: str, variables: dict[str, str], expected: str | None
) -> None:
    """NO_PROXY takes names, domains, addresses and networks. A node on this machine has no proxy."""
    for name, text in variables.items():
        monkeypatch.setenv(name, text)
    node.respond_with(httpx.ConnectError("refused"))
    with Client(url, retries=Retries(tries=1)) as client, pytest.raises(UnavailableError) as raised:
        client.get("k")
    assert (PROXY if f"the proxy {PROXY}," in str(raised.value) else None) == expected


@pytest.mark.parametrize(
    "proxy", ["ftp://user:secret@proxy", "http://", "http://user:secret@proxy:x", "socks5://proxy"]
)
def test_a_proxy_that_cannot_be_used_is_named(monkeypatch: pytest.MonkeyPatch, proxy: str) -> None:
    """The message names the variable and the way around it, and shows no password."""
    monkeypatch.setenv("HTTP_PROXY", proxy)
    with pytest.raises(SettingsError, match=r"^HTTP_PROXY .*NO_PROXY") as raised:
        Client("http://node")
    assert "secret" not in str(raised.value)


def test_an_error_names_the_proxy(monkeypatch: pytest.MonkeyPatch, node: FakeNode) -> None:
    """Neither a proxy that does not respond nor one that responds for the node is taken for the node."""
    monkeypatch.setenv("HTTP_PROXY", "http://user:secret@proxy:3128")
    with Client("http://node", retries=Retries(tries=1)) as client:
        for response, error in (
            (httpx.ConnectError("refused"), UnavailableError),
            (httpx.ReadTimeout(""), UnavailableError),
            (httpx.Response(502, text="Bad gateway"), UnavailableError),
            (httpx.Response(403, text="Blocked"), RequestError),
        ):
            node.respond_with(response)
            with pytest.raises(error, match=f"{PROXY}.*add node to NO_PROXY") as raised:
                client.get("k")
            assert "secret" not in str(raised.value)


def test_certificates_matter_only_for_https(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A file that cannot be read is named, and does not affect nodes without TLS."""
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))
    Client("http://node").close()
    with pytest.raises(SettingsError, match="SSL_CERT_FILE"):
        Client("https://node")
