"""Loses whole machines under load, checks the responses, and prints the longest outage of each kind of request.

Each of three machines has a Redis, a Sentinel, a RabbitMQ node, a node and a worker. The worker holds accepted writes
when its machine is lost. The machine stays away until the other two serve all requests again, and then returns.
A cut needs network namespaces. Exits with 1 on a violation, or if the service does not recover.
"""

import argparse
import asyncio
import itertools
import math
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from random import Random
from typing import Final, get_args

from deploy.servers import RabbitCluster, RedisServers, ReplicatedPostgres, database_class
from tests.consistency.machines.cluster import Fault, Machines, Role
from tests.consistency.machines.load import KINDS, Load
from tests.consistency.machines.network import become_hub

_MIN_ABSENCE_S: Final = 15.0
"""Longer than the other brokers take to give up a silent one, which can interrupt the service again."""
_PROMOTION_DELAY_S: Final = 3.0
_STEADY_S: Final = 2.0
_LABEL_WIDTH: Final = 40


@dataclass
class _Result:
    """The outages of the other two machines while one is away, and from its return on."""

    away_s: dict[str, float]
    returning_s: dict[str, float]
    violations: list[str]


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.consistency.machines", description=__doc__)
    parser.add_argument("--faults", nargs="+", choices=get_args(Fault), default=get_args(Fault))
    parser.add_argument(
        "--roles",
        nargs="+",
        choices=get_args(Role),
        default=get_args(Role),
        help="whether the lost machine has the Redis master, and the queue's leader",
    )
    parser.add_argument("--return-after", type=float, metavar="SECONDS", help="do not wait until all requests work")
    parser.add_argument("--default-timeouts", action="store_true", help="do not lower RabbitMQ's timeouts")
    parser.add_argument(
        "--database",
        action="store_true",
        help="lose the primary of PostgreSQL too, and count the outages from the promotion of its standby",
    )
    parser.add_argument("--max-outage", type=float, default=math.inf, metavar="SECONDS", help="while a machine is away")
    parser.add_argument("--patience", type=float, default=180, metavar="SECONDS", help="for a recovery (default: 180)")
    parser.add_argument("--seed", type=int, default=Random().randrange(1_000_000), help="decides the requests")
    return parser.parse_args()


def main() -> int:
    """Run a round for each fault and role, and return the exit code."""
    arguments = _parse_arguments()
    has_networks = "cut" in arguments.faults
    if has_networks:
        become_hub()
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    with ExitStack() as stack:
        database = stack.enter_context(ReplicatedPostgres() if arguments.database else database_class()())
        stack.callback((redis := RedisServers(protect_sentinels=True)).stop)
        stack.callback((rabbit := RabbitCluster(default_timeouts=arguments.default_timeouts)).stop)
        machines = Machines(redis, rabbit, database, name="machines")
        stack.enter_context(machines.running(has_networks=has_networks))
        print(f"{database.version}, {redis.version}, {rabbit.version}, seed {arguments.seed}", flush=True)
        try:
            return 0 if _run_rounds(machines, arguments) else 1
        except Exception:  # show the logs, then raise it again
            for process in machines.processes:
                print(f"log of {process.name}:\n{process.log_tail()}", file=sys.stderr)
            raise


def _run_rounds(machines: Machines, arguments: argparse.Namespace) -> bool:
    random = Random(arguments.seed)
    results: dict[Fault, list[_Result]] = {fault: [] for fault in arguments.faults}
    print(f"{'longest outage, in seconds':{_LABEL_WIDTH}}" + "".join(f"{kind:>13}" for kind in KINDS))
    for fault, role in itertools.product(results, arguments.roles):
        results[fault].append(asyncio.run(_run_round(machines, fault, role, arguments, random)))

    for fault, rounds in results.items():
        outages = [outage for result in rounds for outage in (result.away_s, result.returning_s)]
        _print_row(f"{fault}, all rounds", {kind: max(outage[kind] for outage in outages) for kind in KINDS})
    return not any(result.violations for rounds in results.values() for result in rounds)


async def _run_round(
    machines: Machines, fault: Fault, role: Role, arguments: argparse.Namespace, random: Random
) -> _Result:
    await asyncio.to_thread(machines.wait_until_ready_for_failover)
    lost = await asyncio.to_thread(machines.choose, role)
    urls = machines.service.urls
    other_urls = [url for url in urls if url != lost.node.url]
    load, violations = Load(urls, random), []

    async def recover(urls: Sequence[str], problem: str, *, not_before: float = 0.0) -> None:
        if not await _wait_until_steady(load, urls, max(not_before, time.monotonic()), arguments.patience):
            violations.append(f"{problem} for {arguments.patience:g} s")

    async with load.running():
        await recover(urls, "before the fault, requests have failed")

        await asyncio.to_thread(lost.worker.pause)  # so that it holds some of the witnesses
        async with load.witnesses(other_urls[0]):
            lost_at = time.monotonic()
            await asyncio.to_thread(lost.fail, fault)
            if arguments.database:
                getattr(machines.database.primary, "kill" if fault == "kill" else "pause")()

        if arguments.database:
            await asyncio.sleep(_PROMOTION_DELAY_S)  # a failover tool needs time to notice
            await asyncio.to_thread(machines.database.promote)
            lost_at = time.monotonic()

        if arguments.return_after is None:
            await recover(other_urls, "without the machine, requests have failed", not_before=lost_at + _MIN_ABSENCE_S)
        else:
            await asyncio.sleep(arguments.return_after)  # the duration of the fault
        returned_at = time.monotonic()
        if arguments.return_after is None:
            outages_s = load.longest_outages_s(other_urls, lost_at, returned_at)
            _print_row(f"{fault} {lost.name} ({role})", outages_s)
            if max(outages_s.values()) > arguments.max_outage:
                violations.append(f"requests have failed for more than {arguments.max_outage:g} s")

        await asyncio.to_thread(lost.bring_back, fault)
        if arguments.database:
            await asyncio.to_thread(machines.database.rejoin)
        await asyncio.to_thread(machines.restore)
        await recover(urls, "after the machine's return, requests have failed")
        ended_at = time.monotonic()

    violations += await load.violations()
    # An outage that outlasts the absence counts as a whole.
    second_period_at = returned_at if arguments.return_after is None else lost_at
    result = _Result(
        load.longest_outages_s(other_urls, lost_at, returned_at),
        load.longest_outages_s(other_urls, second_period_at, ended_at),
        violations,
    )
    label = "  on its return" if arguments.return_after is None else f"{fault} {lost.name} ({role}), briefly"
    _print_row(label, result.returning_s)
    print(f"  {load.operation_count:,} operations, {len(violations)} violations", *violations, sep="\n", flush=True)
    return result


async def _wait_until_steady(load: Load, urls: Sequence[str], start: float, patience_s: float) -> bool:
    """Wait until the nodes have served every kind of request in two periods in a row. Return False on a timeout."""
    await asyncio.sleep(start - time.monotonic())  # the shortest duration of the fault
    periods = 0
    while periods < 2 and time.monotonic() < start + patience_s:
        since = time.monotonic()
        await asyncio.sleep(_STEADY_S)  # the period
        periods = periods + 1 if load.has_worked(urls, since=since) else 0
    return periods == 2


def _print_row(label: str, outages_s: Mapping[str, float]) -> None:
    print(f"{label:{_LABEL_WIDTH}}" + "".join(f"{outages_s[kind]:13.1f}" for kind in KINDS), flush=True)


if __name__ == "__main__":
    sys.exit(main())
