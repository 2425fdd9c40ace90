"""The part of the benchmark that checks the rates and latencies that kvcore is required to reach."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Final

from bench.context import BenchContext
from bench.measure import HOT_KEYS, Sample, fixed_load, wait_until_idle
from bench.systems import FastApiService, LocalStack, WithQueue, start_available

_HITS, _MISSES, _WRITES = 1000, 100, 200
"""Requests per second."""
_HIT: Final = f"{_HITS:,} cached reads per second"
_MISS: Final = f"{_MISSES:,} uncached reads per second"
_WRITE: Final = f"{_WRITES:,} writes per second"
REQUIREMENTS: Final = {_HIT: 10, _MISS: 50, _WRITE: 30}
"""The highest p99 latency that each load may have, in milliseconds."""


def rates(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Latency and CPU of one node with a queue, FastAPI and the full stack at the required rates."""
    with ExitStack() as single_nodes:
        yield from _take_turns(context, [WithQueue(context, single_nodes), FastApiService(context, single_nodes)], runs)

    # Idle servers use CPU time too, so the full stack never runs beside the other systems or their backends.
    context.stop_backends()
    yield from _take_turns(context, [LocalStack(context, stack)], runs)


def _take_turns(
    context: BenchContext, candidates: Sequence[WithQueue | FastApiService | LocalStack], runs: range
) -> Iterator[Sample]:
    miss_keys = max(HOT_KEYS, _MISSES * context.seconds)  # each read needs a new key, because it fills the cache
    running = start_available(candidates)

    for run in runs:
        for system in running:
            system.load(miss_keys)
            wait_until_idle(system)

        # The systems take turns at each load, so that they see similar conditions on the machine.
        for system in running:
            yield fixed_load(system, system.get, _HITS).with_labels(system, _HIT, run)

        for system in running:
            yield fixed_load(system, system.put, _WRITES).with_labels(system, _WRITE, run)

        for system in running:
            system.clear_cache()
            yield fixed_load(system, system.get, _MISSES, miss_keys).with_labels(system, _MISS, run)
