"""Checks the change feed on private servers that are killed and paused. Exits with 1 if a guarantee is broken."""

import argparse
import asyncio
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from random import Random

from deploy.servers import RabbitCluster, RedisServers, database_class
from tests.consistency.feed.checker import Checker
from tests.consistency.feed.database import Sql
from tests.consistency.feed.faults import FAULTS, inject
from tests.consistency.feed.watchers import Totals
from tests.support.topology import Topology


def main() -> int:
    """Run the checker, print its totals, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.consistency.feed", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="start no fault after this time (default: 10)")
    parser.add_argument("--seed", type=int, default=Random().randrange(1_000_000), help="decides faults and writes")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        RedisServers(protect_sentinels=True) as redis,
        RabbitCluster() as rabbit,
        database_class()() as database,
        Topology(redis, rabbit, database) as topology,
    ):
        print(f"seed {arguments.seed}, {database.version}, {redis.version}, {rabbit.version}", flush=True)
        checker = Checker(topology.urls, Sql(database, topology.database_name), Random(arguments.seed))
        started_at = time.monotonic()
        try:
            asyncio.run(checker.run(_faults(topology, checker.totals, Random(arguments.seed), arguments.minutes)))
        except Exception:  # show the logs, then raise it again
            for process in (*database.processes, *topology.service.processes):
                print(f"log of {process.name}:\n{process.log_tail()}", file=sys.stderr)
            raise
        finally:
            print(f"after {(time.monotonic() - started_at) / 60:.1f} minutes:\n{checker.totals}", flush=True)
    return 1 if checker.totals.violations else 0


def _faults(
    topology: Topology, totals: Totals, random: Random, minutes: float
) -> Iterator[Callable[[], Awaitable[None]]]:
    started_at = time.monotonic()
    while True:
        for fault in random.sample(FAULTS, len(FAULTS)):
            if (elapsed_minutes := (time.monotonic() - started_at) / 60) >= minutes:
                return
            summary = f"{totals.counts['events']:,} events, {len(totals.violations)} violations"
            print(f"{elapsed_minutes:5.1f} min: {summary}; next: {fault.__name__}", flush=True)
            yield partial(inject, topology, fault, totals.faults, duration_s=random.uniform(1, 8))


if __name__ == "__main__":
    sys.exit(main())
