"""Runs the simulation: `python -m tests.consistency.simulation --seeds 10000`. `--seed 17` shows each step of a run."""

import argparse
import gc
import sys
import time
from collections import Counter
from collections.abc import Callable

from tests.consistency.checker import Read
from tests.consistency.simulation import repairs
from tests.consistency.simulation.history import simulate_history
from tests.consistency.simulation.near_cache import simulate_near_cache
from tests.consistency.simulation.retention import simulate_retention
from tests.consistency.simulation.simulation import MAX_STALENESS_S, Run, simulate


def _print(*parts: object) -> None:
    sys.stdout.write(" ".join(map(str, parts)) + "\n")
    sys.stdout.flush()


def _replay(scenario: Callable[[int], Run], seed: int) -> bool:
    run = scenario(seed)
    events = [*run.events, *((operation.end, operation) for operation in run.history)]
    for timestamp, *parts in sorted(events, key=lambda event: event[0]):
        _print(f"{timestamp:.4f}", *parts)
    _print(f"seed {seed} {run.faults}:", "\n".join(run.violations) or "no violation")
    return not run.violations


def _search(scenario: Callable[[int], Run], seeds: range) -> bool:
    failed, staleness_s, started_at = 0, 0.0, time.process_time()
    counts: Counter[str] = Counter()
    gc.freeze()  # collections need not visit the imported modules
    for seed in seeds:
        try:
            run = scenario(seed)
        except Exception as error:  # any failure needs its seed; raised again
            error.add_note(f"seed {seed}")
            raise
        counts.update(
            f"{item.mode} reads" if isinstance(item, Read) else f"{item.result} writes" for item in run.history
        )
        counts.update(run.counts)
        staleness_s = max(staleness_s, run.longest_staleness_s)
        if run.violations:
            failed += 1
            _print(f"seed {seed} {run.faults}:", run.violations[0])
    _print("\n".join(f"{count:10,}  {name}" for name, count in sorted(counts.items())))
    if staleness_s:
        allowed_s = repairs.MAX_STALENESS_S if scenario is repairs.simulate_repairs else MAX_STALENESS_S
        _print(f"longest staleness: {staleness_s:.2f} s of {allowed_s:g} s allowed")
    _print(f"{failed} of {len(seeds)} seeds failed, in {time.process_time() - started_at:.0f} s of CPU time")
    return not failed


def main() -> int:
    """Return 1 if a seed has a violation."""
    parser = argparse.ArgumentParser(prog="python -m tests.consistency.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many seeds to run")
    parser.add_argument("--first", type=int, default=0, help="the first of these seeds")
    parser.add_argument("--seed", type=int, help="replay one seed")
    parser.add_argument("--retention", action="store_true", help="simulate expiry and the purge instead")
    parser.add_argument("--near-cache", action="store_true", help="simulate clients with a near cache instead")
    parser.add_argument("--history", action="store_true", help="simulate the versions of keys and undo instead")
    parser.add_argument("--repairs", action="store_true", help="simulate faults of the cache's repairer instead")
    arguments = parser.parse_args()
    scenario: Callable[[int], Run] = simulate
    if arguments.retention:
        scenario = simulate_retention
    elif arguments.near_cache:
        scenario = simulate_near_cache
    elif arguments.history:
        scenario = simulate_history
    elif arguments.repairs:
        scenario = repairs.simulate_repairs
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    return 0 if (_search(scenario, seeds) if arguments.seed is None else _replay(scenario, arguments.seed)) else 1


if __name__ == "__main__":
    sys.exit(main())
