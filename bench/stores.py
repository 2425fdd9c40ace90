"""The part of the benchmark that shows what a large store costs."""

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from typing import Final

from bench.context import BenchContext
from bench.data import KEY_TEMPLATE
from bench.load import wrk
from bench.measure import Sample, full_load
from bench.systems import Embedded, Kvcore, WithQueue, start_available
from deploy.servers import ServerError

_SIZES: Final = (1000, 10_000_000)


def stores(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Stores with 1,000 and with 10 million keys."""
    sizes = (1000, 20_000) if context.quick else _SIZES
    for kind in (Embedded, WithQueue):
        with stack.enter_context(ExitStack()) as nodes_stack:
            if not (nodes := start_available(kind(context, nodes_stack, keys, cold=True) for keys in sizes)):
                continue
            for node in nodes:
                wrk(node.port, node.get(KEY_TEMPLATE), node.keys, seconds=1)  # warm-up
            for (case, turn), run in product({"GET miss": _misses, "PUT stored": _writes}.items(), runs):
                smallest, largest = [turn(node).with_labels(node, case, run, node.keys) for node in nodes]
                largest.figures["cpu_ratio"] = largest.figures["cpu_us"] / smallest.figures["cpu_us"]
                yield from (smallest, largest)


def _misses(node: Kvcore) -> Sample:
    """Measure reads at full load. If the metrics show that over 1 % were not cache misses, count those as errors."""
    series = ("kvcore_cache_reads_total{", 'kvcore_cache_reads_total{result="miss"}')
    before = [node.metric(name) for name in series]
    sample = full_load(node, node.get, node.keys)
    total, misses = (node.metric(name) - earlier for name, earlier in zip(series, before, strict=True))
    if not total:
        raise ServerError(f"the metrics of {node.name} show no cache reads")
    if misses < 0.99 * total:
        sample.errors += int(total - misses)
        sample.notes.append(f"only {misses / total:.1%} of the reads were a cache miss")
    return sample


def _writes(node: Kvcore) -> Sample:
    return full_load(node, node.put_stored, node.keys)
