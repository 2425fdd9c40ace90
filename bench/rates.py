"""The part of the benchmark that checks the rates and latencies that a production node is required to reach."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

from bench.context import BenchContext
from bench.measure import HOT_KEYS, Sample, fixed_load, wait_until_idle
from bench.systems import FastApiService, Production, start_available

_HITS, _MISSES, _WRITES = 1000, 100, 200
"""Requests per second."""
_HIT: Final = f"{_HITS:,} cached reads per second"
_MISS: Final = f"{_MISSES:,} uncached reads per second"
_WRITE: Final = f"{_WRITES:,} writes per second"
REQUIREMENTS: Final = {_HIT: 10, _MISS: 50, _WRITE: 30}
"""The highest p99 latency that each load may have, in milliseconds."""


def rates(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Latency and CPU of kvcore production and FastAPI at the required rates of reads and writes."""
    miss_keys = max(HOT_KEYS, _MISSES * context.seconds)  # each read needs a new key, because it fills the cache
    candidates: list[Production | FastApiService] = [Production(context, stack), FastApiService(context, stack)]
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
