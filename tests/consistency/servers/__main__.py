"""Checks reads, writes and transactions on private servers that are killed, paused and cut off.

Exits with 1 on a violation.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random

import msgspec

from deploy.servers import RabbitCluster, RedisServers, database_class
from tests.consistency.checker import Operation, Read, check
from tests.consistency.feed.faults import inject
from tests.consistency.servers.faults import schedule
from tests.consistency.servers.rounds import MAX_STALENESS_S, Round
from tests.support.links import LinkedTopology


@dataclass
class _Totals:
    operations: Counter[str] = field(default_factory=Counter)
    transactions: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    keys: int = 0
    violations: int = 0
    longest_staleness_s: float = 0.0

    def __str__(self) -> str:
        rows = [
            f"{count:10,}  {name}"
            for counts in (self.faults, self.operations, self.transactions)
            for name, count in sorted(counts.items())
        ]
        summary = f"{self.operations.total():,} operations on {self.keys:,} keys, {self.faults.total()} faults"
        result = f"{self.violations} violations, longest staleness {self.longest_staleness_s:.2f} s"
        return "\n".join([*rows, f"{summary}: {result}"])


def main() -> int:
    """Run rounds, print their totals, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.consistency.servers", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="start no fault after this time (default: 10)")
    parser.add_argument("--seed", type=int, default=Random().randrange(1_000_000), help="decides faults and requests")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    totals = _Totals()
    with (
        RedisServers() as redis,
        RabbitCluster() as rabbit,
        database_class()() as database,
        LinkedTopology(redis, rabbit, database, name="consistency") as topology,
    ):
        print(f"seed {arguments.seed}, {database.version}, {redis.version}, {rabbit.version}", flush=True)
        try:
            _run(topology, totals, Random(arguments.seed), arguments.minutes)
        except Exception:  # show the logs, then raise it again
            for process in topology.service.processes:
                print(f"log of {process.name}:\n{process.log_tail()}", file=sys.stderr)
            raise
        finally:
            print(totals, flush=True)
    return 1 if totals.violations else 0


def _run(topology: LinkedTopology, totals: _Totals, random: Random, minutes: float) -> None:
    started_at = time.monotonic()
    for make_fault in itertools.chain([None], schedule(random)):
        if (elapsed_minutes := (time.monotonic() - started_at) / 60) >= minutes:
            return
        print(f"{elapsed_minutes:5.1f} min: {make_fault.__name__ if make_fault else 'no fault'}: ", end="", flush=True)
        duration_s = random.uniform(1, 2.5 * MAX_STALENESS_S)
        fault = partial(inject, topology, make_fault, totals.faults, duration_s=duration_s) if make_fault else None
        load = Round(topology.urls, random)
        history = asyncio.run(load.record(fault, operations=200 if make_fault else 3000))
        _check(load, history, totals, faults=make_fault is not None)


def _check(load: Round, history: Sequence[Operation], totals: _Totals, *, faults: bool) -> None:
    checked = check(history, faults=faults, max_staleness_s=MAX_STALENESS_S)
    violations = checked.violations + load.violations
    totals.transactions.update(load.transactions.counts)
    totals.operations.update(map(_kind, history))
    totals.keys += len({operation.key for operation in history})
    totals.violations += len(violations)
    totals.longest_staleness_s = max(totals.longest_staleness_s, checked.longest_staleness_s)
    print(f"{len(history)} operations, {len(violations)} violations, {checked.longest_staleness_s:.2f} s stale")
    if violations:
        with tempfile.NamedTemporaryFile(prefix="kvcore-history-", suffix=".jsonl", delete=False) as file:
            file.write(msgspec.json.Encoder().encode_lines(sorted(history, key=lambda item: (item.key, item.start))))
        print(*violations, f"The history is in {file.name}.", sep="\n")


def _kind(operation: Operation) -> str:
    if isinstance(operation, Read):
        return f"reads, {operation.mode}"
    kind = "conditional" if operation.condition else "accepted" if operation.accepted else "stored"
    return f"writes, {kind}, {operation.result}"


if __name__ == "__main__":
    sys.exit(main())
