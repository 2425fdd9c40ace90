"""Checks a switchover and a killed leader under Patroni, and prints the outages. Exits with 1 on a violation.

It needs Patroni and etcd (Debian: apt install patroni etcd-server), and runs its own instances of them.
"""

import argparse
import asyncio
import json
import secrets
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random
from typing import Final

from deploy.servers import MissingServerError, RabbitCluster, RedisServers
from deploy.servers.process import wait_until
from tests.cluster.test_counter import JSON, request_with_retries
from tests.consistency.checker import check
from tests.consistency.patroni.cluster import PatroniCluster
from tests.consistency.servers.clients import NO_CACHE
from tests.consistency.servers.rounds import MAX_STALENESS_S, Round
from tests.support.connection import Connection
from tests.support.topology import Topology

_COUNTING_CLIENTS_PER_NODE: Final = 2


def main() -> int:
    """Run both faults, and return the exit code."""
    argparse.ArgumentParser(prog="python -m tests.consistency.patroni", description=__doc__).parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        PatroniCluster.check_installed()
    except MissingServerError as error:
        sys.exit(str(error))
    violations: list[str] = []
    with (
        PatroniCluster() as patroni,
        RedisServers(protect_sentinels=True) as redis,
        RabbitCluster() as rabbit,
        Topology(redis, rabbit, patroni, name="patroni") as topology,
    ):
        print(patroni.version, flush=True)
        try:
            for name, fault in (("switchover", patroni.switch_over), ("killed leader", patroni.kill_leader)):
                violations += asyncio.run(_check(topology, patroni, name, fault))
        except Exception:  # show the logs, then raise it again
            for process in (*patroni.processes, *topology.service.processes):
                print(f"log of {process.name}:\n{process.log_tail()}", file=sys.stderr)
            raise
    return 1 if violations else 0


async def _check(topology: Topology, patroni: PatroniCluster, name: str, fault: Callable[[], None]) -> list[str]:
    """Record a history and increment a counter, until the former leader is the synchronous standby."""
    load, key = Round(topology.urls, topology.proxy.url, Random()), f"counter/{secrets.token_hex(4)}"
    stopped, promoted_at = asyncio.Event(), 0.0

    def fail_over() -> None:
        nonlocal promoted_at
        former = patroni.leader()
        with ThreadPoolExecutor() as executor:  # Patroni confirms a switchover some time after the promotion
            injected = executor.submit(fault)
            wait_until(lambda: patroni.leader() is not former, timeout_s=90, what="a new leader", max_delay_s=0.1)
            promoted_at = time.monotonic()
            injected.result()
        topology.restore()

    async with asyncio.TaskGroup() as group:
        clients = [group.create_task(_count(url, key, stopped)) for url in topology.urls * _COUNTING_CLIENTS_PER_NODE]
        history = await load.record(lambda: asyncio.to_thread(fail_over))
        stopped.set()
    values = sorted(value for client in clients for value in client.result())
    with closing(Connection(topology.urls)) as connection:
        final = (await request_with_retries(connection, "GET", f"/kv/{key}", NO_CACHE)).document
    violations = check(history, faults=True, max_staleness_s=MAX_STALENESS_S).violations + load.violations
    if values != list(range(1, final + 1)):
        violations.append(f"{len(values)} increments got {len(set(values))} values, and the counter is {final}")
    print(
        f"{name}: outage {load.longest_outage_s():.2f} s "
        f"({load.longest_outage_s(since=promoted_at):.2f} s after the promotion), "
        f"{len(history)} operations, {len(values)} increments, {len(violations)} violations",
        *violations,
        sep="\n",
        flush=True,
    )
    return violations


async def _count(url: str, key: str, stopped: asyncio.Event) -> list[int]:
    """Return the values that increments got. Each is repeated until it has a result, so there must be no gaps."""
    values = []
    body = json.dumps({"data": {"key": key, "increment": 1}}).encode()
    with closing(Connection([url])) as connection:
        while not stopped.is_set():
            headers = JSON | {"Idempotency-Key": secrets.token_hex(16)}
            response = await request_with_retries(connection, "PATCH", "/kv", headers, body)
            assert response.status in (200, 201), response
            values.append(response.document["data"]["value"])
            await asyncio.sleep(0.02)  # limits the load
    return values


if __name__ == "__main__":
    sys.exit(main())
