"""Checks reads, writes and transactions on private servers that are killed, paused and cut off.

PostgreSQL has a synchronous standby, and fails over to it. Exits with 1 on a violation.
"""

import argparse
import asyncio
import itertools
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from random import Random

import msgspec

from deploy.servers import CockroachCluster, PgBouncer, RabbitCluster, RedisServers, ReplicatedPostgres, database_class
from tests.cluster.fault_runner import Fault
from tests.consistency.checker import Operation, Read, check
from tests.consistency.feed.faults import inject, node_paused
from tests.consistency.servers.clients import count_retries
from tests.consistency.servers.failovers import FAILOVERS, FailoverTopology
from tests.consistency.servers.faults import mostly, schedule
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
    outages_s: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    """For each kind of failover: the outages of stored writes, in total and after the promotion."""

    def __str__(self) -> str:
        rows = [
            f"{count:10,}  {name}"
            for counts in (self.faults, self.operations, self.transactions)
            for name, count in sorted(counts.items())
        ]
        summary = f"{self.operations.total():,} operations on {self.keys:,} keys, {self.faults.total()} faults"
        result = f"{self.violations} violations, longest staleness {self.longest_staleness_s:.2f} s"
        return "\n".join([*rows, *self._outage_rows(), f"{summary}: {result}"])

    def _outage_rows(self) -> Iterator[str]:
        if not self.outages_s:
            return
        yield "longest outage of stored writes, in total and after the promotion:"
        everything = [outage for outages in self.outages_s.values() for outage in outages]
        for name, outages in (*sorted(self.outages_s.items()), ("all failovers", everything)):
            total_s, after_promotion_s = map(max, zip(*outages, strict=True))
            yield f"{total_s:8.2f} s{after_promotion_s:8.2f} s  {name}"


def main() -> int:
    """Run rounds, print their totals, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.consistency.servers", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="start no fault after this time (default: 10)")
    parser.add_argument("--seed", type=int, default=Random().randrange(1_000_000), help="decides faults and requests")
    parser.add_argument("--failovers", action="store_true", help="make failovers of PostgreSQL the main faults")
    parser.add_argument("--pauses", action="store_true", help="make paused nodes the main faults")
    parser.add_argument("--pgbouncer", action="store_true", help="reach PostgreSQL through PgBouncer")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    totals, random = _Totals(), Random(arguments.seed)
    print(f"seed {arguments.seed}", flush=True)
    with RedisServers(protect_sentinels=True) as redis, RabbitCluster() as rabbit, ExitStack() as stack:
        if database_class() is CockroachCluster and not (
            arguments.failovers or arguments.pauses or arguments.pgbouncer
        ):
            linked = LinkedTopology(redis, rabbit, stack.enter_context(CockroachCluster()), name="consistency")
            _run(stack.enter_context(linked), schedule(random, ()), totals, random, arguments.minutes)
        else:
            postgres = stack.enter_context(ReplicatedPostgres())
            pooler = stack.enter_context(PgBouncer(postgres)) if arguments.pgbouncer else None
            topology = stack.enter_context(FailoverTopology(redis, rabbit, postgres, pooler, name="consistency"))
            main_faults = [*FAILOVERS] * arguments.failovers + [node_paused] * 3 * arguments.pauses
            faults = mostly(random, main_faults) if main_faults else schedule(random, FAILOVERS)
            _run(topology, faults, totals, random, arguments.minutes)
    return 1 if totals.violations else 0


def _run[T: LinkedTopology](
    topology: T, faults: Iterator[Callable[[T], Fault]], totals: _Totals, random: Random, minutes: float
) -> None:
    print(f"{topology.database.version}, {topology.redis.version}, {topology.rabbit.version}", flush=True)
    started_at = time.monotonic()
    try:
        for make_fault in itertools.chain([None], faults):
            if (elapsed_minutes := (time.monotonic() - started_at) / 60) >= minutes:
                return
            print(f"{elapsed_minutes:5.1f} min: ", end="")
            _run_round(topology, make_fault, totals, random)
    except Exception:  # show the logs, then raise it again
        for process in topology.service.processes:
            print(f"log of {process.name}:\n{process.log_tail()}", file=sys.stderr)
        raise
    finally:
        print(totals, flush=True)


def _run_round[T: LinkedTopology](
    topology: T, make_fault: Callable[[T], Fault] | None, totals: _Totals, random: Random
) -> None:
    name, started_at = make_fault.__name__ if make_fault else "no fault", time.monotonic()
    print(f"{name}: ", end="", flush=True)
    duration_s = random.uniform(1, 2.5 * MAX_STALENESS_S)
    fault = partial(inject, topology, make_fault, totals.faults, duration_s=duration_s) if make_fault else None
    load = Round(topology.urls, topology.proxy.url, random)
    history = asyncio.run(load.record(fault, operations=200 if make_fault else 3000))
    if isinstance(topology, FailoverTopology) and topology.promoted_at > started_at:
        total_s, after_promotion_s = load.longest_outage_s(), load.longest_outage_s(since=topology.promoted_at)
        totals.outages_s.setdefault(name, []).append((total_s, after_promotion_s))
        print(f"outage {total_s:.2f} s ({after_promotion_s:.2f} s after the promotion), ", end="")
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
    return f"writes, {kind}, {operation.result}{', retried' if count_retries(operation) else ''}"


if __name__ == "__main__":
    sys.exit(main())
