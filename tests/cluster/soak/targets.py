"""The two topologies with their default settings, and how to measure what they use."""

import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
import psycopg

from deploy.servers import RabbitCluster, RedisServers, ServerProcess, Service, database_class
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process_tree import list_process_tree
from deploy.servers.production import connection_settings, migrate
from tests.cluster.soak.growth import MB, Resource

Gauges = dict[Resource, Callable[[], float]]

STORE: Final = Resource("store disk", "MB")
"""The tables with their indexes and their free space, without the write-ahead log."""

_SQLITE_WAL: Final = Resource("WAL disk", "MB", limit=(64 << 20) / MB)  # journal_size_limit
_POSTGRES_WAL: Final = Resource("WAL disk", "MB", limit=(1 << 30) / MB)  # max_wal_size
_POSTGRES_MEMORY: Final = Resource("PostgreSQL memory", "MB", limit=400)  # shared_buffers, and 24 connections
# Each of the three brokers keeps messages on disk and in memory until its write-ahead log has 512 MiB.
_BROKER_DISK: Final = Resource("broker disk", "MB", limit=3 * (512 << 20) / MB)
_BROKER_MEMORY: Final = Resource("broker memory", "MB", limit=3 * 1000)  # vm_memory_high_watermark

_POSTGRES_TABLES: Final = """
    SELECT relname, n_live_tup, pg_table_size(relid), pg_indexes_size(relid) FROM pg_stat_user_tables
"""
_SQLITE_TABLES: Final = """
    SELECT tbl_name, total(pgsize) FILTER (WHERE type = 'table'), total(pgsize) FILTER (WHERE type = 'index')
    FROM dbstat('main', 1) JOIN sqlite_schema USING (name) GROUP BY tbl_name
"""


class Table(NamedTuple):
    """A table of the store. PostgreSQL estimates its rows."""

    name: str
    rows: int
    data_bytes: float
    index_bytes: float


class Target(NamedTuple):
    """A running topology. `processes` are its nodes and workers, and `servers` the others by kind."""

    name: str
    urls: Sequence[str]
    processes: Sequence[NodeProcess]
    servers: Mapping[str, Sequence[ServerProcess]]
    gauges: Gauges
    list_tables: Callable[[], list[Table]]

    def measure_cpu_s(self) -> dict[str, float]:
        """Return the CPU time so far of this process, of the nodes and workers, and of each kind of server."""
        groups = {"kvcore": self.processes, **self.servers}
        used = {name: _total(_trees(group), lambda p: sum(p.cpu_times()[:4])) for name, group in groups.items()}
        return {"all load": sum(psutil.Process().cpu_times()[:2])} | used


@contextmanager
def embedded() -> Iterator[Target]:
    """Run one node on SQLite."""
    with running_node({}) as node:
        path = node.folder / "data/kvcore.db"
        gauges: Gauges = {
            STORE: partial(_sqlite_mb, path),
            _SQLITE_WAL: lambda: Path(f"{path}-wal").stat().st_size / MB,
        }
        yield Target("embedded", [node.url], [node], {}, gauges | _process_gauges([node]), lambda: _sqlite_tables(path))


@contextmanager
def production() -> Iterator[Target]:
    """Run two nodes and a worker on private servers. There is no proxy, so slow clients reach the nodes."""
    with ExitStack() as stack:
        redis = stack.enter_context(RedisServers(protect_sentinels=True))
        rabbit = stack.enter_context(RabbitCluster())
        database = stack.enter_context(database_class()())
        name = database.create_database()
        settings = connection_settings(redis, rabbit, database, name="soak", database_name=name)
        service = Service(settings, nodes=2, workers=1)
        migrate(service.config)
        stack.enter_context(service)
        processes = [*service.nodes, *service.workers]
        gauges: Gauges = {}
        list_tables: Callable[[], list[Table]] = list
        if database.kind == "postgresql":
            connection = stack.enter_context(psycopg.connect(database.url(name), autocommit=True))
            list_tables = partial(_postgres_tables, connection)
            gauges[STORE] = lambda: sum(table.data_bytes + table.index_bytes for table in list_tables()) / MB
            gauges[_POSTGRES_WAL] = partial(_folder_mb, database.nodes[0].folder / "data/pg_wal")
            # Its processes share memory, which the proportional size counts once.
            gauges[_POSTGRES_MEMORY] = lambda: _total(_trees(database.nodes), lambda p: p.memory_full_info().pss) / MB
        gauges[_BROKER_DISK] = partial(_folder_mb, rabbit.folder)
        gauges[_BROKER_MEMORY] = partial(_memory_mb, _trees(rabbit.nodes))
        gauges[Resource("Redis memory", "MB")] = partial(_memory_mb, _trees([redis.master]))
        servers = {group.kind: group.processes for group in (database, rabbit, redis)}
        yield Target("production", service.urls, processes, servers, gauges | _process_gauges(processes), list_tables)


def _process_gauges(processes: Sequence[ServerProcess]) -> Gauges:
    gauges: Gauges = {}
    for process in processes:
        gauges[Resource(f"{process.name} memory", "MB")] = partial(_memory_mb, _trees([process]))
        gauges[Resource(f"{process.name} files", "descriptors")] = psutil.Process(process.pid).num_fds
    return gauges


def _trees(processes: Iterable[ServerProcess]) -> list[psutil.Process]:
    return [member for process in processes if process.pid for member in list_process_tree(process.pid)]


def _total(processes: Iterable[psutil.Process], measure: Callable[[psutil.Process], float]) -> float:
    total = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # either, if it is ending
            total += measure(process)
    return total


def _memory_mb(processes: Iterable[psutil.Process]) -> float:
    return _total(processes, lambda process: process.memory_info().rss) / MB


def _folder_mb(folder: Path) -> float:
    size = 0
    for parent, _, names in os.walk(folder):  # unlike `rglob`, it skips a folder that has just been removed
        for name in names:
            with suppress(FileNotFoundError):
                size += Path(parent, name).lstat().st_blocks * 512
    return size / MB


def _postgres_tables(connection: psycopg.Connection[Any]) -> list[Table]:
    return [Table(*row) for row in connection.execute(_POSTGRES_TABLES)]


def _open_sqlite(path: Path) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True))


def _sqlite_mb(path: Path) -> float:
    """Return the size that the database file has after the next checkpoint."""
    with _open_sqlite(path) as connection:
        (size,) = connection.execute(
            "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        ).fetchone()
    return int(size) / MB


def _sqlite_tables(path: Path) -> list[Table]:
    """Read the whole file. Return nothing if this build of SQLite has no `dbstat`."""
    with _open_sqlite(path) as connection:
        if not connection.execute("SELECT sqlite_compileoption_used('ENABLE_DBSTAT_VTAB')").fetchone()[0]:
            return []
        tables = []
        for name, *sizes in connection.execute(_SQLITE_TABLES).fetchall():
            (rows,) = connection.execute(f"SELECT count(*) FROM {name}").fetchone()  # noqa: S608 - from the schema
            tables.append(Table(name, rows, *sizes))
        return tables
