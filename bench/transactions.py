"""The part of the benchmark for transactions and counters."""

from __future__ import annotations

import base64
import json
import secrets
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import product

import httpx

from bench.context import BenchContext
from bench.data import make_key, make_value
from bench.load import Operation, Request, request, run_load
from bench.measure import HOT_KEYS, Sample, closed_loop_load, full_load, repeat, wait_until_idle
from bench.systems import Embedded, Etcd, Kvcore, Production, System, start_available
from deploy.servers import ServerError


def transactions(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Transactions of two keys beside etcd, and one hot counter beside stored writes."""
    systems = start_available([Embedded(context, stack), Etcd(context, stack)])
    for system in systems:
        system.load(HOT_KEYS)
        _verify_commits(system)
        wait_until_idle(system)
    for run, system in product(runs, systems):
        yield full_load(system, partial(_transaction, system)).with_labels(system, "transaction of two keys", run)

    for kind in (Embedded, Production):
        for node in start_available([kind(context, stack)]):
            node.load(HOT_KEYS)
            wait_until_idle(node)
            for run in runs:
                yield closed_loop_load(node, repeat(node.put_stored)).with_labels(node, "PUT stored", run)
                yield _hot_counter(node, idempotent=False).with_labels(node, "hot counter", run)
                yield _hot_counter(node, idempotent=True).with_labels(node, "hot counter, Idempotency-Key", run)


def _transaction(system: System, key: str) -> Request:
    """Return a transaction that writes `key` and a second key, if `key` exists."""
    keys = (key, f"copy{key}")  # a prefix of four letters keeps the key valid Base64
    if isinstance(system, Etcd):
        value = base64.b64encode(make_value().encode()).decode()
        exists = {"key": key, "target": "VERSION", "result": "GREATER", "version": 0}
        puts = [{"request_put": {"key": name, "value": value}} for name in keys]
        return request("POST", "/v3/kv/txn", json.dumps({"compare": [exists], "success": puts}))
    operations = [{"op": "put", "key": name, "value": json.loads(make_value())} for name in keys]
    operations[0]["if_match"] = "*"
    return request("POST", "/batch", json.dumps({"atomic": True, "operations": operations}), token=system.token)


def _verify_commits(system: System) -> None:
    """Run each transaction once. wrk sees only the status, and etcd also returns 200 if a condition fails."""

    def commit(key: str) -> Operation:
        status, body = yield _transaction(system, key).wire
        return status == 200 and (not isinstance(system, Etcd) or json.loads(body).get("succeeded") is True)

    committed = run_load(system.port, (commit(make_key(number)) for number in range(HOT_KEYS))).succeeded
    if committed != HOT_KEYS:
        raise ServerError(f"{system.name} committed only {committed} of {HOT_KEYS} transactions")


def _hot_counter(node: Kvcore, *, idempotent: bool) -> Sample:
    """Measure increments of one new key. A difference between its value and the acknowledgements counts as errors."""
    key, acknowledged = secrets.token_hex(8), 0
    patch = request("PATCH", "/kv", f'{{"data":{{"key":"{key}","increment":1}}}}', token=node.token)

    def increment() -> Operation:
        nonlocal acknowledged
        status, _ = yield (patch.with_header("Idempotency-Key", secrets.token_hex(16)) if idempotent else patch).wire
        acknowledged += status == 200
        return status == 200

    sample = closed_loop_load(node, iter(increment, None))
    headers = {"Authorization": f"Bearer {node.token}"} if node.token else {}
    response = httpx.get(f"{node.url}/kv/{key}", headers=headers, timeout=60, trust_env=False)
    if (total := response.raise_for_status().json()) != acknowledged:
        sample.errors += abs(total - acknowledged)
        sample.notes.append(f"the counter is {total:,} after {acknowledged:,} acknowledged increments")
    return sample
