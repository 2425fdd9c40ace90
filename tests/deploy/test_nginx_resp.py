"""NGINX balances the Redis protocol over real nodes."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from deploy.nginx.configuration import render_resp
from deploy.servers import MissingServerError, NginxProxy, Service
from deploy.servers.ports import HOST, free_port
from tests.support.certificates import Authority
from tests.support.fixtures import required

pytestmark = pytest.mark.servers


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[str]]:
    """Provide the addresses of two nodes. Each has its own store, so a test can tell which node has replied."""
    ports = {"node-1": free_port(), "node-2": free_port()}
    with Service({"profile": "memory"}, nodes=2, flags=lambda name: [f"--set=plugins.resp.port={ports[name]}"]):
        yield [f"{HOST}:{port}" for port in ports.values()]


@contextmanager
def running_nginx(nodes: list[str], **options: str) -> Iterator[int]:
    """Yield the port for Redis clients."""
    http_port, port = free_port(), free_port()
    stream = render_resp(nodes, listen=f"{HOST}:{port}", **options)
    with required(lambda: NginxProxy(f"server {{ listen {HOST}:{http_port}; }}", port=http_port, stream=stream)):
        yield port


def increment(port: int, key: str, **options: Any) -> Any:
    """Increment a key on a new connection, without a retry."""
    with redis.Redis(HOST, port, retry=Retry(NoBackoff(), 0), **options) as client:
        return client.incr(key)


def test_connections_are_spread_over_the_running_nodes(nodes: list[str]) -> None:
    """Both nodes start a counter, and no client notices that a third node is down."""
    with running_nginx([f"{HOST}:{free_port()}", *nodes]) as port:
        counts = [increment(port, "spread") for _ in range(6)]

    assert counts.count(1) == 2


def test_other_networks_can_be_refused(nodes: list[str], tmp_path: Path) -> None:
    """The Compose stack relies on this if it runs without tokens."""
    rules = tmp_path / "access.conf"
    rules.write_text("allow 10.0.0.0/8; deny all;")

    with running_nginx(nodes, access_file=str(rules)) as port, pytest.raises(redis.ConnectionError):
        increment(port, "refused")


@pytest.mark.slow
def test_a_port_with_a_certificate_needs_tls(nodes: list[str], tmp_path: Path) -> None:
    """A client verifies the certificate, and a client without TLS is refused."""
    if "with-stream_ssl_module" not in required(NginxProxy.read_build_options):
        pytest.skip("this NGINX has no TLS for streams; Debian's NGINX has it (SERVERS_PATH=/usr/sbin)")

    authority = Authority(tmp_path / "ca.crt")
    tls_file = tmp_path / "tls.pem"
    tls_file.write_bytes(b"".join(file.read_bytes() for file in authority.issue(tmp_path / "nginx")))

    with running_nginx(nodes, tls_file=str(tls_file)) as port:
        assert increment(port, "tls", ssl=True, ssl_ca_certs=str(authority.file)) == 1
        with pytest.raises((redis.ConnectionError, redis.InvalidResponse)):
            increment(port, "tls")


def test_a_missing_stream_module_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Debian has the module in a package of its own."""
    nginx = tmp_path / "nginx"
    nginx.write_text(f"#!/bin/sh\necho 'arguments: --modules-path={tmp_path} --with-stream=dynamic' >&2")
    nginx.chmod(0o755)
    monkeypatch.setenv("SERVERS_PATH", str(tmp_path))

    with pytest.raises(MissingServerError, match="apt install libnginx-mod-stream"):
        NginxProxy.find_stream_module()
