"""kvcore's performance goals and their measurements."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from statistics import median
from typing import Final, NamedTuple

import httpx
import msgspec

from bench.client import Operation, request, run_load
from bench.comparisons import stores
from bench.context import BenchContext
from bench.data import make_value, new_batches, upsert_rate
from bench.measure import HOT_KEYS, Sample, fixed_load, full_load, half_load, memory_mb, reads, wait_until_idle
from bench.systems import Embedded, EmptyAsgi, Kvcore, Production, start_available
from deploy.servers import ServerError
from deploy.servers.process import clean_environment


class Goal(NamedTuple):
    """A limit for one figure of the samples of a case. It is a minimum unless `is_maximum` is set."""

    case: str
    figure: str
    limit: float
    is_maximum: bool = False

    def evaluate(self, samples: Sequence[Sample]) -> str:
        """Compare the median of the runs with the limit. A measurement with errors cannot meet a goal."""
        if not samples:
            return "not measured"
        if any(sample.errors for sample in samples):
            return "not met (errors)"
        value = median(sample.figures[self.figure] for sample in samples)
        return "met" if (value <= self.limit if self.is_maximum else value >= self.limit) else "not met"


_STORES: Final = {kind.name: kind.store for kind in (Embedded, Production)}
GOALS: Final = (
    Goal("GET hit, memory cache", "ratio", 1.5),
    Goal("GET hit, Redis", "ratio", 1.2),
    Goal("GET miss, PostgreSQL", "ratio", 0.6),
    Goal("PUT stored, SQLite with fsync", "ratio", 0.4),
    Goal("PUT accepted, RabbitMQ", "ratio", 0.4),
    *(
        Goal(f"{method}, {store}", "keys_per_s", 30_000)
        for method in ("/batch", "import")
        for store in _STORES.values()
    ),
    Goal("worker", "upsert_ratio", 0.5),
    Goal("GET hit, memory cache, half load", "p99_ms", 5, is_maximum=True),
    Goal("GET hit, Redis, half load", "p99_ms", 5, is_maximum=True),
    Goal("PUT accepted, RabbitMQ, half load", "p99_ms", 15, is_maximum=True),
    Goal("GET hit, Redis, 1,000 per second", "p99_ms", 10, is_maximum=True),
    Goal("GET miss, PostgreSQL, 100 per second", "p99_ms", 50, is_maximum=True),
    Goal("PUT accepted, RabbitMQ, 200 per second", "p99_ms", 30, is_maximum=True),
    *(
        Goal(f"{case}, large {store}", figure, limit, is_maximum=True)
        # Memory must not grow. 1 MB allows for the difference between two identical processes.
        for figure, limit in (("cpu_growth_percent", 20), ("memory_growth_mb", 1))
        for store in _STORES.values()
        for case in ("GET miss", "PUT stored")
    ),
    Goal("idle embedded node", "memory_mb", 80, is_maximum=True),
)


def goals(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """The performance goals of kvcore."""
    for step in (_idle_memory, _ratios, _fixed_rates, _bulk, _growth):
        with stack.enter_context(ExitStack()) as step_stack:
            yield from step(context, step_stack, runs)


def _ratios(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Compare the CPU time of requests with the mean of the reference before and after each node's turn."""
    (reference,) = start_available([EmptyAsgi(context, stack)])
    # There are enough rows that no measurement of misses reads one twice.
    nodes = start_available([Embedded(context, stack), Production(context, stack, 200_000 * context.seconds)])
    reference.load(HOT_KEYS)
    after = full_load(reference, reference.get)
    for run in runs:
        for node in nodes:
            samples = list(_requests(node, run))
            before, after = after, full_load(reference, reference.get)
            reference_us = (before.figures["cpu_us"] + after.figures["cpu_us"]) / 2
            for sample in samples:
                sample.figures |= {"reference_us": reference_us, "ratio": reference_us / sample.figures["cpu_us"]}
                yield sample
                case = f"{sample.case}, half load"
                if any(goal.case == case for goal in GOALS):
                    yield half_load(node, node.get if case.startswith("GET") else node.put, sample).with_labels(
                        node, case, run
                    )


def _requests(node: Kvcore, run: int) -> Iterator[Sample]:
    hit, write = "GET hit, memory cache", "PUT stored, SQLite with fsync"
    if isinstance(node, Production):
        hit, write = "GET hit, Redis", "PUT accepted, RabbitMQ"
        node.clear_cache()
        yield reads(node, "miss", node.keys).with_labels(node, "GET miss, PostgreSQL", run)
    node.load(HOT_KEYS)
    wait_until_idle(node)
    yield reads(node, "hit").with_labels(node, hit, run)
    yield full_load(node, node.put).with_labels(node, write, run)


def _fixed_rates(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    for node in start_available([Production(context, stack)]):
        for run in runs:
            node.load(HOT_KEYS)
            wait_until_idle(node)
            yield fixed_load(node, node.get, 1000).with_labels(node, "GET hit, Redis, 1,000 per second", run)
            yield fixed_load(node, node.put, 200).with_labels(node, "PUT accepted, RabbitMQ, 200 per second", run)
            node.clear_cache()  # each key misses once, which is enough for turns of up to 10 seconds
            yield fixed_load(node, node.get, 100).with_labels(node, "GET miss, PostgreSQL, 100 per second", run)


def _idle_memory(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    for run in runs:
        for node in start_available([Embedded(context, stack)]):
            wait_until_idle(node)
            yield Sample({"memory_mb": memory_mb(node)}).with_labels(node, "idle embedded node", run)


def _bulk(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    keys = 10_000 if context.quick else 100_000
    nodes = start_available([Embedded(context, stack), Production(context, stack)])
    for run in runs:
        for node in nodes:
            yield batches(node, keys // 2, "stored").with_labels(node, f"/batch, {node.store}", run)
            yield _import(node, keys).with_labels(node, f"import, {node.store}", run)
            if isinstance(node, Production):
                yield _drain(node, keys).with_labels(node, "worker", run)


class _Result(msgspec.Struct):
    status: int


class _Results(msgspec.Struct):
    data: list[_Result]


def batches(node: Kvcore, keys: int, ack: str) -> Sample:
    """Write new keys through /batch."""
    statuses: list[int] = []

    def post(batch: list[str]) -> Operation:
        puts = ",".join(f'{{"op":"put","key":"{key}","value":{make_value()}}}' for key in batch)
        status, body = yield request("POST", f"/batch?ack={ack}", f'{{"operations":[{puts}]}}', token=node.token).wire
        if status == 200:
            statuses.extend(result.status for result in msgspec.json.decode(body, type=_Results).data)
        return status == 200

    seconds = run_load(node.port, map(post, new_batches(keys)), connections=4).seconds
    written = statuses.count(200 if ack == "stored" else 202)
    return Sample({"keys_per_s": written / seconds}, keys - written)


def _import(node: Kvcore, keys: int) -> Sample:
    file = node.folder / "import.jsonl"
    file.write_text(
        "".join(f'{{"key":"{key}","value":{make_value()}}}\n' for batch in new_batches(keys) for key in batch)
    )
    command = [sys.executable, "-m", "kvcore.cli", "import", f"--url=http://{node.server.address}", str(file)]
    environment = clean_environment(node.folder) | {"KVCORE_TOKEN": node.token}
    started_at = time.perf_counter()
    result = subprocess.run(command, check=False, env=environment, cwd=node.folder, capture_output=True, text=True)
    seconds = time.perf_counter() - started_at
    wait_until_idle(node)
    if result.returncode:
        return Sample({"keys_per_s": 0}, errors=1, notes=result.stderr.splitlines()[-1:])
    return Sample({"keys_per_s": keys / seconds})


def _drain(node: Production, keys: int) -> Sample:
    """Fill the queue while the worker is stopped, then time the worker from its first write to its last."""
    (worker,) = node.workers
    worker.stop()
    errors = batches(node, keys, "accepted").errors
    worker.start(wait=False)
    deadline_at = time.perf_counter() + 120
    readings: list[tuple[float, float]] = []
    while not readings or readings[-1][0] < keys - errors:
        if time.perf_counter() > deadline_at:
            raise ServerError(f"the worker did not drain the queue\n{worker.log_tail()}")
        time.sleep(0.2)  # each reading takes some of the worker's time
        with suppress(httpx.ConnectError):  # it is still starting
            if applied := node.metric('kvcore_mutations_total{apply_status="applied"}', worker):
                readings.append((applied, time.perf_counter()))
    wait_until_idle(node)
    if len(readings) == 1:
        return Sample({"upsert_ratio": 0}, errors=1, notes=["the backlog was too small to measure"])
    (first, started_at), (last, ended_at) = readings[0], readings[-1]
    rate, baseline = (last - first) / (ended_at - started_at), upsert_rate(node.database_url, keys)
    return Sample({"keys_per_s": rate, "upserts_per_s": baseline, "upsert_ratio": rate / baseline}, errors)


def _growth(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    samples = stores(context, stack, runs, intermediate_sizes=())
    for small in samples:
        large = next(samples)
        large.figures |= {
            "cpu_growth_percent": 100 * (large.figures["cpu_us"] / small.figures["cpu_us"] - 1),
            "memory_growth_mb": large.figures["anonymous_mb"] - small.figures["anonymous_mb"],
        }
        large.case += f", large {_STORES[large.system]}"
        large.errors += small.errors
        yield small
        yield large
