"""A paused node does not apply the attempts that clients, or NGINX, have given up meanwhile."""

import asyncio
import itertools
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import httpx
import pytest
import uvloop

from deploy.servers import ServerProcess
from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Retries, TlsContext
from kvcore.client._endpoint.endpoint import Endpoint
from kvcore.client._transport.with_sockets import SocketTransport
from kvcore.errors import UnavailableError
from tests.deploy.proxy import running_proxy
from tests.support.certificates import Authority, node_settings
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

ONCE: Final = Retries(tries=1, try_timeout_s=1)
NO_QUEUE: Final = {"queue.backend": "none", "worker.in_node": "false"}


@contextmanager
def paused(process: ServerProcess) -> Iterator[None]:
    """Pause a process for a block."""
    process.pause()
    try:
        yield
    finally:
        process.resume()


def catch_up(client: Client) -> None:
    """Return when the node has handled what arrived during its pause: each of these writes takes as long."""
    for number in range(10):
        client.put("paused/barrier", number, ack="stored")


@pytest.mark.parametrize("balancer", ["in the client", "nginx"])
def test_a_retried_write_does_not_undo_the_next(fault_topology: Topology, balancer: str) -> None:
    """One thread writes 1 and then 2 without an error, and the key stays 2."""
    node, other = fault_topology.service.nodes
    keys, pauses = [f"paused/{secrets.token_hex(8)}" for _ in range(4)], list[float]()

    class RoundRobin(SocketTransport):
        def __init__(self, endpoint: Endpoint) -> None:
            super().__init__(endpoint)
            self._turns = itertools.cycle((super().send, healthy._connections.get().transport.send))

        def send(self, *arguments: Any) -> Any:
            return next(self._turns)(*arguments)

    url, transport = (fault_topology.proxy.url, None) if balancer == "nginx" else (node.url, RoundRobin)
    with (
        Client(other.url) as healthy,
        Client(node.url) as resumed,
        Client(url, retries=Retries(tries=8, try_timeout_s=1), transport=transport, sleep=pauses.append) as client,
    ):
        with paused(node):
            for number, key in enumerate(keys):
                client.put(key, 1, ack="accepted" if number % 2 else "stored")
                healthy.put(key, 2, ack="stored")
        catch_up(resumed)
        assert pauses
        assert [value and value.json() for value in map(healthy.get, keys)] == [2] * len(keys)


def has_open_request(port: int) -> bool:
    """Return True if a server has unread bytes from a peer that has not closed its socket."""
    rows = [line.split()[1:5] for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    peers = {peer for own, peer, _, queues in rows if own.endswith(f":{port:04X}") and int(queues.split(":")[1], 16)}
    return any(own in peers and peer.endswith(f":{port:04X}") and state == "01" for own, peer, state, _ in rows)


@pytest.mark.parametrize("path", ["plain", "tls", "nginx", "nginx with tls"])
@pytest.mark.linux  # /proc/net/tcp
def test_no_attempt_that_was_given_up_is_applied(path: str, tmp_path: Path) -> None:
    """Whether it has timed out or was cancelled, alone or in a batch, small or large."""
    authority = Authority(tmp_path / "ca.crt")
    settings = node_settings(tmp_path, authority) if "tls" in path else {"profile": "memory"}
    context = TlsContext(ca_file=authority.file)
    with ExitStack() as stack:
        node = stack.enter_context(running_node(settings | NO_QUEUE))
        url = node.url.replace("http:", "https:") if "tls" in path else node.url
        if "nginx" in path:
            options = {"node_ca": str(authority.file), "node_name": "kvcore"} if "tls" in path else {}
            url = stack.enter_context(running_proxy(node.address, **options)).url
        client = stack.enter_context(Client(url, retries=ONCE, ssl_context=context))
        patient = stack.enter_context(Client(url, ssl_context=context))

        @contextmanager
        def paused_node() -> Iterator[None]:
            with paused(node):
                yield
                if "nginx" in path:  # until NGINX gets a core, the node cannot know that the client has gone
                    wait_until(lambda: not has_open_request(node.port), timeout_s=3, what="NGINX passes the close on")

        async def give_up_in_tasks() -> None:
            async with AsyncClient(url, retries=ONCE, ssl_context=context) as tasks:
                await asyncio.gather(*map(tasks.head, "abcdef"))  # a paused node finishes no handshake
                with paused_node():
                    errors = await asyncio.gather(
                        *(tasks.put(key, 1) for key in ("lost/joined", "lost/too")),
                        tasks.put("lost/large", bytes(900_000)),
                        tasks.delete_prefix("kept"),
                        asyncio.wait_for(tasks.increment("lost/cancelled"), 0.5),
                        return_exceptions=True,
                    )
                    assert list(map(type, errors)) == [*[UnavailableError] * 4, TimeoutError]

        client.put("kept", 1)
        with forked_child():
            with paused_node(), pytest.raises(UnavailableError):
                client.put("lost/thread", 1)
            catch_up(patient)
        asyncio.run(give_up_in_tasks())
        uvloop.run(give_up_in_tasks())
        catch_up(patient)
        assert [entry.key for entry in patient.keys("")] == ["kept", "paused/barrier"]


@contextmanager
def forked_child() -> Iterator[None]:
    """Let another process hold all sockets of this one."""
    descriptors = [int(file.name) for file in Path("/dev/fd").iterdir() if file.is_socket()]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=descriptors):
        yield


def test_a_write_that_nginx_has_given_up_is_not_applied() -> None:
    """The client keeps its own connection open."""
    with (
        running_node({"profile": "memory"} | NO_QUEUE) as node,
        running_proxy(node.address) as proxy,
        httpx.Client(timeout=60, trust_env=False) as http,
        Client(node.url) as client,
    ):
        with paused(node):
            assert http.put(f"{proxy.url}/kv/lost", content=b"1").json()["outcome"] == "unknown"
        catch_up(client)
        assert client.get("lost") is None
