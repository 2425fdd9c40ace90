"""The part of the benchmark that puts the same load on kvcore and on other systems."""

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product

from bench.context import BenchContext
from bench.measure import HOT_KEYS, Method, Sample, fixed_load, full_load, wait_until_idle
from bench.systems import SYSTEMS, System, start_available


def systems(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Throughput, CPU time, memory and latency of each system."""
    running = start_available(kind(context, stack) for kind in SYSTEMS.values())
    for system in running:
        system.load(HOT_KEYS)
        wait_until_idle(system)
    # The systems take turns within each run, so a slow phase of the machine affects all of them.
    for run, case, system in product(runs, ("GET", "PUT"), running):
        yield _measure(system, system.get if case == "GET" else system.put).with_labels(system, case, run)


def _measure(system: System, method: Method) -> Sample:
    """Measure the throughput at full load, and then the latency at half of that throughput."""
    system.recover()
    full = full_load(system, method)
    system.recover()
    half = fixed_load(system, method, full.figures["per_s"] / 2)

    # The other figures of the half load would be mistaken for figures of the full load.
    latencies = {name: value for name, value in half.figures.items() if name.endswith("_ms")}
    return Sample(full.figures | latencies, full.errors + half.errors, full.notes + half.notes)
