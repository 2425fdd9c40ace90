"""The configurations in docs/deploy/proxies.md, before two real nodes."""

import re
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from deploy.servers import PostgresServer
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import HOST, free_port, is_listening
from deploy.servers.process import ServerProcess, wait_until
from tests.api.calls import exchange, metric, request
from tests.support.fixtures import require_tool, required

pytestmark = [pytest.mark.slow, pytest.mark.linux]

PAGE = (Path(__file__).parents[2] / "docs/deploy/proxies.md").read_text(encoding="utf-8")
COMMANDS = {"HAProxy": "haproxy -f proxy.yml", "Caddy": "caddy run --adapter caddyfile --config proxy.yml"}
WRITERS = 4


class Site(NamedTuple):
    """A proxy and its nodes."""

    url: str
    port: int
    nodes: list[NodeProcess]


@pytest.fixture(scope="module", params=COMMANDS)
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Run a proxy with the configuration of the page, in which only the addresses differ."""
    folder, port = tmp_path_factory.mktemp("proxy"), free_port()
    program, *arguments = COMMANDS[request.param].split()
    command = [require_tool(program), *arguments]

    with ExitStack() as stack:
        database = stack.enter_context(required(PostgresServer))
        url = f"postgres://{database.user}:{database.password}@{database.hosts[0]}/{database.database}"
        settings = {"store.backend": "postgres", "store.postgres.url": url, "http.drain_s": "5"}
        nodes = [stack.enter_context(running_node(settings | {"http.port": str(free_port())})) for _ in range(2)]

        text = re.findall(rf"(?s)## {request.param}\n.*?```\w+\n(.*?)```", PAGE)[0].replace(":8080", f":{port}")
        text = text.replace("10.0.0.11:8000", nodes[0].address).replace("10.0.0.12:8000", nodes[1].address)
        (folder / "proxy.yml").write_text(text)

        environment = {"HOME": str(folder), "CADDY_ADMIN": f"{HOST}:{free_port()}"}
        proxy = ServerProcess(
            program, command, folder=folder, port=port, is_ready=lambda: is_listening(port), environment=environment
        )
        stack.callback(proxy.kill)
        proxy.start()

        site = Site(f"http://{HOST}:{port}", port, nodes)
        wait_until(lambda: httpx.get(f"{site.url}/health/ready").is_success, timeout_s=30, what="the proxy has a node")
        yield site


def count_increments(node: NodeProcess) -> float:
    """Return how many increments a node has served since its start."""
    with httpx.Client(base_url=node.url) as client:
        return metric(client, 'kvcore_http_request_duration_seconds_count{operation="patchValue",status="200"}')


def test_a_rolling_restart_fails_no_request(site: Site) -> None:
    """Each increment is counted exactly once."""
    stop = threading.Event()

    def write(number: int) -> Counter[int]:
        statuses = Counter[int]()
        with httpx.Client(base_url=site.url, timeout=30) as client:
            while not stop.is_set():
                statuses[client.patch("/kv", json={"data": {"key": str(number), "increment": 1}}).status_code] += 1
            assert client.get(f"/kv/{number}").json() == statuses[200]
        return statuses

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = pool.map(write, range(WRITERS))
        try:
            for node in site.nodes * 2:
                node.stop()
                node.start()
                wait_until(lambda: count_increments(node) > 50, timeout_s=60, what="the node is in use")  # noqa: B023 - called at once
        finally:
            stop.set()
        statuses = sum(writers, Counter[int]())

    assert statuses.keys() == {200}, statuses


def test_a_stream_arrives_at_once(site: Site) -> None:
    """A proxy that buffers would hold the event back until the timeout."""
    headers = {"accept": "text/event-stream"}
    with httpx.stream("GET", f"{site.url}/changes?prefix=streamed", headers=headers, timeout=3) as stream:
        httpx.put(f"{site.url}/kv/streamed", json=1).raise_for_status()
        assert any('"streamed"' in line for line in stream.iter_lines())


@pytest.mark.parametrize(
    "target",
    [
        b"/admin/config",
        b"/metrics",
        b"/metrics/cluster",
        b"//admin/config",
        b"/%6detrics",
        b"/%2Fadmin/config",
        b"/admin%2Fconfig",
        b"/kv/../admin/config",
        b"http://localhost/metrics",
    ],
)
def test_the_internal_paths_are_blocked(site: Site, target: bytes) -> None:
    """The proxy refuses the usual spelling, and the node refuses what the proxy misses."""
    response = exchange(site, request("GET", target, None, b"Connection: close"))
    assert response.startswith(b"HTTP/1.1 404")
