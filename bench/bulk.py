"""The part of the benchmark that writes many keys at once."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import httpx
import msgspec

from bench.context import BenchContext
from bench.data import make_value, new_batches
from bench.load import Operation, request, run_load
from bench.measure import Sample, wait_until_idle
from bench.systems import Embedded, Kvcore, Production, start_available
from deploy.servers import ServerError
from deploy.servers.process import clean_environment


def bulk(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """New keys through /batch and kvctl import, and a worker that drains a backlog."""
    keys = 10_000 if context.quick else 100_000
    nodes = start_available([Embedded(context, stack), Production(context, stack)])
    for run in runs:
        for node in nodes:
            yield batches(node, keys // 2, "stored").with_labels(node, "/batch", run)
            yield _import(node, keys).with_labels(node, "import", run)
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
    command = [sys.executable, "-m", "kvcore.cli", "import", f"--url={node.url}", str(file)]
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
        return Sample({"keys_per_s": 0}, errors=1, notes=["the backlog was too small to measure"])
    (first, started_at), (last, ended_at) = readings[0], readings[-1]
    return Sample({"keys_per_s": (last - first) / (ended_at - started_at)}, errors)
