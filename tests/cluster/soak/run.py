"""Starts a topology, puts it under load, and samples what it uses."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import psutil

from deploy.servers import Database, RabbitCluster, RedisServers, ServerProcess, Service
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.production import connection_settings, migrate
from tests.cluster.soak.growth import Resource, format_table, grows
from tests.cluster.soak.load import Load
from tests.support.topology import SETTINGS

_SAMPLES: Final = 180
_MB: Final = 1e6
_WAL_BYTES: Final = 64 << 20
"""The write-ahead log of SQLite grows to this size before its first checkpoint. Only growth beyond it counts."""
_ERROR_LINE: Final = re.compile(r' ERROR |"level": ?"error"')


class Target(NamedTuple):
    """Running nodes and workers, and a function for each resource that measures it."""

    urls: Sequence[str]
    processes: Sequence[NodeProcess]
    gauges: Mapping[Resource, Callable[[], float]]


class Report(NamedTuple):
    """The result of a run. It has passed if there are no `problems`."""

    table: str
    counts: Counter[str]
    problems: list[str]


def retention_s(minutes: float) -> int:
    """Return how long a run keeps tombstones, saved results and cache entries. Nothing can level off before that."""
    return max(10, round(minutes * 60 / 15))


def _settings(minutes: float) -> dict[str, float]:
    # The change log keeps half of the tombstone retention.
    retentions = ("store.tombstone_retention_s", "cache.ttl_s")
    deadlines = {name: value for name, value in SETTINGS.items() if isinstance(value, float)}
    return deadlines | dict.fromkeys(retentions, retention_s(minutes)) | {"cache.missing_ttl_s": 5}


@contextmanager
def embedded(minutes: float) -> Iterator[Target]:
    """Run one node on SQLite. Its cache is small, so that it is full within the warm-up."""
    settings = _settings(minutes) | {"cache.memory.max_bytes": 8 << 20}
    with running_node({name: str(value) for name, value in settings.items()}) as node:
        path = node.folder / "data/kvcore.db"
        disk: dict[Resource, Callable[[], float]] = {
            Resource("SQLite data", "MB"): partial(_sqlite_mb, path),
            Resource("SQLite WAL", "MB"): lambda: max(_WAL_BYTES, Path(f"{path}-wal").stat().st_size) / _MB,
        }
        yield Target([node.url], [node], _process_gauges([node]) | disk)


@contextmanager
def production(minutes: float, redis: RedisServers, rabbit: RabbitCluster, database: Database) -> Iterator[Target]:
    """Run two nodes and a worker on running servers. There is no proxy, so slow clients reach the nodes."""
    name = database.create_database()
    settings = connection_settings(redis, rabbit, database, name="soak", database_name=name)
    service = Service({**settings, **_settings(minutes)}, nodes=2, workers=1)
    migrate(service.config)
    with service:
        processes = [*service.nodes, *service.workers]
        gauges = _process_gauges(processes)
        gauges[Resource("Redis memory", "MB")] = lambda: _memory_mb(redis.processes[0])
        if database.kind == "postgresql":  # without its write-ahead log, which `max_wal_size` limits
            gauges[Resource("PostgreSQL disk", "MB")] = lambda: (
                int(database.execute(f"SELECT pg_database_size('{name}')")) / _MB
            )
        yield Target(service.urls, processes, gauges)


def _process_gauges(processes: Sequence[ServerProcess]) -> dict[Resource, Callable[[], float]]:
    gauges: dict[Resource, Callable[[], float]] = {}
    for process in processes:
        gauges[Resource(f"{process.name} memory", "MB")] = partial(_memory_mb, process)
        gauges[Resource(process.name, "descriptors")] = psutil.Process(process.pid).num_fds
    return gauges


def _memory_mb(process: ServerProcess) -> float:
    return psutil.Process(process.pid).memory_info().rss / _MB


def _sqlite_mb(path: Path) -> float:
    """Return the size that the database file has after the next checkpoint."""
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as connection:
        (size,) = connection.execute(
            "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        ).fetchone()
    return int(size) / _MB


async def soak(target: Target, minutes: float, rate_per_s: float, random: Random) -> Report:
    """Run the load, and print a line of samples after each tenth of the time."""
    load = Load(target.urls, random, cycle_s=min(40, minutes * 60 / 10))
    samples: dict[Resource, list[float]] = {resource: [] for resource in target.gauges}
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(load.run(minutes * 60, rate_per_s))
        for number in range(1, _SAMPLES + 1):
            await asyncio.sleep(started_at + minutes * 60 * number / _SAMPLES - loop.time())
            for resource, gauge in target.gauges.items():
                samples[resource].append(await asyncio.to_thread(gauge))
            if number % (_SAMPLES // 10) == 0:
                latest = ", ".join(f"{name} {values[-1]:.0f} {unit}" for (name, unit), values in samples.items())
                print(f"{minutes * number / _SAMPLES:5.1f} min: {latest}", flush=True)
    problems = load.problems + [
        f"{name} ({unit}) grows" for (name, unit), values in samples.items() if grows(values, unit)
    ]
    for process in target.processes:
        problems += [f"{process.name} logged: {line.strip()}" for line in process.lines if _ERROR_LINE.search(line)][:3]
    return Report(format_table(samples, minutes), load.counts, problems)
