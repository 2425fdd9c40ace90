"""The parts of the benchmark in which systems take turns."""

from __future__ import annotations

import json
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import product
from typing import Final

from bench.context import BenchContext
from bench.data import VALUE_BYTES
from bench.load import Operation
from bench.measure import (
    HOT_KEYS,
    Method,
    Sample,
    closed_loop_load,
    fixed_load,
    full_load,
    repeat,
    wait_until_idle,
)
from bench.systems import SYSTEMS, EmptyAsgi, Kvcore, Production, System, start_available
from bench.ycsb import READ_SHARES, RECORD_BYTES, Workloads
from deploy.servers import ServerError

_METHODS: Final = ("GET", "PUT")


def systems(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Throughput, CPU time, memory and latency of each system."""

    def measure_case(system: System, case: str, _: int) -> Sample:
        full = full_load(system, _method(system, case))
        system.recover()
        half = fixed_load(system, _method(system, case), full.figures["per_s"] / 2)
        return Sample(full.figures | half.figures, full.errors + half.errors, full.notes + half.notes)

    return _run_interleaved(_start(context, stack), measure_case, product(runs, [0], _METHODS))


def values(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Values from 100 bytes to 1 MiB."""
    keys = 32

    def measure_case(system: System, case: str, size: int) -> Sample:
        if system.size != size:
            system.load(keys, size)
            wait_until_idle(system)
        return closed_loop_load(system, repeat(_method(system, case), keys), connections=16)

    sizes = (100, 1 << 20) if context.quick else (100, 10 << 10, 1 << 20)
    return _run_interleaved(_start(context, stack, keys), measure_case, product(runs, sizes, _METHODS))


def connections(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """From 1 to 4,096 connections."""

    def measure_case(system: System, case: str, count: int) -> Sample:
        return closed_loop_load(system, repeat(_method(system, case)), count)

    counts = (1, 4096) if context.quick else (1, 64, 4096)
    return _run_interleaved(_start(context, stack), measure_case, product(runs, counts, _METHODS))


def writes(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Accepted, stored and conditional writes in production, at 1, 8 and 64 connections."""
    for node in start_available([Production(context, stack)]):
        node.load(HOT_KEYS)
        for run, count in product(runs, (1, 8, 64)):
            cases = {"accepted": repeat(node.put), "stored": repeat(node.put_stored), "conditional": _updates(node)}
            for case, operations in cases.items():
                yield closed_loop_load(node, operations, count).with_labels(node, f"PUT {case}", run, count)


def _updates(node: Kvcore) -> Iterator[Operation]:
    """Return endless writes that each expect the current version of their key."""
    idle: deque[tuple[str, str, str]] = deque()

    def update() -> Operation:
        key, header, value = idle.popleft() if idle else (secrets.token_hex(8), "If-None-Match", "*")
        status, body = yield node.put_stored(key).with_header(header, value).wire
        if succeeded := status in (200, 201):
            idle.append((key, "If-Match", '"{version}"'.format_map(json.loads(body)["data"])))
        return succeeded

    while True:
        yield update()


def ycsb(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """YCSB workloads A, B, C, D and F."""
    records = 1000 if context.quick else 5000
    workloads = {system: Workloads(system, records) for system in _start(context, stack, records, RECORD_BYTES)}

    def measure_case(system: System, case: str, _: int) -> Sample:
        return closed_loop_load(system, workloads[system].operations(case))

    return _run_interleaved(list(workloads), measure_case, product(runs, [0], READ_SHARES))


def _method(system: System, case: str) -> Method:
    return system.get if case == "GET" else system.put


def _start(context: BenchContext, stack: ExitStack, keys: int = HOT_KEYS, size: int = VALUE_BYTES) -> list[System]:
    active_systems = start_available(kind(context, stack) for kind in SYSTEMS.values())
    for system in active_systems:
        system.load(keys, size)
        wait_until_idle(system)
    return active_systems


def _run_interleaved(
    active_systems: list[System],
    measure_case: Callable[[System, str, int], Sample],
    rounds: Iterable[tuple[int, int, str]],
) -> Iterator[Sample]:
    """Measure each system once per round, starting with the reference. A system that fails does not stop the others."""
    for run, x, case in rounds:
        reference_us = None
        for system in active_systems:
            try:
                system.recover()
                sample = measure_case(system, case, x)
            except (OSError, ServerError) as error:
                sample = Sample(errors=1, notes=[f"failed: {str(error).splitlines()[0]}"])
            cpu_us = sample.figures.get("cpu_us")
            if isinstance(system, EmptyAsgi):
                reference_us = cpu_us
            if reference_us and cpu_us:
                sample.figures["ratio"] = reference_us / cpu_us
            yield sample.with_labels(system, case, run, x)
