"""The part of the benchmark that compares accepted and stored writes while the database is far away or down."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import product
from typing import Final

import psycopg
from anyio.from_thread import start_blocking_portal

from bench.context import BenchContext, progress
from bench.load import CONNECTIONS, Operation, percentile, run_load, send
from bench.measure import HOT_KEYS, Method, Sample, full_load, wait_until_idle
from bench.systems import WithQueue, start_available
from deploy.servers import MissingServerError, ReplicatedPostgres
from deploy.servers.process import wait_until
from deploy.servers.service import SettingValue
from tests.support.links import Link

_DELAYS_MS: Final = (0, 5, 20)
_OUTAGE_S: Final = 60
_OUTAGE_RATE: Final = 200
"""Accepted writes per second. Stored writes are sent at the same rate."""
_OUTAGE_CONNECTIONS: Final = 400
"""Connections for each kind of write. Many writes wait for a timeout at once, so this is as high as `select` allows:
it takes no file descriptor above 1,023."""


def queue(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Accepted and stored writes with a replicated database 0, 5 and 20 ms away, and during its outage."""
    if "production" not in context.only:
        return
    try:
        database = stack.enter_context(ReplicatedPostgres())
    except MissingServerError as error:
        context.skip("the replicated database", error)
        return
    link = Link([database.primary])
    stack.enter_context(stack.enter_context(start_blocking_portal()).wrap_async_context_manager(link.serve()))
    settings: dict[str, SettingValue] = {
        "store.postgres.hosts": json.loads(link.addresses([database.primary])),
        "store.postgres.password": database.password,
        "store.postgres.database": database.database,
    }
    for node in start_available([WithQueue(context, stack, settings=settings)]):
        node.load(HOT_KEYS)
        wait_until_idle(node)
        methods: dict[str, Method] = {"accepted": node.put, "stored": node.put_stored}
        for run, delay_ms, connections, ack in product(runs, _DELAYS_MS, (1, CONNECTIONS), methods):
            link.delay_s = delay_ms / 1000
            sample = full_load(node, methods[ack], connections=connections)
            yield sample.with_labels(node, f"PUT {ack}, {connections} at once", run, delay_ms)
        link.delay_s = 0
        for run in runs:
            for ack, sample in _outage(node, methods, link, database, run).items():
                yield sample.with_labels(node, f"PUT {ack}, outage", run)


def _outage(
    node: WithQueue, methods: dict[str, Method], link: Link, database: ReplicatedPostgres, run: int
) -> dict[str, Sample]:
    """Write new keys while the database does not respond. Then wait until it has each write that was accepted."""
    seconds = 6 if node.context.quick else _OUTAGE_S
    count, acknowledged = seconds * _OUTAGE_RATE, []

    def write(ack: str, key: str) -> Operation:
        if succeeded := (yield from send(methods[ack](key))):
            acknowledged.append(key)
        return succeeded

    def measure(ack: str) -> Sample:
        writes = (write(ack, f"{ack}/{run}/{number}") for number in range(count))
        stats = run_load(node.port, writes, connections=_OUTAGE_CONNECTIONS, rate=_OUTAGE_RATE)
        figures = {f"p{percent}_ms": 1000 * percentile(stats.latencies_s, percent) for percent in (50, 99)}
        return Sample(figures | {"success_percent": 100 * stats.succeeded / count})

    progress(f"cutting off the database for {seconds} s")
    link.cut()
    with ThreadPoolExecutor() as pool:
        samples = dict(zip(methods, pool.map(measure, methods), strict=True))
    link.heal(drop=True)
    healed_at = time.perf_counter()
    with psycopg.connect(f"{database.url()}?target_session_attrs=primary", autocommit=True) as connection:

        def is_drained() -> bool:
            time.sleep(0.1)  # frequent queries would slow down the worker
            stored = connection.execute("SELECT count(*) FROM kvcore_entries WHERE key = ANY(%s)", [acknowledged])
            return stored.fetchone() == (len(acknowledged),)

        wait_until(is_drained, timeout_s=120, what="the database has every acknowledged write")
    samples["accepted"].figures["drain_s"] = time.perf_counter() - healed_at
    return samples
