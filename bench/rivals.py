"""The part of the benchmark for the cases that suit kvcore least: one connection, and large values."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Final

from bench.context import BenchContext
from bench.data import VALUE_BYTES
from bench.measure import HOT_KEYS, Sample, closed_loop_load, compare, repeat, wait_until_idle
from bench.results import Goal
from bench.systems import Consul, Embedded, Etcd, FastApiService, Production, System, start_available

_DURABLE: Final = "PUT, one connection, embedded ÷ etcd"
_READ, _WRITE = (f"{method}, one connection, production ÷ FastAPI" for method in ("GET", "PUT"))
_LARGE_READ, _LARGE_WRITE = (f"{method}, 1 MiB as JSON, embedded ÷ Consul" for method in ("GET", "PUT"))
GOALS: Final = (
    Goal("writes on one connection, embedded ÷ etcd", _DURABLE, "ratio", 1),
    Goal("reads on one connection, production ÷ FastAPI", _READ, "ratio", 1.5),
    Goal("writes on one connection, production ÷ FastAPI", _WRITE, "ratio", 1),
    Goal("reads of 1 MiB, embedded ÷ Consul", _LARGE_READ, "ratio", 1),
    Goal("writes of 1 MiB, embedded ÷ Consul", _LARGE_WRITE, "ratio", 0.8),
)


def rivals(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """One connection and values of 1 MiB, each beside the closest rival."""
    for step in (  # those without backends come first, because idle backends use the CPU too
        partial(_beside, Embedded, Etcd, {_DURABLE: "put"}),
        partial(_beside, Embedded, Consul, {_LARGE_READ: "get", _LARGE_WRITE: "put"}, 32, 1 << 20, 16),
        partial(_beside, Production, FastApiService, {_READ: "get", _WRITE: "put"}),
    ):
        with stack.enter_context(ExitStack()) as step_stack:
            yield from step(context=context, stack=step_stack, runs=runs)


def _beside(
    node_kind: type[System],
    rival_kind: type[System],
    methods: dict[str, str],
    keys: int = HOT_KEYS,
    size: int = VALUE_BYTES,
    connections: int = 1,
    *,
    context: BenchContext,
    stack: ExitStack,
    runs: range,
) -> Iterator[Sample]:
    """Compare the throughput of two systems. `methods` names the method of `System` for each case."""

    def measure(system: System, method: str) -> Sample:
        return closed_loop_load(system, repeat(getattr(system, method), keys), connections)

    for rival in start_available([rival_kind(context, stack)]):
        for node in start_available([node_kind(context, stack)]):
            for system in (rival, node):
                system.load(keys, size)
                wait_until_idle(system)
            for case, method in methods.items():
                yield from compare(node, runs, partial(measure, rival, method), {case: partial(measure, node, method)})
