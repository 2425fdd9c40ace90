"""Redis clients on the local stack, through NGINX, while a node and the Redis master are killed."""

import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import pytest
import redis
from limits import RateLimitItemPerDay
from limits.storage import RedisStorage
from limits.strategies import FixedWindowRateLimiter
from redis.backoff import NoBackoff
from redis.retry import Retry

from deploy.local.topology import Topology
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.client import Client
from tests.support.fixtures import required

pytestmark = [pytest.mark.slow, pytest.mark.servers]

CLIENTS: Final = 9
ROUNDS_PER_PHASE: Final = 30
LIMIT: Final = 5
LOCK_S: Final = 1
RETRY_DELAY_S: Final = 0.05
TIMEOUT_S: Final = 90


def connect(port: int) -> Any:
    """Return a client that repeats no command, so that the test sees each failure."""
    return redis.Redis(HOST, port, retry=Retry(NoBackoff(), 0), socket_timeout=30, decode_responses=True)


class Workload:
    """Clients that write, count and compete for keys, and record only what was acknowledged."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.stopped = threading.Event()
        self.rounds = [0] * CLIENTS
        self.written: dict[str, str] = {}
        self.counts: list[int] = []
        self.wins: list[tuple[str, str]] = []
        self.losses: list[str] = []
        self.errors: list[redis.RedisError] = []

    def run_client(self, number: int) -> None:
        """Repeat the commands until `stopped` is set."""
        with connect(self._port) as client:
            for attempt in itertools.takewhile(lambda _: not self.stopped.is_set(), itertools.count()):
                try:
                    self._run_round(client, f"{number}-{attempt}")
                    self.rounds[number] += 1
                except redis.RedisError as error:
                    self.errors.append(error)
                    time.sleep(RETRY_DELAY_S)  # a client's pause before it tries again

    def _run_round(self, client: Any, name: str) -> None:
        client.set(f"value:{name}", name)
        self.written[f"value:{name}"] = name

        count = client.incr("counter")
        self.counts.append(count)

        # Clients with neighbouring numbers compete for the same key at about the same time.
        lock = f"lock:{count // CLIENTS}"
        if client.set(lock, name, nx=True):
            self.wins.append((lock, name))
        else:
            self.losses.append(lock)

    def wait_for_progress(self) -> None:
        """Wait until every client has completed more rounds."""
        targets = [rounds + ROUNDS_PER_PHASE for rounds in self.rounds]

        def has_progressed() -> bool:
            return all(rounds >= target for rounds, target in zip(self.rounds, targets, strict=True))

        wait_until(has_progressed, timeout_s=TIMEOUT_S, what="every client goes on")


class ScriptWorkload(Workload):
    """Clients that compete for a lock of redis-py, and ask a fixed-window rate limiter of `limits`."""

    def __init__(self, port: int) -> None:
        super().__init__(port)
        self.holdings: list[tuple[float, float]] = []
        self.passed: list[int] = []
        self._hits = itertools.count()

    def _run_round(self, client: Any, name: str) -> None:
        limiter = FixedWindowRateLimiter(RedisStorage("redis://", connection_pool=client.connection_pool))
        visitor = next(self._hits) // (3 * LIMIT)
        if limiter.hit(RateLimitItemPerDay(LIMIT), str(visitor)):
            self.passed.append(visitor)

        lock = client.lock("lock", timeout=LOCK_S)
        expires_after = time.monotonic() + LOCK_S
        if lock.acquire(blocking=False):
            acquired_at = time.monotonic()
            try:
                client.incr("work")
            finally:
                self.holdings.append((acquired_at, min(time.monotonic(), expires_after)))
            lock.release()


def run_during_faults(stack: Topology, workload: Workload) -> None:
    """Run the clients before, during and after the failover."""
    master = stack.redis.current_master()
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = pool.map(workload.run_client, range(CLIENTS))
        try:
            workload.wait_for_progress()
            master.kill()
            stack.service.nodes[0].kill()
            workload.wait_for_progress()

            wait_until(lambda: stack.redis.current_master() is not master, timeout_s=TIMEOUT_S, what="a new master")
            workload.wait_for_progress()
        finally:
            workload.stopped.set()
            list(clients)  # raises what a client has raised


def test_acknowledged_commands_survive_the_faults() -> None:
    """No SET is lost, INCR gives distinct numbers, and SET NX has one winner."""
    port = free_port()
    workload = Workload(port)
    with required(lambda: Topology(workers=1, resp_port=port)) as stack:
        run_during_faults(stack, workload)

        expected = workload.written | dict(workload.wins)
        with connect(port) as client, Client(stack.proxy.url) as http:
            found = {key: client.get(key) for key in expected}
            stored_keys = {item.key.removeprefix("redis/0/") for item in http.keys("redis/0/")}
            final_count = client.incrby("counter", 0)

    print(f"{len(workload.written)} SET, {len(workload.counts)} INCR, {len(workload.wins)} winners")
    print(Counter(map(str, workload.errors)))
    assert any(isinstance(error, redis.ConnectionError) for error in workload.errors), "the killed node had no client"

    assert found == expected
    assert stored_keys >= expected.keys()

    # A command that has failed may have been applied.
    assert len(set(workload.counts)) == len(workload.counts)
    assert max(workload.counts) <= final_count <= len(workload.counts) + len(workload.errors)

    winners = Counter(lock for lock, _ in workload.wins)
    assert set(winners.values()) == {1}
    assert len(set(workload.losses) - winners.keys()) <= len(workload.errors)


def test_locks_and_rate_limiters_hold_during_the_faults() -> None:
    """A lock never has two holders within its expiry, and no visitor passes more often than the limit allows."""
    port = free_port()
    workload = ScriptWorkload(port)
    with required(lambda: Topology(workers=1, resp_port=port)) as stack:
        run_during_faults(stack, workload)

    holdings = sorted((start, end) for start, end in workload.holdings if start < end)
    passed = Counter(workload.passed)
    print(f"{len(holdings)} holders; {passed.total()} of {sum(workload.rounds)} requests have passed")
    print(Counter(map(str, workload.errors)))
    assert any(isinstance(error, redis.ConnectionError) for error in workload.errors), "the killed node had no client"

    assert len(holdings) > CLIENTS
    assert all(end < next_start for (_, end), (next_start, _) in itertools.pairwise(holdings))
    assert max(passed.values()) == LIMIT
