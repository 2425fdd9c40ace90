"""Runs a mixed load on private servers. Exits with 1 unless memory, descriptors and disk level off."""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from contextlib import ExitStack
from random import Random

from deploy.servers import RabbitCluster, RedisServers, database_class
from tests.cluster.soak.run import embedded, production, retention_s, soak


def main() -> int:
    """Run the soak test, print its table, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.cluster.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="duration of the load (default: 30)")
    parser.add_argument("--topology", choices=("embedded", "production"), default="embedded", help="default: embedded")
    parser.add_argument("--rate", type=float, default=50, help="operations per second (default: 50)")
    arguments = parser.parse_args()
    if arguments.minutes <= 0 or arguments.rate <= 0:
        parser.error("--minutes and --rate must be above 0")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        if arguments.topology == "embedded":
            target = stack.enter_context(embedded(arguments.minutes))
        else:
            redis, rabbit = stack.enter_context(RedisServers()), stack.enter_context(RabbitCluster())
            database = stack.enter_context(database_class()())
            target = stack.enter_context(production(arguments.minutes, redis, rabbit, database))
        print(f"retention is lowered to {retention_s(arguments.minutes)} s, so that disk can level off", flush=True)
        report = asyncio.run(soak(target, arguments.minutes, arguments.rate, Random()))
    print(report.table)
    print(", ".join(f"{count:,} {name}" for name, count in report.counts.most_common()))
    print("\n".join(f"FAILED: {problem}" for problem in report.problems) or "passed")
    return 1 if report.problems else 0


if __name__ == "__main__":
    sys.exit(main())
