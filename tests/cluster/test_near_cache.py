"""The near cache on real servers serves no value more than 5 s after a newer one was stored, whatever fails."""

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress

import pytest
from anyio.from_thread import start_blocking_portal

from deploy.servers import RabbitCluster, RedisServers, ReplicatedPostgres
from deploy.servers.ports import HOST
from deploy.servers.process import wait_until
from kvcore.client import Client, Retries
from kvcore.errors import UnavailableError
from tests.consistency.servers.failovers import FailoverTopology, primary_killed
from tests.support.fixtures import required
from tests.support.links import Direction, Link

pytestmark = pytest.mark.slow

MAX_STALENESS_S = 5.0
IMPATIENT = Retries(tries=1, try_timeout_s=1)


@pytest.fixture(scope="module")
def replicated(redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster) -> Iterator[FailoverTopology]:
    """Nodes and workers on their own pair of PostgreSQL servers."""
    name = f"near-{secrets.token_hex(4)}"
    with (
        required(ReplicatedPostgres) as postgres,
        required(lambda: FailoverTopology(redis_servers, rabbitmq_cluster, postgres, None, name=name)) as topology,
    ):
        yield topology


class Counter:
    """One thread raises a counter, and another reads it through a near cache."""

    def __init__(self, near: Client, writer: Client, key: str) -> None:
        self._near, self._writer, self._key = near, writer, key
        self.stored_at: dict[int, float] = {}
        self.reads: list[tuple[float, int]] = []
        self.stopped = threading.Event()

    def write(self) -> None:
        number = 0
        while not self.stopped.wait(0.1):
            with suppress(UnavailableError):
                self._writer.put(self._key, number := number + 1, ack="stored")
                self.stored_at[number] = time.monotonic()

    def read(self) -> None:
        while not self.stopped.wait(0.002):
            with suppress(UnavailableError):
                start, value = time.monotonic(), self._near.get(self._key)
                self.reads.append((start, value.json() if value else 0))

    def wait_for_hits(self) -> None:
        """Wait for hits, and for a value that is not written yet."""
        hits, last = self._near.near_cache_stats().hits, max(self.stored_at.copy(), default=0)
        wait_until(
            lambda: self._near.near_cache_stats().hits > hits + 50 and self.reads[-1][1] > last + 5,
            timeout_s=60,
            what="new values are served from memory",
        )

    def measure_staleness_s(self) -> float:
        """Return the longest time for which a read returned a value after a newer one was acknowledged."""
        last_reads = {value: start for start, value in self.reads}
        return max(
            start - stored_at
            for value, start in last_reads.items()
            for number, stored_at in self.stored_at.items()
            if number > value
        )


@contextmanager
def no_fault(topology: FailoverTopology, link: Link) -> Iterator[None]:
    """Nothing fails."""
    yield


@contextmanager
def buffering_proxy(topology: FailoverTopology, link: Link) -> Iterator[None]:
    """A proxy holds each response for 2.5 s, which is just below the timeout of a poll."""
    link.response_delay_s = 2.5
    yield
    link.response_delay_s = 0


@contextmanager
def silent_proxy(topology: FailoverTopology, link: Link) -> Iterator[None]:
    """A proxy holds all responses, and then delivers them."""
    link.cut(Direction.RESPONSES)
    yield
    link.heal()


@contextmanager
def paused_node(topology: FailoverTopology, link: Link) -> Iterator[None]:
    """The node of the client is stopped."""
    topology.service.nodes[0].pause()
    yield
    topology.service.nodes[0].resume()


@contextmanager
def failover(topology: FailoverTopology, link: Link) -> Iterator[None]:
    """The primary of PostgreSQL dies, and the cursors of the feed expire."""
    primary_killed(topology).inject()
    yield


@pytest.mark.parametrize("fault", [no_fault, buffering_proxy, silent_proxy, paused_node, failover])
def test_staleness_is_bounded(replicated: FailoverTopology, fault: Callable[..., AbstractContextManager[None]]) -> None:
    """Versions never go back either, and afterwards the near cache serves again."""
    node, key = replicated.service.nodes[0], f"near/{fault.__name__}"
    link = Link([node])
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(link.serve()),
        Client(f"http://{HOST}:{link.get_port(node)}", cache_prefixes=["near/"]) as near,
        Client(replicated.urls[1], retries=IMPATIENT) as writer,
        ThreadPoolExecutor(2) as pool,
    ):
        counter = Counter(near, writer, key)
        threads = [pool.submit(counter.write), pool.submit(counter.read)]
        try:
            counter.wait_for_hits()
            with fault(replicated, link):
                time.sleep(MAX_STALENESS_S + 2)  # the fault must outlast the bound
            counter.wait_for_hits()
        finally:
            counter.stopped.set()
        for thread in threads:
            thread.result()
        stats = near.near_cache_stats()
    staleness_s, values = counter.measure_staleness_s(), [value for _, value in counter.reads]
    print(f"{fault.__name__}: longest staleness {staleness_s:.3f} s, {stats.hits} hits, {stats.misses} misses")
    assert staleness_s < MAX_STALENESS_S
    assert values == sorted(values)
