"""The part of the benchmark for the cases that suit kvcore least: one connection, and large values."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from bench.context import BenchContext
from bench.data import VALUE_BYTES
from bench.load import CONNECTIONS
from bench.measure import HOT_KEYS, Sample, closed_loop_load, compare, full_load, grpc_load, repeat, wait_until_idle
from bench.systems import Consul, Embedded, Etcd, FastApiService, System, WithQueue, start_available


def rivals(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """One connection and values of 1 MiB, each compared with the closest rival."""
    compare_with = partial(_compare_with, context, runs)
    # The cases without backends come first, because idle backends use the CPU too.
    yield from compare_with(Embedded, Etcd, {"writes on one connection": "put"})
    yield from _compare_with_multiplexing(context, runs)
    large = {"reads of 1 MiB": "get", "writes of 1 MiB": "put"}
    yield from compare_with(Embedded, Consul, large, keys=32, size=1 << 20, connections=16)
    small = {"reads on one connection": "get", "writes on one connection": "put"}
    yield from compare_with(WithQueue, FastApiService, small)


def _compare_with_multiplexing(context: BenchContext, runs: range) -> Iterator[Sample]:
    """A client of etcd sends all its calls on one connection, where etcd reads many of them at once."""
    with ExitStack() as stack:
        etcd, node = Etcd(context, stack), Embedded(context, stack)
        if len(start_available([etcd, node])) < 2:
            return
        for system in (etcd, node):
            system.load(HOT_KEYS)

        for case, method in {"reads": "get", "writes": "put"}.items():
            turn = partial(full_load, node, getattr(node, method))
            reference = partial(grpc_load, etcd, getattr(etcd, method), connections=1, streams=CONNECTIONS)
            yield from compare(node, f"64 {case} at once ÷ etcd (gRPC) on one connection", runs, turn, reference)


def _compare_with(
    context: BenchContext,
    runs: range,
    node_kind: type[System],
    rival_kind: type[System],
    methods: dict[str, str],
    *,
    keys: int = HOT_KEYS,
    size: int = VALUE_BYTES,
    connections: int = 1,
) -> Iterator[Sample]:
    """Compare the throughput of two systems. `methods` maps each case to the name of a method of `System`."""

    def measure(system: System, method: str) -> Sample:
        return closed_loop_load(system, repeat(getattr(system, method), keys), connections)

    with ExitStack() as stack:
        for rival in start_available([rival_kind(context, stack)]):
            for node in start_available([node_kind(context, stack)]):
                for system in (rival, node):
                    system.load(keys, size)
                    wait_until_idle(system)
                for case, method in methods.items():
                    reference, turn = partial(measure, rival, method), partial(measure, node, method)
                    yield from compare(node, f"{case} ÷ {rival.name}", runs, turn, reference)
