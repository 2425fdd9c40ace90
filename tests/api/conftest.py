"""The nodes that the tests share. Each test uses keys of its own."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import httpx
import pytest

from deploy.servers import Database, ServerError, Service
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.config import build_limits
from tests.api.calls import Endpoint, make_client
from tests.support.fixtures import required
from tests.support.poison_node import PoisonNode, poison_node
from tests.support.topology import SETTINGS, Topology, build_proxy

_GAUGES = ("kvcore_http_buffered_bytes ", "kvcore_http_requests_in_progress ", "kvcore_watchers ")


@contextmanager
def _expect_idle_metrics_at_end(node: NodeProcess) -> Iterator[None]:
    """Do what `tests/support/idle.py` does, as far as the metrics of another process allow."""

    def read_gauges() -> list[str]:
        with make_client(node) as client:
            return [line for line in client.get("/metrics").text.splitlines() if line.startswith(_GAUGES)]

    idle_gauges = read_gauges()  # they count the request that reads them
    assert len(idle_gauges) == len(_GAUGES)

    yield

    with suppress(ServerError):  # the assertion shows the values
        wait_until(lambda: read_gauges() == idle_gauges, timeout_s=20, what="the node is idle")
    assert read_gauges() == idle_gauges, "still counted after the last test that used this node"


@pytest.fixture(scope="session")
def embedded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Provide a node on the embedded profile."""
    settings = {"store.sqlite.path": str(tmp_path_factory.mktemp("node") / "kvcore.db")}

    with running_node(settings) as node, _expect_idle_metrics_at_end(node):
        yield node


@pytest.fixture(scope="session")
def queue_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PoisonNode]:
    """Provide a node with a queue, whose store can be told to refuse writes."""
    with poison_node(tmp_path_factory.mktemp("queued")) as node, _expect_idle_metrics_at_end(node.process):
        yield node


@pytest.fixture
def production(topology: Topology) -> tuple[Endpoint, Endpoint]:
    """Provide NGINX and one of the nodes behind it."""
    return topology.proxy, topology.service.nodes[0]


@pytest.fixture(scope="session")
def database_only(database: Database) -> Iterator[tuple[Endpoint, Endpoint]]:
    """Provide NGINX and one of two nodes without a cache and a queue. They start at once, on an empty database."""
    url = (
        f"{database.kind}://{database.user}:{database.password or ''}@{database.hosts[0]}/{database.create_database()}"
    )
    with (
        Service(SETTINGS, nodes=2, flags=lambda _: ("--store", url)) as service,
        required(lambda: build_proxy(service, build_limits({}))) as proxy,
    ):
        yield proxy, service.nodes[0]


@pytest.fixture(
    params=[
        "embedded",
        *(
            pytest.param(name, marks=[pytest.mark.slow, pytest.mark.servers])
            for name in ("production", "database_only")
        ),
    ]
)
def node(request: pytest.FixtureRequest) -> Endpoint:
    """Provide the embedded node, and in the long run each topology: its NGINX, or a node for a test of one process."""
    if request.param == "database_only" and request.node.get_closest_marker("needs_cache"):
        pytest.skip("these nodes have no cache")
    endpoints: Endpoint | tuple[Endpoint, Endpoint] = request.getfixturevalue(request.param)
    if isinstance(endpoints, tuple):
        proxy, process = endpoints
        return process if request.node.get_closest_marker("one_process") else proxy
    return endpoints


@pytest.fixture
def client(node: Endpoint) -> Iterator[httpx.Client]:
    """Provide an HTTP client of the node."""
    with make_client(node) as client:
        yield client


@pytest.fixture
def key(request: pytest.FixtureRequest) -> str:
    """Provide a key that no other test uses."""
    return f"test/{request.node.name}"
