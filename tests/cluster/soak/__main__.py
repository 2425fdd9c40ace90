"""Runs a mixed load on private servers with the default settings.

Exits with 1 unless the results are right, the rate is achieved, and latency, memory, descriptors and disk level off.
"""

import argparse
import asyncio
import gc
import signal
import sys
import traceback
from collections.abc import Sequence
from contextlib import ExitStack
from random import Random
from typing import Final

import uvloop

from tests.cluster.soak.report import Report
from tests.cluster.soak.run import soak
from tests.cluster.soak.targets import Target, embedded, production

_TOPOLOGIES: Final = {"embedded": embedded, "production": production}


def main() -> int:
    """Run the soak test, print its tables, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.cluster.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="duration of the load (default: 30)")
    parser.add_argument("--topology", choices=_TOPOLOGIES, help="default: both at the same time")
    parser.add_argument("--rate", type=float, default=2000, help="operations per second on each (default: 2000)")
    arguments = parser.parse_args()
    if arguments.minutes <= 0 or arguments.rate <= 0:
        parser.error("--minutes and --rate must be above 0")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    problems = []
    with ExitStack() as stack:
        starts = [start for name, start in _TOPOLOGIES.items() if arguments.topology in (None, name)]
        targets = [stack.enter_context(start()) for start in starts]
        # By default, the collector runs several times in each burst, and its pauses would count as latency.
        gc.freeze()
        gc.set_threshold(100_000)
        reports = uvloop.run(_soak_all(targets, arguments.minutes * 60, arguments.rate))
        for target, report in zip(targets, reports, strict=True):
            if isinstance(report, BaseException):
                traceback.print_exception(report)
                problems.append(f"{target.name}: the run ended with {report!r}")
            else:
                report.tables = target.list_tables()
                print(f"\n{report.format()}", flush=True)
                problems += [f"{target.name}: {problem}" for problem in report.find_problems()]
        print("\n" + ("\n".join(f"FAILED: {problem}" for problem in problems) or "passed"), flush=True)
    return 1 if problems else 0


async def _soak_all(targets: Sequence[Target], seconds: float, rate_per_s: float) -> list[Report | BaseException]:
    runs = (soak(target, seconds, rate_per_s, Random()) for target in targets)
    reports = asyncio.gather(*runs, return_exceptions=True)
    # An exception from a signal handler can get lost in a callback of the event loop.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, reports.cancel)
    return await reports


if __name__ == "__main__":
    sys.exit(main())
