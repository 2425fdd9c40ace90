"""NGINX in front of real nodes that take only TLS."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

from deploy.nginx.__main__ import app
from deploy.servers import NginxProxy
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import HOST, free_port
from kvcore.client import Client, Retries
from kvcore.errors import UnavailableError
from tests.deploy.test_nginx_failover import send_request
from tests.support.certificates import Authority, node_settings
from tests.support.fixtures import required

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """Provide the CA of the node and of its clients."""
    return Authority(tmp_path_factory.mktemp("tls") / "ca.crt")


@pytest.fixture(scope="module")
def tls_node(authority: Authority) -> Iterator[NodeProcess]:
    """Provide a node that requires a client certificate."""
    with running_node(node_settings(authority.file.parent, authority, clients=authority)) as node:
        yield node


@pytest.fixture
def options(authority: Authority, tmp_path: Path) -> dict[str, object]:
    """Provide the options with which NGINX reaches that node."""
    cert_file, key_file = authority.issue(tmp_path / "nginx")
    return {"node-ca": authority.file, "node-name": "kvcore", "node-certificate": cert_file, "node-key": key_file}


@contextmanager
def running_nginx(options: dict[str, object], *nodes: NodeProcess) -> Iterator[NginxProxy]:
    """Run NGINX with what the command writes for these options."""
    port = free_port()
    arguments = [f"--listen={HOST}:{port}", "--access-log=access.log", *(f"--node={node.address}" for node in nodes)]
    result = CliRunner().invoke(app, [*arguments, *(f"--{name}={value}" for name, value in options.items())])
    assert result.exit_code == 0, result.output
    with required(lambda: NginxProxy(result.stdout, port=port)) as proxy:
        yield proxy


@contextmanager
def connect(options: dict[str, object], *nodes: NodeProcess) -> Iterator[Client]:
    """Run NGINX with these options, and yield a client without retries."""
    with running_nginx(options, *nodes) as proxy, Client(proxy.url, retries=Retries(tries=1)) as client:
        yield client


def test_every_kind_of_request_reaches_the_node(tls_node: NodeProcess, options: dict[str, object]) -> None:
    """Each of them has its own location in NGINX."""
    value = bytes(range(256)) * 4000
    with connect(options, tls_node) as client:
        cursor = client.changes().cursor
        client.put("large", value)
        found = client.get("large")
        assert found is not None
        assert found.data == value
        client.increment("counter")
        client.delete("large")
        assert {change.key for change in client.changes(after=cursor).changes} == {"large", "counter"}
        assert client.admin.cluster().processes


@pytest.mark.parametrize("method", ["GET", "PUT"])
def test_a_route_of_a_plugin_reaches_the_node(tls_node: NodeProcess, options: dict[str, object], method: str) -> None:
    """The node has no such route, and says so. NGINX would respond with 503 if it could not reach the node."""
    with running_nginx(options, tls_node) as proxy:
        assert send_request(proxy.url, method, "/report").status_code == 404


def test_a_write_skips_a_node_that_is_not_trusted(
    tls_node: NodeProcess, options: dict[str, object], tmp_path: Path
) -> None:
    """A failed handshake has sent nothing, so NGINX may try the next node."""
    with (
        running_node(node_settings(tmp_path, Authority(tmp_path / "other.crt"))) as stranger,
        connect(options, stranger, tls_node) as client,
    ):
        for number in range(4):
            client.put(f"skipped/{number}", number)
        assert len(list(client.keys("skipped/"))) == 4


@pytest.mark.parametrize("mistake", ["name", "authority", "no client certificate"])
def test_a_wrong_certificate_stops_the_request(
    tls_node: NodeProcess, options: dict[str, object], tmp_path: Path, mistake: str
) -> None:
    """NGINX verifies the node, and the node verifies NGINX."""
    if mistake == "name":
        options["node-name"] = "other"
    elif mistake == "authority":
        options["node-ca"] = Authority(tmp_path / "other.crt").file
    else:
        del options["node-certificate"], options["node-key"]
    with connect(options, tls_node) as client, pytest.raises(UnavailableError):
        client.get("k")
